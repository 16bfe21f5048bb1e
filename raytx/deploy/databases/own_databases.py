"""Opens the databases of a deployment's `DatabaseService`s, whether or not it is running.

The check that a copy's original is no longer connected can miss a deployment that is stopped or
frozen.
"""

# ruff: noqa: PLC0415 - psycopg is an extra

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

from raytx.actors.runtime.databases.attributes import has_engine, workers_of
from raytx.actors.runtime.databases.dialect import dialect_of_options, name_of
from raytx.actors.runtime.databases.protocol.barriers import owner_of
from raytx.application.app import App, needs_votes, rules_of
from raytx.errors import DefiniteError, ErrorCode, RaytxError, config_error, invalid_input
from raytx.extras import from_extra
from raytx.hazards.rules import Hazard
from raytx.orchestrator.transaction_log.lost_work import is_unstarted_backup
from raytx.storage.place import Place, lost_period
from raytx.storage.restores import DEPLOYMENT_ID, RECEIPT_MARK
from raytx.wire.identities import service_identity
from raytx.wire.receipt_names import LostPeriod, OrderName
from raytx.wire.records import Begun

if TYPE_CHECKING:
    from raytx.actors.runtime.databases.access import DatabaseAccess


# A connected service is idle most of the time, so a few looks find it. The sessions of one that has
# just stopped get a little longer to disappear.
_LOOK_EVERY_S: Final = 0.05
_QUIET_LOOKS: Final = 6
_LOOKS_MAX: Final = 40
# A running service sends a statement every second, so a session that is silent for this long was
# left by a dead machine or a pooler. The start after a failover is unattended, and waits that out.
_BACKUP_SILENCE_S: Final = 60
_FAILOVER_SILENCE_S: Final = 5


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
        self._place = place
        deployed = deployed_databases(place)
        for name in filter(place.has_service, app.databases):
            with self.trying(name):
                database = open_database(place, app.databases[name])
                self.reached[name] = self.enter_context(closing(database))
        self._drop_strangers(app, deployed)

    def ask[T](self, request: Callable[[DatabaseAccess], T]) -> dict[str, T]:
        """Return the answers of the databases that can be reached, by service."""
        answers = {}
        for name, database in list(self.reached.items()):
            with self.trying(name):
                answers[name] = request(database)
        return answers

    def committed_in(self, begun: Begun, watermark_ms: int) -> list[str]:
        """Name the services that have committed an order, perhaps under an id that was lost."""
        return self.having(OrderName.of(begun), begun.transaction, watermark_ms)

    def having(self, order: OrderName, transaction: str, watermark_ms: int) -> list[str]:
        """Name the services with a receipt of this name, unless its key has expired."""
        found = self.ask(lambda database: database.receipt_of(order.encode()))
        return [
            name
            for name, receipt in found.items()
            if receipt
            and self._lost.proves(owner_of(receipt), transaction, watermark_ms, receipt.sealed_ms)
        ]

    @cached_property
    def _lost(self) -> LostPeriod:
        return lost_period(self._place.open_losses())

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


def refuse_connected_original(place: Place, app: App, *, is_takeover: bool = False) -> None:
    """Keep a copy of the data from finishing the votes of the deployment that it was copied from.

    A snapshot, or a copy that has run before, looks like any other data, so every start is checked.
    `is_takeover` means that the last run is known to have used this very data. Its services may
    then still be connected, which matters only after a restore.

    Raises:
        DefiniteError: E_DATA_DIR_IN_USE if that deployment is connected to one of the databases.
    """
    if not app.databases:
        return
    is_restore = _is_unused_restore(place)
    if is_takeover and not is_restore:
        return
    is_backup = is_unstarted_backup(place)

    def sessions_in(database: DatabaseAccess) -> set[int]:
        # An ordinary start takes a single look.
        if is_restore or database.is_watched(_FAILOVER_SILENCE_S):
            return _lasting_sessions(database, is_backup=is_backup)
        return set()

    with ServiceDatabases(place, app) as databases:
        found = databases.ask(lambda database: (database, sessions_in(database)))
    for service, (database, pids) in found.items():
        if pids:
            ending = database.words.end_sessions.format(", ".join(map(str, sorted(pids))))
            raise DefiniteError(
                ErrorCode.DATA_DIR_IN_USE,
                f"this data is a copy of a deployment whose service {service!r} is still "
                f"connected to {database.name}: point the service's URL at a copy of that "
                "database. If this data is to replace that deployment, stop it first. Only if it "
                f"is gone, end its sessions with {ending}",
            )


