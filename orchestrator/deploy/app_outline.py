"""Stands in for an app that only its own program can import, such as one from a notebook.

The outline has the services' names, which is enough to read the ledgers and to send events. It has
no sagas, models or handlers.
"""

from typing import NoReturn

from raytx.actors.service import Service
from raytx.orchestrator.runtime.app import App, not_importable
from raytx.orchestrator.storage.place import DeploymentRecord


class AppOutline(App):
    __slots__ = ()

    def saga(self, name: str, version: int | None = None) -> NoReturn:  # noqa: ARG002 - see `App`
        raise not_importable()


class _ServiceOutline(Service):
    def __init__(self, name: str) -> None:
        self.name, self._bound = name, {}


def outline_of(record: DeploymentRecord) -> App:
    return AppOutline([_ServiceOutline(name) for name in record.services], [])
