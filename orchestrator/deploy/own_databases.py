"""Opens the databases of a deployment's `DatabaseService`s, whether or not it is running."""

# ruff: noqa: PLC0415 - psycopg is an extra

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import quote

from raytx.orchestrator.errors import DefiniteError, RaytxError, invalid_input
from raytx.orchestrator.extras import from_extra
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.storage.restores import DEPLOYMENT_ID, RECEIPT_MARK
from raytx.orchestrator.wire.identities import service_identity
from raytx.orchestrator.wire.ids import began_ms_of
from raytx.orchestrator.wire.records import Begun

if TYPE_CHECKING:
    from raytx.actors.runtime.databases.access import DatabaseAccess

T = TypeVar("T")


class ServiceDatabases(ExitStack):
    """Connections to all databases of an app, so that one failure does not affect the others.

    Attributes:
        reached: the databases that have answered every request so far, by service.
        problems: why each of the others cannot be used.
    """

    def __init__(self, place: Place, app: App) -> None:
        super().__init__()
        self.reached: dict[str, DatabaseAccess] = {}
        self.problems: dict[str, str] = {}
        deployed = deployed_databases(place)
        for name in filter(place.has_service, app.databases):
            with self.trying(name):
                database = open_database(place, app.databases[name])
                self.reached[name] = self.enter_context(closing(database))
        self._drop_strangers(app, deployed)

    def ask(self, request: Callable[[DatabaseAccess], T]) -> dict[str, T]:
        """Return the answers of the databases that can be reached, by service."""
        answers = {}
        for name, database in list(self.reached.items()):
            with self.trying(name):
                answers[name] = request(database)
        return answers

    def committed_in(self, begun: Begun, watermark_ms: int) -> list[str]:
        """Name the services that have committed an order, perhaps under an id that was lost."""
        found = self.ask(lambda database: database.receipt_of(begun.receipt_identity))
        return [
            name
            for name, one in found.items()
            if one
            if one.transaction == begun.transaction or began_ms_of(one.transaction) >= watermark_ms
        ]

    @contextmanager
    def trying(self, service: str) -> Iterator[None]:
        """Give up on a database if the block fails."""
        try:
            yield
        except RaytxError as error:
            self.reached.pop(service, None)
            self.problems[service] = error.message

    def _drop_strangers(self, app: App, deployed: Mapping[str, str]) -> None:
        """Do not take a database without votes for the one that the deployment has used."""
        strangers = self.ask(lambda database: "" if database.is_known() else database.name)
        for name, address in deployed.items():
            with self.trying(name):
                if name not in app.databases:
                    raise invalid_input(f"the app lacks service {name!r}, which uses {address}")
                if address and (other := strangers.get(name)) and other != address:
                    raise invalid_input(
                        f"service {name!r} has used {address}, but its URL names {other}"
                    )


def open_database(place: Place, service: Any) -> DatabaseAccess:
    with from_extra("postgres", f"service {service.name!r}"):
        from raytx.actors.runtime.databases.access import DatabaseAccess

    with closing(place.read_log_of_any_release()) as log:
        deployment = log.meta.get(DEPLOYMENT_ID, log.meta["uuid"])
    with closing(place.read_service(service.name)) as store:
        mark = int(store.meta.get(RECEIPT_MARK, 0))
    return DatabaseAccess(service, service_identity(deployment, service.name), mark)


def address_of(service: Any) -> str:
    """Name a service's database without any secret; "" if this process lacks the URL."""
    try:
        options = service.connection_options()
    except DefiniteError:
        return ""
    from raytx.actors.runtime.databases.connection import name_of

    return name_of(options)


def deployed_databases(place: Place) -> dict[str, str]:
    """Return the address of each `DatabaseService` of the last run, without importing the app."""
    record = place.record()
    return record.definitions.databases if record and record.definitions else {}


def password_warnings(app: App, files: Mapping[str, bytes]) -> list[str]:
    """Name the app's files that would take a database's password into the copy of the code."""
    found = []
    for name, service in app.databases.items():
        with suppress(DefiniteError):
            password = str(service.connection_options().get("password") or "")
            forms = "|".join(map(re.escape, (password, quote(password, safe=""))))
            pattern = re.compile(rf":({forms})@|(?i:password)\W+({forms})(?!\w)".encode())
            found += [
                f"{path} contains the database password of service {name!r}, and the app's files "
                "are stored with the deployment and its backups: read it from the environment"
                for path, data in files.items()
                if password and pattern.search(data)
            ]
    return found
