"""`raytx reload`: deploy the app's code as it is now."""

from __future__ import annotations

from raytx.orchestrator.cli import output
from raytx.orchestrator.cli.options import DATA_DEFAULT, Data, Json, WorkingDir, cluster_folder
from raytx.orchestrator.cli.output import print_result, report_errors
from raytx.orchestrator.storage.engines import place_at


def reload(
    *, data: Data = DATA_DEFAULT, working_dir: WorkingDir = None, as_json: Json = False
) -> None:
    """Restart the deployment with the app's code as it is now.

    Open transactions continue, and clients wait. Code that cannot be imported, or that would change
    an open transaction, is refused; the old code then keeps running.

    Example: raytx reload --data orders
    """
    with report_errors(as_json=as_json):
        from raytx.orchestrator.deploy.reload import reload_code  # noqa: PLC0415

        place = place_at(data)
        running = place.running()
        folder = cluster_folder(working_dir, on_cluster=running is None or running.on_cluster)
        with output.progress_messages() as progress:
            record = reload_code(place, progress, folder)
        result = {"data": place.data, "reloaded": record is not None}
        text = (
            f"the deployment on {place.data} runs the new code"
            if record
            else f"the code has not changed; the deployment on {place.data} was not restarted"
        )
        print_result(result, text, as_json=as_json)
