"""`raytx watch`, which follows the log in its database."""

import contextlib
import json
from typing import Annotated, Any

import typer
from msgspec.structs import asdict
from rich.text import Text

from raytx.admin.deployed import deployed_names, existing, open_log
from raytx.admin.timeline.history import TimelineEvent, log_events
from raytx.cli import output
from raytx.cli.options import DATA_DEFAULT, Data, Filters, Json
from raytx.cli.output import EXIT_BAD, EXIT_UNREACHABLE, print_note
from raytx.orchestrator.transaction_log.names import correct_names, unknown_code_hint
from raytx.orchestrator.transaction_log.reader import Change, LogFollower
from raytx.telemetry.event_log import iso
from raytx.values.redaction import as_written

_STYLES = {"COMMIT": "green", "ABORT": "red", "parked": "bold yellow"}


def watch(
    transaction: Annotated[
        str | None,
        typer.Argument(metavar="ID", help="Follow only this transaction, until it has ended."),
    ] = None,
    *,
    data: Data = DATA_DEFAULT,
    filters: Filters,
    limit_s: Annotated[
        float | None,
        typer.Option("--for", min=0.1, metavar="SECONDS", help="Stop after this many seconds."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Follow transactions live. The deployment need not be running.

    With an ID, the command exits when the transaction ends. The exit code is 0 if the transaction
    committed, 1 if it aborted, and 3 if it is still undecided. Without an ID, the command follows
    every transaction that matches the filters until Ctrl-C. With --json, each line is one object.

    Example: raytx watch --flow place_order --state aborted
    """
    query = filters.query()
    place = existing(data)
    with open_log(place) as log:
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
        _, summary = last
        if summary.code:
            raise typer.Exit(EXIT_BAD)
        if not summary.decided_ms:
            raise typer.Exit(EXIT_UNREACHABLE)


def _print_change(change: Change, *, as_json: bool) -> None:
    record, summary = change
    transaction = {
        "transaction": summary.transaction,
        "saga": summary.flow,
        "business_key": as_written(summary.business_key),
        "sequence": record.sequence,
    }
    for _, event in log_events(record):
        if as_json:
            plain = {name: value for name, value in asdict(event).items() if name != "source"}
            output.print_plain(json.dumps({"time": iso(event.at_ms), **plain, **transaction}))
        else:
            output.console().print(_line(event, transaction), soft_wrap=True)


def _line(event: TimelineEvent, transaction: dict[str, Any]) -> Text:
    style = next((style for word, style in _STYLES.items() if word in event.what), "")
    line = Text.assemble(f"{iso(event.at_ms)}  {transaction['transaction']}  ", (event.what, style))
    if event.step:
        line.append(f"  {event.service + '/' if event.service else ''}{event.step}")
    line.append(f"  {event.code}" if event.code else "")
    line.append(f": {event.message}" if event.message else "")
    if transaction["business_key"]:
        line.append(f"  ({transaction['business_key']})", "dim")
    return line
