"""`raytx show`: the timeline of one transaction, from the log and every ledger."""

import typer
from rich.console import Group
from rich.text import Text

from raytx.orchestrator.cli.options import (
    DATA_DEFAULT,
    AppPath,
    Data,
    Json,
    TransactionId,
    existing,
    import_app,
)
from raytx.orchestrator.cli.output import print_result, report_errors


def show(
    context: typer.Context,
    transaction: TransactionId,
    *,
    data: Data = DATA_DEFAULT,
    app: AppPath = None,
    as_json: Json = False,
) -> None:
    """Show the timeline of one transaction, and the traceback if a service's code raised.

    It works with the deployment up or down.

    Example: raytx show 01a20528b877ed0000000100000003e2
    """
    with report_errors(as_json=as_json):
        from raytx.orchestrator.admin.timeline import timeline  # noqa: PLC0415
        from raytx.orchestrator.admin.tracebacks import tracebacks_of  # noqa: PLC0415

        place = existing(data)
        found = timeline(place.path, import_app(place, app, str(context.obj)), transaction)
        failed = tracebacks_of(found, place.path / "logs")
        plain = found.to_json() | {"tracebacks": [one._asdict() for one in failed]}
        texts = [Text(f"\nstep {one.step}, attempt {one.attempt}:\n{one.text}") for one in failed]
        print_result(plain, Group(found.render(), *texts), as_json=as_json)
