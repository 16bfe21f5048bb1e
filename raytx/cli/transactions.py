"""`raytx list`, which reads transactions directly from the log's database."""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Annotated, Any

import msgspec
import typer
from rich.console import Group
from rich.table import Table
from rich.text import Text

from raytx.admin.deployed import deployed_app, deployed_names, existing, open_log
from raytx.admin.health.failing_steps import failing_in
from raytx.admin.number_text import age, format_duration
from raytx.admin.transactions.descendants import ChildView
from raytx.admin.transactions.folding import find_orders, subflow_children
from raytx.admin.transactions.label_names import unknown_label
from raytx.admin.transactions.listed import one_line, redriven_attempts, returned_values
from raytx.admin.transactions.waits import awaited, wait_json
from raytx.cli import output
from raytx.cli.options import (
    DATA_DEFAULT,
    Data,
    FiltersWithBatch,
    Json,
    option,
    statuses_if_running,
)
from raytx.cli.output import print_note, print_result, styled_state
from raytx.limits import escape_control_characters
from raytx.orchestrator.transaction_log.names import correct_names, unknown_code_hint
from raytx.orchestrator.transaction_log.reader import TransactionSummary
from raytx.storage.place import Place
from raytx.telemetry.event_log import iso
from raytx.values.redaction import as_written, redact, redact_declared, redact_summary

WIDE = 130
# A transaction normally ends within this time after its decision.
_FINISHING_MS = 1_000
# The minimum terminal width at which each column is shown.
_WIDTH_NEEDED = {"began": WIDE, "age": 100, "service/step": 100, "until": 100}
_VALUE_CHARS_MAX = 60


def list_transactions(
    *,
    data: Data = DATA_DEFAULT,
    filters: FiltersWithBatch,
    after: Annotated[
        str | None, option("ID", "Show the next page, starting after this transaction.")
    ] = None,
    limit: Annotated[int, typer.Option(min=1, max=10_000, help="Transactions per page.")] = 50,
    fold: Annotated[
        bool, typer.Option("--fold", help="List the children of subflows under their order.")
    ] = False,
    as_json: Json = False,
) -> None:
    """List transactions, newest first. The deployment need not be running.

    The key column has the business key or, if there is none, the idempotency key.

    A flow that waits for an event or a timer is shown as sleeping. To select such a flow with
    --state, use the state preparing.

    Example: raytx list --state aborted --service payment --since 15m
    """
    query = filters.query(limit=limit)
    place = existing(data)
    with open_log(place) as log:
        query = correct_names(query, log, lambda: deployed_names(place))
        page = msgspec.structs.replace(query, after=after and log.identify(after, "--after"))
        found = find_orders(log, page) if fold else log.find(page)
        children = subflow_children(log, found) if fold else {}
        values = returned_values(log, found, redact_declared if as_json else redact)
        redriven = redriven_attempts(log, found)
        if not found:
            print_note(unknown_code_hint(query.code, log))
            print_note(unknown_label(query, log, lambda: deployed_app(place), is_hint=True))
    # JSON has no NaN or infinity, so these become null, as they do over HTTP.
    finite = msgspec.json.decode(msgspec.json.encode(values))
    plain = [
        _summary_json(one)
        | {"value": finite.get(one.transaction), "redriven_as": redriven.get(one.transaction, "")}
        | ({"children": msgspec.to_builtins(children.get(one.transaction, []))} if fold else {})
        for one in found
    ]
    table = transactions_table(
        found,
        time.time_ns() // 1_000_000,
        output.console().width,
        values,
        redriven,
        children=children,
    )
    reasons = [] if as_json else [*_parked_messages(found), *_failing_messages(place, found)]
    shown = Group(table, *reasons) if found else "no matching transactions"
    print_result({"transactions": plain}, shown, as_json=as_json)


