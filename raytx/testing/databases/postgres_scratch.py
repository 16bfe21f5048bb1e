"""A temporary PostgreSQL database with one service's tables, for the contract check."""

# ruff: noqa: SLF001 - only these private functions see every new connection of their drivers
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import (
    AbstractContextManager,
    ExitStack,
    closing,
    contextmanager,
    nullcontext,
    suppress,
)
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from raytx.actors.runtime.databases.connector import Connector
from raytx.actors.runtime.databases.postgres.connection import link_to
from raytx.actors.runtime.databases.postgres.engines import link_opener
from raytx.actors.runtime.databases.postgres.requirements import check_database
from raytx.actors.runtime.under_test.blocked_connections import exempting
from raytx.errors import DefiniteError, config_error
from raytx.lending import patches
from raytx.lending.link import Link
from raytx.lending.loan import Loan, SentStatement
from raytx.storage.postgres.url import DatabaseUrl
from raytx.testing.databases.app_database import AppDatabase, app_database
from raytx.testing.databases.scratch_database import PREFIX
from raytx.testing.databases.table_contents import TableReader

_COLUMNS = """
SELECT c.oid::regclass, c.oid::regclass, attname, quote_ident(attname), (attnum = ANY(indkey))::int
FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
    LEFT JOIN pg_index ON indrelid = c.oid AND indisprimary
WHERE relkind = 'r' AND c.oid >= 16384 AND relpersistence <> 't' AND relname !~ '^raytx_'
    AND attnum > 0 AND NOT attisdropped ORDER BY attnum"""
# The tables in which an open transaction may have locked rows, with the columns that name a row:
# those of a unique key, or else the texts.
_WRITTEN = """
SELECT c.oid::regclass, (
    SELECT coalesce(string_agg(quote_ident(attname), ', ' ORDER BY attnum), 'NULL')
    FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
    WHERE attrelid = c.oid AND attnum > 0 AND coalesce(attnum = ANY(key), typcategory = 'S'))
FROM pg_class c LEFT JOIN LATERAL (
    SELECT indkey::int2[] AS key FROM pg_index WHERE indrelid = c.oid AND indisunique
    ORDER BY NOT indisprimary, indexrelid LIMIT 1) i ON true
WHERE relkind = 'r' AND relname !~ '^raytx_' AND c.oid IN (
    SELECT relation FROM pg_locks JOIN pg_database d ON d.oid = database
    WHERE datname = current_database() AND mode IN ('RowShareLock', 'RowExclusiveLock'))
ORDER BY c.oid"""
# The check of a foreign key does not conflict with FOR SHARE, and makes no other order wait.
_LOCKED_ROWS = """SET lock_timeout = 100;
WITH free AS MATERIALIZED (SELECT ctid FROM ONLY {table} WHERE xmax <> '0' FOR SHARE SKIP LOCKED)
SELECT concat_ws(', ', {key}) FROM ONLY {table}
WHERE xmax <> '0' AND ctid NOT IN (SELECT ctid FROM free) ORDER BY 1"""
_BYPASSED = """
SELECT string_agg(c.oid::regclass::text, ', ' ORDER BY c.oid), rolsuper OR rolbypassrls
FROM pg_class c, pg_roles r
WHERE relrowsecurity AND rolname = {role} AND (rolsuper OR rolbypassrls
    OR NOT relforcerowsecurity AND pg_has_role(r.oid, relowner, 'USAGE'))
GROUP BY 2"""
_FOREIGN_TABLES = "SELECT ftrelid::regclass FROM pg_foreign_table ORDER BY ftrelid"
# Only a superuser can see cheaply whether a large object has been written.
_HIDDEN_OBJECTS = """SELECT 1 FROM pg_largeobject_metadata
WHERE NOT has_table_privilege('pg_largeobject', 'SELECT') LIMIT 1"""
_ROLES = f"""
SELECT rolname, (rolsuper, rolinherit, rolcanlogin, rolbypassrls, rolconfig, ARRAY(
    SELECT roleid FROM pg_auth_members WHERE member = r.oid ORDER BY 1))
FROM pg_roles r WHERE rolname !~ '^{PREFIX}'"""  # noqa: S608 - a constant
_FOR_ORDINARY_ROLE = "set test_ordinary_role = true under [tool.raytx]"
_WITHOUT_ORDINARY_ROLE = "name a server that allows passwords, or a role without these rights"

