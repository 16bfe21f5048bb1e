"""Stands in for services whose code cannot be imported, so that their stores can be read."""

from typing import NoReturn

from raytx.actors.runtime.database_actor import DatabaseActor
from raytx.actors.service import Service
from raytx.application.app import App, not_importable
from raytx.application.participant import Participant
from raytx.storage.place import DeploymentRecord, Place


def services_with_data(place: Place, app: App) -> dict[str, Participant]:
    """Return an app's services, and an outline of each removed one, whose store remains."""
    manifest = place.manifest()
    stored = manifest.services if manifest else ()
    names = [name for name in stored if name not in app.by_service]
    return {**app.by_service, **{name: _ServiceOutline(name) for name in names}}


def recorded_services(record: DeploymentRecord) -> list[Service]:
    databases = record.definitions.databases if record.definitions else {}
    kinds = dict.fromkeys(databases, _DatabaseOutline)
    return [kinds.get(name, _ServiceOutline)(name) for name in record.services]


class _ServiceOutline(Service):
    def __init__(self, name: str) -> None:
        self.name = name
        self._bound = {}

    @property
    def bound_queries(self) -> NoReturn:
        raise not_importable()


class _DatabaseOutline(_ServiceOutline):
    def actor_class(self) -> type:
        return DatabaseActor
