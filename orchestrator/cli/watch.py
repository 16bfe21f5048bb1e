"""`raytx watch`: prints what happens to transactions, a line for each record of the log."""

import contextlib
import json
from collections.abc import Iterator
from contextlib import closing
from typing import Annotated, Any

import typer
from rich.text import Text

from raytx.orchestrator.admin.timeline import TimelineEvent, log_events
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
from raytx.orchestrator.cli.output import EXIT_BAD, EXIT_UNREACHABLE, print_note, report_errors
from raytx.orchestrator.telemetry.event_log import iso
from raytx.orchestrator.transaction_log.names import (
    correct_names,
    deployed_names,
    unknown_code_hint,
)
from raytx.orchestrator.transaction_log.reader import Change, LogFollower, LogReader
from raytx.orchestrator.values.redaction import redact

_STYLES = {"COMMIT": "green", "ABORT": "red", "parked": "bold yellow"}


def watch(
    transaction: Annotated[
        str | None,
        typer.Argument(metavar="ID", help="Follow only this transaction, until it has ended."),
    ] = None,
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
    limit_s: Annotated[
        float | None,
        typer.Option("--for", min=0.1, metavar="SECONDS", help="Stop after so many seconds."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Print what happens to transactions, live; works with the deployment up or down.

    With an ID, the command ends with the transaction: exit 0 if it committed, 1 if it aborted, 3 if
    it is still undecided. Without one, it follows every transaction that matches the filters, until
    Ctrl-C. With --json, each line is one object.

    Example: raytx watch --saga place_order --state aborted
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
        )
        place = existing(data)
        with closing(LogReader(place.read_log())) as log:
            query = correct_names(query, log, lambda: deployed_names(place))
            print_note(unknown_code_hint(query.code, log))
            transaction = transaction and log.identify(transaction, "ID")
        last: Change | None = None
        with LogFollower(place.read_log()) as follower, contextlib.suppress(KeyboardInterrupt):
            changes = (
                follower.changes(query, limit_s)
                if transaction is None
                else follower.transaction(transaction, limit_s)
            )
            for last in changes:
                _print_change(last, as_json=as_json)
    if transaction is not None and last is not None:
        if last[1].code:
            raise typer.Exit(EXIT_BAD)
        if not last[1].decided_ms:
            raise typer.Exit(EXIT_UNREACHABLE)


def _print_change(change: Change, *, as_json: bool) -> None:
    record, summary = change
    console = output.console()
    for _, event in log_events(record):
        transaction = {
            "transaction": summary.transaction,
            "saga": summary.saga,
            "business_key": redact(summary.business_key),
            "sequence": record.sequence,
        }
        if as_json:
            typer.echo(json.dumps({"time": iso(event.at_ms), **_plain(event), **transaction}))
        else:
            console.print(_line(event, transaction), soft_wrap=True)


def _plain(event: TimelineEvent) -> dict[str, Any]:
    return {
        "at_ms": event.at_ms,
        "what": event.what,
        "step": event.step,
        "service": event.service,
        "attempts": event.attempts,
        "code": event.code,
        "message": event.message,
    }


def _line(event: TimelineEvent, transaction: dict[str, Any]) -> Text:
    style = next((style for word, style in _STYLES.items() if word in event.what), "")
    line = Text.assemble(f"{iso(event.at_ms)}  {transaction['transaction']}  ", (event.what, style))
    for part in _details(event):
        line.append(part)
    if transaction["business_key"]:
        line.append(f"  ({transaction['business_key']})", "dim")
    return line


def _details(event: TimelineEvent) -> Iterator[str]:
    if event.step:
        yield f"  {event.service + '/' if event.service else ''}{event.step}"
    if event.code:
        yield f"  {event.code}"
    if event.message:
        yield f": {event.message}"