# Every write gives a row another transaction id, or removes the row.
_DIGESTS: Final = """SET lock_timeout = 100;
SELECT oid::regclass, query_to_xml(format(
    'SELECT count(*), sum(xmin::text::bigint) FROM ONLY %s', oid::regclass), false, true, '')
FROM pg_class WHERE relkind = 'r' AND oid >= 16384 AND relpersistence <> 't'
    AND relname NOT IN ('raytx_receipts', 'raytx_marks')"""
# The scratch database of each active `with` block, and its generation.
_pooled_databases: list[tuple[str, int]] = []


class PostgresScratch:
    """See `Scratch`.

    Attributes:
        admin_options: the address and login with the rights of the server's URL.
    """

    def __init__(
        self,
        service: Any,
        options: Mapping[str, Any],
        database: AppDatabase,
        *,
        ordinary_role: bool,
    ) -> None:
        self.admin_options = _with_own_settings(service, options)
        self._options = {**self.admin_options, **database.login}
        self.database = database
        self.name = database.name
        # An `engine` ignores these options, so `confining` leads it to the scratch database.
        self.settings = service.raytx_on_scratch(self._options)
        self._wants_ordinary_role = ordinary_role
        self._link: Link | None = None
        self._roles: set[tuple[str, ...]] = set()

    def check(self) -> None:
        with self.confining():
            check_database(self.settings, needs_votes=self.settings.raytx_needs_votes)
            with closing(link_opener(Connector(self.settings))()) as link:
                if link.rows("SELECT current_database()") != [[self.name]]:
                    problem = (
                        "its `engine` cannot be led to a scratch database: test with a plain one"
                    )
                    raise config_error(f"service {self.settings.name!r}: {problem}", "engine")

    def confining(self) -> AbstractContextManager[None]:
        return redirected(self._options, self.database.generation)

    def digests(self) -> dict[str, str] | None:
        return table_digests(self._observer)

    def reader(self) -> TableReader:
        return TableReader(self._observer, _COLUMNS, self.digests)

    def locked_rows(self) -> list[str]:
        found = []
        for table, key in self._observer.rows(_WRITTEN):
            # The note is not worth an error, as on a table that is locked as a whole.
            with suppress(psycopg.errors.LockNotAvailable, psycopg.errors.InsufficientPrivilege):
                rows = self._observer.rows(_LOCKED_ROWS.format(table=table, key=key))
                found += [f"{table} {row}".strip() for (row,) in rows]
        return found

    def remember_roles(self) -> None:
        self._roles = self._read_roles()

    def notes(self) -> list[str]:
        changed = sorted({name for name, _ in self._roles ^ self._read_roles()})
        lasting = [f"the role {name}, which was changed during the test" for name in changed]
        lasting += [f"the foreign table {name}" for (name,) in self._observer.rows(_FOREIGN_TABLES)]
        if self._observer.rows(_HIDDEN_OBJECTS):
            lasting.append("the contents of large objects without a superuser")
        notes = [f"the test cannot reset {one}, so a run may affect later ones" for one in lasting]
        return [*self._notes_on_policies(), *notes]

    def observing(self, loan: Loan, before: Callable[[str], None]) -> AbstractContextManager[Any]:
        def observe(_loan: Loan, statement: SentStatement, send: Callable[[], Any]) -> Any:
            before(statement.text)
            return send()

        loan.observers.append(observe)
        return nullcontext()

    def close(self) -> None:
        """Close the connection. It is opened again if it is needed."""
        if self._link is not None:
            self._link.close()
            self._link = None

    @property
    def _observer(self) -> Link:
        if self._link is None:
            self._link = link_to(self.admin_options)
        return self._link

    def _read_roles(self) -> set[tuple[str, ...]]:
        return set(map(tuple, self._observer.rows(_ROLES)))

    def _notes_on_policies(self) -> Iterator[str]:
        role = f"'{self.name}'" if self.database.login else "current_user"
        for tables, is_exempt in self._observer.rows(_BYPASSED.format(role=role)):
            remedy = _WITHOUT_ORDINARY_ROLE if self._wants_ordinary_role else _FOR_ORDINARY_ROLE
            why = f"is a superuser or has BYPASSRLS: {remedy}"
            if is_exempt != "t":
                why = (
                    "owns these tables: if it does not in production, add FORCE ROW LEVEL SECURITY"
                )
            yield (
                "unless they use SET ROLE, the handlers bypass the row-level security of "
                f"{tables}, because their role {why}"
            )


