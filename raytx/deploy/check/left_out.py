"""Warns when an app that collects its services no longer has one that was deployed."""

from typing import Final

from raytx.orchestrator.application.app import App, collects_services
from raytx.orchestrator.storage.place import DeploymentRecord, Place

LEFT_OUT: Final = "no flow lists the service"


def left_out_warnings(place: Place, app: App) -> list[str]:
    """Compare with the last deploy only, so that an intended removal is reported once."""
    last = place.record() if collects_services(app) else None
    if last is None:
        return []
    return [
        f"{LEFT_OUT} {name!r}, so it leaves the deployment and answers no more queries. Its data "
        f"is not deleted. To keep the service, write App(..., extra_services=[{name}])"
        for name in last.services
        if name not in app.by_service and not _was_subflow(last, name)
    ]


def _was_subflow(last: DeploymentRecord, name: str) -> bool:
    """A subflow has no state or queries. It shares its name with its operation and its `do`."""
    flows = last.definitions.sagas.values() if last.definitions else ()
    operations = {operation for flow in flows for operation in flow.operations}
    return name in last.input_shapes and f"{name}.{name}" in operations
