"""Everything that differs between the servers on which a `DatabaseService` can run.

Each dialect has a folder, whose module `dialect` is a `Dialect`. Only this module chooses between
them. Every dialect raises psycopg's errors, because the lanes classify errors by SQLSTATE.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, cast

from raytx.orchestrator.extras import from_extra

if TYPE_CHECKING:
    from raytx.actors.runtime.databases.port import LaneSession, ServerConnection
    from raytx.editions.hazards import HazardRules

Handler = Callable[[Any], Any]
# The folders of the dialects, which are also the names of their extras.
POSTGRES, MYSQL = "postgres", "mysql"
# The key in a service's connection options that names its dialect, unless that is PostgreSQL.
DIALECT: Final = "dialect"
OF_VENDOR: Final = {"postgresql": POSTGRES, "mysql": MYSQL}
_MYSQL_URL: Final = re.compile(r"\s*(mysql2?|mariadb)(\+\w+)?://", re.IGNORECASE)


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

    def opener_for(self, connector: Any) -> Callable[[str], ServerConnection]:
        """Return a function that opens a `Connector`'s connection, given the `service_identity`."""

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
