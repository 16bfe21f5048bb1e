"""`raytx status`: what runs, the state of every actor, and what to do about problems."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import Annotated, Any

import typer
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from raytx.orchestrator.admin.health import Advice, Severity, advise, is_healthy, observe
from raytx.orchestrator.cli import output
from raytx.orchestrator.cli.options import DATA_DEFAULT, SECONDS_MAX, Data, Json
from raytx.orchestrator.cli.output import complete_commands, print_result, report_errors
from raytx.orchestrator.deploy.code_copy import read_code
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.telemetry.event_log import iso
from raytx.orchestrator.transaction_log.queries import Waiting
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.values.redaction import redact

_STYLES = {Severity.BAD: "bold red", Severity.WARN: "yellow"}


def status(
    *,
    data: Data = DATA_DEFAULT,
    timeout: Annotated[
        float, typer.Option(min=0.1, max=SECONDS_MAX, help="Seconds to wait for each actor.")
    ] = 5.0,
    as_json: Json = False,
) -> None:
    """Show the state of every actor, and problems with what to do; exit 3 if nothing runs.

    Example: raytx status --data orders
    """
    with report_errors(as_json=as_json):
        from raytx.orchestrator.deploy.attachment import attach  # noqa: PLC0415

        deployment = attach(data)
        try:
            actors = deployment.statuses(timeout)
        finally:
            deployment.stop()
        place = place_at(data)
        record = place.record()
        assert record is not None
        observed = observe(place, record, actors)
        code = read_code(place.path, record.code) if record.code else None
        changed = code.changed() if code is not None else []
        advice = [*advise(observed), *code_advice(changed)]
        result: dict[str, Any] = {
            "deployment": output.deployment_json(record, place.data),
            "healthy": is_healthy(observed, advice),
            "open": None if observed.unreadable else observed.backlog.open,
            "waiting": [one._asdict() for one in observed.backlog.waiting],
            "paused": _pauses_json(place) if observed.paused else [],
            "losses": [one._asdict() for one in observed.losses],
            "code": {"digest": record.code, "changed": changed},
            "advice": [one._asdict() for one in advice],
            "actors": actors,
        }
        text = Group(
            output.deployment_text(record, place.data),
            "",
            output.actors_table(actors),
            "",
            f"{'?' if observed.unreadable else observed.backlog.open} open transactions",
            *map(_waiting_text, observed.backlog.waiting),
            advice_text(advice),
        )
        print_result(result, text, as_json=as_json)


def code_advice(changed: Sequence[str]) -> list[Advice]:
    """Advise to reload where files of the app have changed since they were deployed."""
    if not changed:
        return []
    more = f" and {len(changed) - 1} more" if len(changed) > 1 else ""
    return [
        Advice(
            Severity.WARN,
            f"changed since it was deployed: {changed[0]}{more}; the deployed code keeps running",
            "`raytx reload` deploys the new code",
        )
    ]


def advice_text(advice: Sequence[Advice]) -> RenderableType:
    """List the problems with what to do about each."""
    if not advice:
        return Text("no problems found", "green")
    table = Table(box=None, pad_edge=False, show_header=False)
    for one in advice:
        table.add_row(
            Text(one.severity, _STYLES[one.severity]),
            Text(one.what),
            Text(complete_commands(one.do)),
        )
    return table


def _waiting_text(waiting: Waiting) -> Text:
    return Text(
        f"{waiting.transactions} waiting at {waiting.service}, step {waiting.step}; the oldest "
        f"since {iso(waiting.since_ms)}: {waiting.reason}"
    )


def _pauses_json(place: Place) -> list[dict[str, Any]]:
    with closing(LogReader(place.read_log())) as log:
        pauses = log.pauses()
    return [
        {
            "saga": one.saga,
            "service": one.service,
            "who": redact(one.who),
            "reason": redact(one.reason),
            "at_ms": one.at_ms,
        }
        for one in pauses.paused
    ]
