"""Stands in for an app that only its own program can import, such as one from a notebook.

The outline names the services and flows, which is enough to read the ledgers, send events
and operate on transactions. It has no models or handlers.
"""

from typing import NoReturn

from raytx.actors.runtime.database_actor import DatabaseActor
from raytx.actors.service import Service
from raytx.orchestrator.application.app import App, not_importable
from raytx.orchestrator.application.participant import Participant
from raytx.orchestrator.storage.place import DeploymentRecord, Place


class AppOutline(App):
    _saga_names: set[str]
    database_names: set[str]

    def __init__(self, record: DeploymentRecord) -> None:
        # This imports the services' runtime, which commands such as `raytx list` do not need.
        from raytx.deploy.connection.app_outline import recorded_services  # noqa: PLC0415

        super().__init__(recorded_services(record), [])
        databases = record.definitions.databases if record.definitions else {}
        object.__setattr__(self, "_saga_names", set(record.input_shapes))
        object.__setattr__(self, "database_names", set(databases))

    @property
    def saga_names(self) -> set[str]:
        return self._saga_names

    def flow_named(self, name: str, version: int | None = None) -> NoReturn:  # noqa: ARG002 - see `App`
        raise not_importable()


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
