"""Stands in for an app that only its own program can import, such as one from a notebook.

The outline names the services and flows, which is enough to read the ledgers, send events
and operate on transactions. It has no models or handlers.
"""

from typing import NoReturn

from raytx.application.app import App, not_importable
from raytx.storage.place import DeploymentRecord


class AppOutline(App):
    _saga_names: set[str]
    database_names: set[str]

    def __init__(self, record: DeploymentRecord) -> None:
        # This imports the services' runtime, which commands such as `raytx list` do not need.
        from raytx.deploy.connection.service_outlines import recorded_services  # noqa: PLC0415

        super().__init__(recorded_services(record), [])
        databases = record.definitions.databases if record.definitions else {}
        object.__setattr__(self, "_saga_names", set(record.input_shapes))
        object.__setattr__(self, "database_names", set(databases))

    @property
    def saga_names(self) -> set[str]:
        return self._saga_names

    def flow_named(self, name: str, version: int | None = None) -> NoReturn:  # noqa: ARG002 - see `App`
        raise not_importable()