@contextmanager
def postgres_scratch(
    service: Any, server: DatabaseUrl, schema: Path, *, ordinary_role: bool
) -> Iterator[PostgresScratch]:
    with app_database(server, schema, ordinary_role=ordinary_role) as database:
        options = conninfo_to_dict(server.conninfo) | server.secrets() | {"dbname": database.name}
        scratch = PostgresScratch(service, options, database, ordinary_role=ordinary_role)
        with closing(scratch):
            # Connect now, before new connections are blocked or get the handlers' login.
            scratch.remember_roles()
            yield scratch


def _with_own_settings(service: Any, options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Add the settings from the service's address, such as a search path, if they work here."""
    # A function for the URL may fetch a secret.
    if callable(service.url):
        return options
    with suppress(DefiniteError, KeyError, psycopg.OperationalError):
        own = {**options, "options": service.connection_options()["options"]}
        with closing(link_to(own)) as link:
            if link.rows("SELECT current_schema()") != [[""]]:
                return own
    return options


def table_digests(link: Link) -> dict[str, str] | None:
    """Summarize each table's committed rows; None while a flow has locked a whole table."""
    with suppress(psycopg.errors.LockNotAvailable):
        return {row[0]: row[1] for row in link.rows(_DIGESTS)}
    return None


@contextmanager
def redirected(options: Mapping[str, Any], generation: int) -> Iterator[None]:
    """Give new PostgreSQL connections this address and login, in every thread.

    `generation` changes when the server has ended the earlier connections to this database.
    """

    def is_scratch(target: Any) -> bool:
        if isinstance(target, psycopg.BaseConnection):
            return bool(target.info.dbname == options["dbname"])
        return True

    with ExitStack() as stack:
        stack.enter_context(exempting(is_scratch))
        for kind in (psycopg.Connection, psycopg.AsyncConnection):
            stack.enter_context(_psycopg_to(options, kind))
        for driver, redirect in (("psycopg2", _psycopg2_to), ("asyncpg", _asyncpg_to)):
            if driver in sys.modules or _is_installed(driver):
                with suppress(ImportError):
                    stack.enter_context(redirect(options))
        if "sqlalchemy" in sys.modules:
            stack.enter_context(_without_pooled_connections(options["dbname"], generation))
        yield


@cache
def _is_installed(driver: str) -> bool:
    """Python does not remember a failed import, and would search its whole path for every job."""
    return find_spec(driver) is not None


def _psycopg_to(options: Mapping[str, Any], kind: Any) -> Any:
    own = kind._get_connection_params

    def parameters(conninfo: str, **given: Any) -> Any:
        return own(_moved(make_conninfo(conninfo, **given), options))

    return patches.installed(
        f"psycopg:{kind.__name__}._get_connection_params", staticmethod(parameters)
    )


def _psycopg2_to(options: Mapping[str, Any]) -> Any:
    own = import_module("psycopg2")._connect
    return patches.installed(
        "psycopg2:_connect", lambda dsn, **rest: own(_moved(dsn, options), **rest)
    )


def _asyncpg_to(options: Mapping[str, Any]) -> Any:
    own = import_module("asyncpg.connect_utils")._connect
    address = {name: options.get(name) for name in ("host", "port", "user", "password")}
    address |= {"dsn": None, "database": options["dbname"], "ssl": options.get("sslmode")}
    return patches.installed(
        "asyncpg.connect_utils:_connect", lambda **given: own(**given | address)
    )


def _moved(conninfo: str, options: Mapping[str, Any]) -> str:
    given = psycopg.conninfo.conninfo_to_dict(conninfo)
    kept: dict[str, Any] = {name: given.get(name) for name in ("options", "client_encoding")}
    return make_conninfo(**kept | dict(options))


@contextmanager
def _without_pooled_connections(database: str, generation: int) -> Iterator[None]:
    """Make SQLAlchemy replace the connections that its pools have to other databases."""
    _watch_pools()
    _pooled_databases.append((database, generation))
    try:
        yield
    finally:
        _pooled_databases.pop()


@cache
def _watch_pools() -> None:
    """Listen for good, because adding and removing a listener takes longer than most statements."""
    from sqlalchemy import event, exc, pool  # noqa: PLC0415 - an extra

    def connect(_connection: Any, record: Any) -> None:
        record.info[__name__] = _pooled_databases[-1:]

    def checkout(_connection: Any, record: Any, lent: Any) -> None:
        is_postgres = getattr(lent._pool._dialect, "name", "") == "postgresql"
        if is_postgres and record.info.get(__name__, []) != _pooled_databases[-1:]:
            raise exc.DisconnectionError

    for listener in (connect, checkout):
        event.listen(pool.Pool, listener.__name__, listener)
