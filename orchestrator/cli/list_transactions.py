"""`raytx list`: transactions that match filters, the newest first, a page at a time."""

from __future__ import annotations

import time
from contextlib import closing
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from rich.table import Table
from rich.text import Text

from raytx.orchestrator.admin.waterfall import format_duration
from raytx.orchestrator.cli import output
from raytx.orchestrator.cli.options import (
    DATA_DEFAULT,
    CodeFilter,
    Data,
    Json,
    KeyFilter,
    OlderFilter,
    ParkedFilter,
    SagaFilter,
    ServiceFilter,
    SinceFilter,
    StateFilter,
    UntilFilter,
    build_query,
    existing,
)
from raytx.orchestrator.cli.output import print_note, print_result, report_errors, styled_state
from raytx.orchestrator.telemetry.event_log import iso
from raytx.orchestrator.transaction_log.names import (
    correct_names,
    deployed_names,
    unknown_code_hint,
)
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.values.redaction import redact

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raytx.orchestrator.transaction_log.reader import TransactionSummary

# Terminals of at least so many columns have room for every column, or for all but one.
WIDE = 130
MIDDLE = 100
# Narrower ones show the first digits of an id: its time and partition, which few transactions
# share. Every command accepts them.
ID_CHARS = 14


def list_transactions(
    *,
    data: Data = DATA_DEFAULT,
    state: StateFilter = None,
    saga: SagaFilter = None,
    code: CodeFilter = None,
    service: ServiceFilter = None,
    parked: ParkedFilter = None,
    key: KeyFilter = None,
    since: SinceFilter = None,
    until: UntilFilter = None,
    older_than: OlderFilter = None,
    after: Annotated[
        str | None,
        typer.Option(metavar="ID", help="Continue after this transaction: the next page."),
    ] = None,
    limit: Annotated[int, typer.Option(min=1, max=10_000, help="Transactions on a page.")] = 50,
    as_json: Json = False,
) -> None:
    """List transactions, the newest first; works with the deployment up or down.

    Example: raytx list --state aborted --service payment --since 15m
    """
    with report_errors(as_json=as_json):
        query = build_query(
            state=state,
            saga=saga,
            code=code,
            service=service,
            parked=parked,
            key=key,
            since=since,
            until=until,
            older_than=older_than,
            limit=limit,
        )
        place = existing(data)
        with closing(LogReader(place.read_log())) as log:
            query = correct_names(query, log, lambda: deployed_names(place))
            found = log.find(
                msgspec.structs.replace(query, after=after and log.identify(after, "--after"))
            )
            print_note("" if found else unknown_code_hint(query.code, log))
        plain = [_plain(one) for one in found]
        table = transactions_table(found, time.time_ns() // 1_000_000, output.console().width)
        print_result(
            {"transactions": plain}, table if found else "no transaction matches", as_json=as_json
        )


def transactions_table(found: Sequence[TransactionSummary], now_ms: int, width: int) -> Table:
    """List transactions, one a line, with the columns that the terminal has room for.

    Args:
        found: in the order to show.
        now_ms: Unix ms, for their age.
        width: columns of the terminal.
    """
    cells: dict[str, Callable[[TransactionSummary], Text]] = {
        "transaction": lambda one: Text(
            one.transaction if width >= WIDE else one.transaction[:ID_CHARS]
        ),
        "state": _state,
        "saga": lambda one: Text(
            f"{one.saga} v{one.version}" if width >= WIDE or one.version > 1 else one.saga
        ),
        "business key": lambda one: Text(redact(one.business_key) or "-"),
        "began": lambda one: Text(iso(one.began_ms)),
        "age": lambda one: Text(format_duration(max(now_ms - one.began_ms, 0))),
        "code": lambda one: Text(", ".join(dict.fromkeys(code for code, _ in _reasons(one)))),
        "service/step": lambda one: Text(
            ", ".join(dict.fromkeys(step for _, step in _reasons(one)))
        ),
    }
    omitted = (
        set()
        if width >= WIDE
        else {"began"}
        if width >= MIDDLE
        else {"began", "age", "service/step"}
    )
    headers = [name for name in cells if name not in omitted]
    table = Table(box=None, pad_edge=False, header_style="bold")
    for header in headers:
        table.add_column(header, no_wrap=header in {"transaction", "state", "age"}, overflow="fold")
    for one in found:
        table.add_row(*(cells[header](one) for header in headers))
    return table


def _plain(one: TransactionSummary) -> dict[str, Any]:
    # Scripts unpack these arrays, so they keep their length when the record gains a field
    parked = [
        [step.transaction, step.step, step.code, step.message, step.at_ms, step.service]
        for step in one.parked_steps
    ]
    found = msgspec.to_builtins(one) | {"parked_steps": [["parked", *step] for step in parked]}
    return {**redact(found), "transaction": one.transaction}


def _state(one: TransactionSummary) -> Text:
    state = styled_state(one.state)
    return state.append(" parked", style="bold yellow") if one.parked else state


def _reasons(one: TransactionSummary) -> list[tuple[str, str]]:
    """Code and service/step of the abort and of every parked step."""
    reasons = [(one.code, f"{one.service}/{one.step}" if one.service else "")] if one.code else []
    return reasons + [
        (parked.code, f"{parked.service}/{parked.step}".strip("/")) for parked in one.parked_steps
    ]
