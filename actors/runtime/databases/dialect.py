"""Everything that differs between the servers on which a `DatabaseService` can run.

Each dialect has a folder, whose module `dialect` is a `Dialect`. Only this module chooses between
them. Every dialect raises psycopg's errors, because the lanes classify errors by SQLSTATE.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, cast

from raytx.orchestrator.extras import from_extra
from raytx.orchestrator.limits import LOCK_MS_MAX

if TYPE_CHECKING:
    from raytx.actors.runtime.databases.connector import Connector
    from raytx.actors.runtime.databases.jobs import Receipt, Vote, Waits
    from raytx.actors.runtime.databases.lane import LaneSession
    from raytx.actors.runtime.stored_state.store import Retention
    from raytx.lending.constraints import Deferrables
    from raytx.lending.hazards import HazardRules
    from raytx.lending.link import Link
    from raytx.orchestrator.storage.place import Loss

Handler = Callable[[Any], Any]
# The folders of the dialects, which are also the names of their extras.
POSTGRES, MYSQL = "postgres", "mysql"
# The key in a service's connection options that names its dialect, unless that is PostgreSQL.
DIALECT: Final = "dialect"
OF_VENDOR: Final = {"postgresql": POSTGRES, "mysql": MYSQL}
_MYSQL_URL: Final = re.compile(r"\s*(mysql2?|mariadb)(\+\w+)?://", re.IGNORECASE)
# The server frees the rows of a frozen process soon after a shard would have given up.
IDLE_MS_MAX: Final = LOCK_MS_MAX + 5_000
PURGED_MAX: Final = 5_000
FETCHED_AT_ONCE: Final = 2_000


class ServerWords(NamedTuple):
    """The parts of messages that name a server's own commands.

    Attributes:
        rollback: the statement that rolls a vote back.
        end_sessions: how to end the sessions whose numbers take the place of `{}`.
        unpreparable: ends the message about a transaction that uses an unsupported feature.
    """

    rollback: str
    end_sessions: str
    unpreparable: str = ""


class DatabaseServer(NamedTuple):
    """What `raytx doctor` reports about the server of a service's database.

    Attributes:
        identity: the same for all databases of one server, whichever address leads to it.
        votes_max: None if the server has no limit on prepared transactions.
        risks: the settings with which a crash can lose votes, each with its remedy.
    """

    identity: str
    votes_max: int | None
    database: str
    risks: tuple[tuple[str, str], ...] = ()


class ServerConnection(Protocol):
    """One service's votes, receipts and sessions in its database.

    Every method may raise `psycopg.Error`. A purge keeps the service's newest receipt, which shows
    whether the database has lost commits, and the receipts from the lost window of each open loss.
    """

    @property
    def link(self) -> Link: ...

    @property
    def words(self) -> ServerWords: ...

    def close(self) -> None: ...

    def votes_max(self) -> int: ...

    def votes(self) -> dict[Vote, int]:
        """Return the service's prepared transactions, the oldest first, with their ages in ms."""

    def finish(self, vote: Vote, *, commits: bool) -> bool:
        """Commit or roll back a vote, and return False if this database does not have it."""

    def has_table(self) -> bool: ...

    def create_table(self) -> None:
        """Create the table of receipts. A role that may not do so can use an existing one."""

    def deferrables(self) -> Deferrables: ...

    def top(self) -> int:
        """Return the highest number of a receipt, or 0."""

    def number_of(self, vote: Vote, *, needs_seal: bool = False) -> int:
        """Return the number of the receipt that a vote has committed, or 0."""

    def find(self, prefix: str) -> Receipt | None:
        """Return the latest receipt with this prefix or encoded `OrderName`, without its steps."""

    def insert(self, receipt: Receipt) -> None: ...

    def receipts(self) -> Iterator[Receipt]:
        """Take a snapshot at once, and return its receipts in id order, without their steps."""

    def children(self, first: str) -> list[list[str]]:
        """Return the identity and id of each receipt of a subflow's child, from this id on."""

    def purge(self, retention: Retention, losses: Iterable[Loss]) -> None: ...

    def announce(self) -> None:
        """Show every other session that the service is running."""

    def is_watched(self, silent_s_max: int) -> bool:
        """Whether a session has just called `announce`."""

    def watchers(self, silent_s_max: int) -> set[int]:
        """Return the server's numbers for the sessions that show the service to be running."""

    def tickets(self) -> list[int]:
        """Return the tickets of the open transactions of all of the service's processes."""

    def interrupt(self, tickets: Iterable[int], *, ends: bool) -> None:
        """See `jobs.Interrupt`."""

    def may_signal(self) -> bool:
        """Whether `interrupt` reaches the sessions of other roles."""

    def waits(self) -> Waits: ...


class Dialect(Protocol):
    """Functions that receive bad settings raise E_CONFIG, without quoting a password."""

    def options_of(self, service: str, url: str) -> dict[str, Any]:
        """Parse a URL. In every dialect, `name_of` understands the result."""

    def options_of_django(self, service: str, wrapper: Any) -> dict[str, Any]: ...

    def isolation_of_django(self, options: Mapping[str, Any]) -> str:
        """Return the level that an alias's `OPTIONS` choose, in lower case, or ""."""

    def check_database(self, service: Any) -> None:
        """Raise E_CONFIG if the server answers, but cannot be used. This changes nothing.

        A server that is down passes, because the other databases may have votes to finish.
        """

    def server_of(self, connection: Any, database: str) -> DatabaseServer: ...

    def opener_for(self, connector: Connector) -> Callable[[str], ServerConnection]:
        """Return a function that opens a connection, given the `service_identity`."""

    def session_on(
        self, connection: Any, service: Any, warn: Callable[[str], None] | None, rules: HazardRules
    ) -> LaneSession: ...

    def with_sqlalchemy(self, kind: type | None, db: Any, handler: Handler) -> Any:
        """Call a handler with this class of `db`. Only a step's own connection is replaced."""

    def with_django(self, service: Any, db: Any, handler: Handler) -> Any:
        """Call a handler while Django uses `db`, if that is a step's own connection."""


@cache
def dialect_named(name: str) -> Dialect:
    with from_extra(name, "a service with a database"):
        return cast("Dialect", import_module(f"{__package__}.{name}.dialect"))


def name_in_url(url: str) -> str:
    return MYSQL if _MYSQL_URL.match(url) else POSTGRES


def name_in_options(options: Mapping[str, Any]) -> str:
    return str(options.get(DIALECT, POSTGRES))


def dialect_of_options(options: Mapping[str, Any]) -> Dialect:
    return dialect_named(name_in_options(options))


def dialect_of(connection: object) -> Dialect:
    """Return the dialect of a `ServerConnection`, or of a handler's `db`."""
    return dialect_named(getattr(type(connection), "raytx_dialect", POSTGRES))


def name_of(options: Mapping[str, Any]) -> str:
    """Name a database for operators, without any secret."""
    host = options.get("host") or options.get("hostaddr") or options.get("service") or "localhost"
    port = f":{options['port']}" if options.get("port") else ""
    return f"{options.get('dbname') or 'the default database'} on {host}{port}"