def transactions_table(
    found: Sequence[TransactionSummary],
    now_ms: int,
    width: int,
    values: Mapping[str, Any] | None = None,
    redriven: Mapping[str, str] | None = None,
    *,
    children: Mapping[str, Sequence[ChildView]] | None = None,
) -> Table:
    is_wide = width >= WIDE
    cells: dict[str, Callable[[TransactionSummary], Text | str]] = {
        "transaction": lambda row: (
            row.transaction if is_wide else row.transaction[: output.ID_CHARS]
        ),
        "state": _state,
        "flow": lambda row: _flow(row, is_wide=is_wide),
        "key": lambda row: as_written(row.business_key or row.key) or "-",
        "began": lambda row: iso(row.began_ms),
        "age": lambda row: format_duration(max(now_ms - row.began_ms, 0)),
        "code": lambda row: ", ".join(dict.fromkeys(code for code, _ in _reasons(row))),
        "service/step": _failed_steps,
    }
    if any(summary.wait for summary in found):
        cells["waiting for"] = lambda row: awaited(row.wait) if row.wait else ""
        cells["until"] = lambda row: age(row.wait.until_ms, now_ms) if row.wait else ""
        if not any(map(_reasons, found)):
            del cells["code"], cells["service/step"]
    if values:
        lines = {txn: one_line(value, _VALUE_CHARS_MAX) for txn, value in values.items()}
        cells["returned"] = lambda row: Text(lines.get(row.transaction, ""))
    if redriven:
        # Scripts search these rows for ids and states, so the mark is neither.
        cells["note"] = lambda row: "redriven" if row.transaction in redriven else ""
    headers = [name for name in cells if width >= _WIDTH_NEEDED.get(name, 0)]
    rows = []
    for summary in found:
        rows.append([cells[name](summary) for name in headers])
        for child in (children or {}).get(summary.transaction, ()):
            own = _child_cells(child, is_wide=is_wide)
            rows.append([own.get(name, "") for name in headers])
    return output.make_table(*headers, rows=rows)


def _child_cells(child: ChildView, *, is_wide: bool) -> dict[str, Text | str]:
    state = styled_state(child.state.lower())
    return {
        "transaction": "  "
        + (child.transaction if is_wide else child.transaction[: output.ID_CHARS]),
        "state": state.append(" parked", style="bold yellow") if child.parked else state,
        "flow": f"  {child.saga}",
        "key": f"  {child.title}",
        "code": child.code,
    }


def _parked_messages(found: Sequence[TransactionSummary]) -> list[Text]:
    """List each distinct reason for parking once, since the messages are too long for a column."""
    steps = [step for summary in found for step in summary.parked_steps if step.message]
    return _by_message((step.transaction, step.message) for step in steps)


def _failing_messages(place: Place, found: Sequence[TransactionSummary]) -> list[Text]:
    """Ask the shards why the decided transactions that are not parked have not ended yet."""
    decided_before_ms = time.time_ns() // 1_000_000 - _FINISHING_MS
    late = {
        summary.transaction
        for summary in found
        if 0 < summary.decided_ms < decided_before_ms and not (summary.ended_ms or summary.parked)
    }
    failures = failing_in(statuses_if_running(place)) if late else ()
    return _by_message(
        (
            failure.transaction,
            f"{failure.service}/{failure.step} is failing: {failure.code}: {failure.message}",
        )
        for failure in failures
        if failure.transaction in late
    )


def _by_message(messages: Iterable[tuple[str, str]]) -> list[Text]:
    by_message: dict[str, list[str]] = {}
    for transaction, text in messages:
        message = escape_control_characters(redact(text))
        by_message.setdefault(message, []).append(transaction[: output.ID_CHARS])
    return [
        Text(f"{first} and {len(others)} more: {message}" if others else f"{first}: {message}")
        for message, (first, *others) in by_message.items()
    ]


def _summary_json(one: TransactionSummary) -> dict[str, Any]:
    # Scripts unpack these arrays, so their length must not change when the record gains a field.
    parked = [
        [step.transaction, step.step, step.code, step.message, step.at_ms, step.service]
        for step in one.parked_steps
    ]
    found = msgspec.to_builtins(one) | {"parked_steps": [["parked", *step] for step in parked]}
    return redact_summary(found) | {"wait": wait_json(one.wait)}


def _flow(row: TransactionSummary, *, is_wide: bool) -> str:
    # A key that was cancelled before it was submitted has no flow.
    if not row.flow:
        return "-"
    if is_wide or row.version > 1:
        return f"{row.flow} v{row.version}"
    return row.flow


def _state(one: TransactionSummary) -> Text:
    state = styled_state("sleeping" if one.sleeping and not one.decided_ms else one.state)
    return state.append(" parked", style="bold yellow") if one.parked else state


def _failed_steps(one: TransactionSummary) -> str:
    return ", ".join(dict.fromkeys(step for _, step in _reasons(one) if step))


def _reasons(one: TransactionSummary) -> list[tuple[str, str]]:
    reasons = [(one.code, f"{one.service}/{one.step}" if one.service else "")] if one.code else []
    return reasons + [
        (parked.code, f"{parked.service}/{parked.step}".strip("/")) for parked in one.parked_steps
    ]
