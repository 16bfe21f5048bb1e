"""Warns when an app that collects its services no longer has one that was deployed."""

from typing import Final

from raytx.orchestrator.application.app import App, collects_services
from raytx.orchestrator.storage.place import Place

LEFT_OUT: Final = "no flow lists the service"


def left_out_warnings(place: Place, app: App) -> list[str]:
    """Compare with the last deploy only, so that an intended removal is reported once."""
    last = place.record() if collects_services(app) else None
    return [
        f"{LEFT_OUT} {name!r}, so it leaves the deployment and answers no more queries. Its data "
        f"is not deleted. To keep the service, write App(..., extra_services=[{name}])"
        for name in (last.services if last else ())
        if name not in app.by_service
    ]