def _is_unused_restore(place: Place) -> bool:
    with closing(place.read_log_of_any_release()) as log:
        # A loss takes every partition from its shard.
        has_run = log.value("SELECT COUNT(*) FROM partitions WHERE shard >= 0") > 0
    return is_unstarted_backup(place) or (not has_run and bool(place.open_losses()))


def _lasting_sessions(database: DatabaseAccess, *, is_backup: bool) -> set[int]:
    silence_s = _BACKUP_SILENCE_S if is_backup else _FAILOVER_SILENCE_S
    looks_max = _LOOKS_MAX + (0 if is_backup else silence_s / _LOOK_EVERY_S)
    looks: list[set[int]] = []
    while len(looks) < _QUIET_LOOKS or (any(looks[-_QUIET_LOOKS:]) and len(looks) < looks_max):
        time.sleep(_LOOK_EVERY_S)
        looks.append(database.other_sessions(silence_s))
    return set[int]().union(*looks[-_QUIET_LOOKS:])


def open_database(place: Place, service: Any) -> DatabaseAccess:
    return database_opener(place, service)()


def database_opener(place: Place, service: Any) -> Callable[[], DatabaseAccess]:
    """Return a function that connects to a service's database, without reading raytx's data."""
    with from_extra("postgres", f"service {service.name!r}"):
        from raytx.actors.runtime.databases.access import DatabaseAccess

    with closing(place.read_log_of_any_release()) as log:
        deployment = log.meta.get(DEPLOYMENT_ID, log.meta["uuid"])
    with closing(place.read_service(service.name)) as store:
        mark = int(store.meta.get(RECEIPT_MARK, 0))
    return partial(DatabaseAccess, service, service_identity(deployment, service.name), mark)


def address_of(service: Any) -> str:
    """Name a service's database without any secret; "" if this process lacks the URL."""
    try:
        options = service.connection_options()
    except DefiniteError:
        return ""
    return name_of(options)


def check_database(app: App, name: str) -> None:
    """Raise E_CONFIG if a service's database cannot take part in this app's transactions."""
    app.databases[name].check_database(needs_votes=needs_votes(app, name))


def need_for_votes(app: App) -> str:
    """Say which of an app's services need a server with prepared transactions."""
    names = [name for name in app.databases if needs_votes(app, name)]
    if not names:
        return "no service needs prepared transactions"
    need = "services {} need" if names[1:] else "service {} needs"
    text = (
        f"{need.format(', '.join(names))} prepared transactions, which PostgreSQL offers only "
        "with max_prepared_transactions above 0"
    )
    if app.deciders or all(name in app.web_services for name in names):
        return text
    return f"{text}. One database of each flow can set commits_last = True instead"


def deployed_databases(place: Place) -> dict[str, str]:
    """Return the address of each `DatabaseService` of the last run, without importing the app."""
    record = place.record()
    return record.definitions.databases if record and record.definitions else {}


def worker_counts(app: App) -> dict[str, int]:
    counts = {name: workers_of(service) for name, service in app.databases.items()}
    return {name: count for name, count in counts.items() if count > 1}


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


def refuse_ignored_settings(app: App) -> None:
    """Raise E_CONFIG for the first service that has some, and does not allow that."""
    for name, service in app.databases.items():
        rules = rules_of(app, name)
        # These services run on the app's own connections.
        if name in app.web_services or has_engine(service):
            continue
        if not rules.refuses(Hazard.IGNORED_SETTING):
            continue
        options = service.connection_options()
        if texts := list(dialect_of_options(options).ignored_settings(service, options)):
            text = f"check the database settings of service {name!r}: {'; '.join(texts)}"
            raise config_error(rules.refusal(Hazard.IGNORED_SETTING, text))
