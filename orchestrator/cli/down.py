"""`raytx down`: stop a deployment, at once or after its open transactions have ended."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from raytx.orchestrator.cli import output
from raytx.orchestrator.cli.options import DATA_DEFAULT, SECONDS_MAX, Data, Json
from raytx.orchestrator.cli.output import EXIT_BAD, complete_commands, print_result, report_errors
from raytx.orchestrator.deploy.start_stop import bring_down, refuse_embedded
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.transaction_log.queries import LEFT_MAX, how_many

if TYPE_CHECKING:
    from collections.abc import Callable

    from raytx.orchestrator.deploy.drain import DrainReport

DRAIN_S_DEFAULT = 60.0
_LISTED_MAX = 20


def down(
    *,
    data: Data = DATA_DEFAULT,
    drain: Annotated[
        bool,
        typer.Option(
            "--drain",
            help="First refuse new transactions, and wait until the open ones have ended.",
        ),
    ] = False,
    timeout: Annotated[
        float,
        typer.Option(
            min=0.0,
            max=SECONDS_MAX,
            metavar="S",
            help="With --drain: wait at most so many seconds.",
        ),
    ] = DRAIN_S_DEFAULT,
    as_json: Json = False,
) -> None:
    """Stop the deployment on a data directory; the data stays.

    Open transactions continue at the next start. With --drain, exit 1 if some that are not parked
    are still open after the timeout. A deployment that programs have started for themselves ends
    with the last of them, and is not stopped: the error names their pids.

    Example: raytx down --drain --timeout 60
    """
    with report_errors(as_json=as_json):
        place = place_at(data)
        with output.progress_messages() as progress:
            report = _drain(place, timeout, progress) if drain else None
            stopped = bring_down(place, progress)
    text = f"stopped the deployment on {place.data}" if stopped else f"nothing runs on {place.data}"
    result: dict[str, Any] = {"data": place.data, "stopped": stopped}
    if report is not None:
        result["drain"] = _report_json(report)
        text = "\n".join([text, *_report_lines(report)])
    print_result(result, text, as_json=as_json)
    raise typer.Exit(EXIT_BAD if report is not None and not report.complete else 0)


def _drain(place: Place, timeout_s: float, progress: Callable[[str], None]) -> DrainReport | None:
    """Drain the deployment; None where nothing runs."""
    record = place.running()
    if record is None:
        return None
    refuse_embedded(place, record)
    from raytx.orchestrator.deploy.attachment import attach  # noqa: PLC0415
    from raytx.orchestrator.deploy.drain import drain  # noqa: PLC0415

    deployment = attach(place.path)
    try:
        return drain(deployment, timeout_s, progress)
    finally:
        deployment.stop()


def _report_json(report: DrainReport) -> dict[str, Any]:
    return {
        "complete": report.complete,
        "seconds": report.seconds,
        "left": [
            {
                "transaction": one.transaction,
                "saga": one.saga,
                "version": one.version,
                "state": one.state,
            }
            for one in report.left
        ],
        "parked": [one.transaction for one in report.parked],
    }


def _report_lines(report: DrainReport) -> list[str]:
    if report.complete:
        lines = [f"all open transactions ended within {report.seconds} s"]
    else:
        left = how_many(report.left, LEFT_MAX)
        still_open = f"{left} transactions were still open after {report.seconds} s"
        lines = [f"{still_open}; they continue at the next start"]
    lines += [
        f"  {one.transaction}  {one.state}  {one.saga} v{one.version}"
        for one in report.left[:_LISTED_MAX]
    ]
    if len(report.left) > _LISTED_MAX:
        more = f"  and {len(report.left) - _LISTED_MAX} more (`raytx list --state open`)"
        lines.append(complete_commands(more))
    if report.parked:
        need = f"{len(report.parked)} parked transactions need an operator (`raytx list --parked`)"
        lines.append(complete_commands(need))
    return lines
