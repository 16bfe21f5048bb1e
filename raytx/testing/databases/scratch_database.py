"""A temporary database with the app's tables, in which `raytx test` runs SQL handlers.

A scratch schema would not be enough, because a handler could still reach a real table through a
qualified name. Each test case runs in one database transaction that is rolled back afterwards.
Within that transaction, savepoints stand in for the service's own transactions. There is only one
connection, so lock waits, deadlocks and lost connections are not simulated.

Settings from `ALTER DATABASE` do not apply to a scratch database, so they belong in the `options`
parameter of the `--postgres` URL. Dropping the database forces a checkpoint on the server.

The schema file must be plain SQL, without psql commands or `COPY`. The contract check
compares the tables' contents between runs. It skips the values that a column's default
generates, such as serials and times, and the foreign keys that refer to them.
"""

# ruff: noqa: S608 - statements contain only names that the server has quoted

from __future__ import annotations

import json
import re
import secrets
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager, suppress
from decimal import Decimal
from pathlib import Path
from typing import Any, Final, NamedTuple

import psycopg
from psycopg.pq import TransactionStatus

from raytx.actors.runtime.under_test.blocked_connections import allow
from raytx.errors import DefiniteError, ErrorCode, config_error, unreachable_error
from raytx.storage.app_sql import Timeouts
from raytx.storage.memory.journal import Journal
from raytx.storage.memory.service_tables import MemoryServiceTables
from raytx.storage.postgres.app_transaction import READ_ONLY, ROLLBACK, AppTransaction
from raytx.storage.postgres.connection import PostgresConnection, describe, user_error
from raytx.storage.postgres.url import DatabaseUrl
from raytx.testing.databases.schema_scripts import read_script, run_script, schema_error
from raytx.values.codec import encode_plain

# The name prefix of scratch databases and scratch schemas.
PREFIX: Final = "raytx_test_"
# The comment on a role that a test has created in place of a migration's role.
STAND_IN: Final = "Created by raytx test, which drops it again"
# This placeholder replaces new database-generated values, which differ between equivalent runs.
GENERATED: Final = "(generated)"
# Allow a long idle time, because handlers run while the transaction is open.
IDLE_TIMEOUT: Final = "SET idle_in_transaction_session_timeout = '5min'"
# This matches the statements with which `AppTransaction` begins.
_BEGIN: Final = re.compile(r"BEGIN;[^;]*; COMMIT; BEGIN ([^;]*)")
_SAVEPOINT: Final = "SAVEPOINT raytx_batch"
# Finds abandoned scratch databases. A live run holds a connection named after its database from
# before CREATE until after DROP. The name of a copy is that of its database, and a number.
_ABANDONED: Final = f"""
SELECT DISTINCT name FROM pg_database, substring(datname::text, '^{PREFIX}[0-9a-f]{{16}}') name
WHERE datname ~ ('^' || name || '(_[0-9]+)?$') AND pg_get_userbyid(datdba) = current_user
    AND name NOT IN (SELECT application_name FROM pg_stat_activity WHERE application_name <> '')
"""
# Roles belong to the whole server, so only the last of its scratch databases takes them along.
_UNUSED_STAND_INS: Final = f"""
SELECT quote_ident(rolname) FROM pg_roles
WHERE shobj_description(oid, 'pg_authid') = '{STAND_IN}' AND NOT rolcanlogin AND NOT EXISTS (
    SELECT FROM pg_stat_activity WHERE application_name ~ '^{PREFIX}' AND pid <> pg_backend_pid())
"""
_OF_THE_APP: Final = """
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE nspname !~ '^(pg_|information_schema$)' AND NOT relispartition AND NOT EXISTS (
    SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
"""
_SEQUENCES: Final = f"SELECT format('%I.%I', nspname, relname) {_OF_THE_APP} AND relkind = 'S'"
_TABLES: Final = f"""
SELECT c.oid, CASE nspname WHEN 'public' THEN '' ELSE nspname || '.' END || relname,
    format('%s%I.%I', CASE relkind WHEN 'r' THEN 'ONLY ' END, nspname, relname),
    ARRAY(SELECT attname::text FROM pg_index JOIN pg_attribute ON attrelid = indrelid
        WHERE indrelid = c.oid AND indisprimary AND attnum = ANY(indkey) ORDER BY attnum)
{_OF_THE_APP} AND relkind IN ('r', 'p')"""
# Finds the columns whose values the database generates, and the foreign keys that refer to such
# columns. Each result also names the column that generates the value.
_GENERATED_COLUMNS: Final = r"""
WITH RECURSIVE generated (relation, number, source, name) AS (
    SELECT attrelid, attnum, attrelid, attname
    FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
    WHERE attidentity <> '' OR pg_get_expr(adbin, adrelid)
        ~* '(nextval|now|_timestamp|random\w*|uuid\w*)\(|current_time|localtime'
    UNION
    SELECT conrelid, conkey[array_position(confkey, number)], source, name
    FROM generated JOIN pg_constraint ON confrelid = relation AND number = ANY(confkey)
)
SELECT relation, attname::text, source, name::text
FROM generated JOIN pg_attribute ON (attrelid, attnum) = (relation, number)"""

# The id of a table, and the name of a column.
_Column = tuple[int, str]


class _Table(NamedTuple):
    name: str
    sql: str
    primary_key: list[str]


@contextmanager
def scratch_database(server: DatabaseUrl, schema: Path) -> Iterator[ScratchDatabase]:
    """Create a temporary database on the URL's server, and run the schema file in it.

    The temporary database is dropped afterwards. The database that the URL names is used only to
    issue the CREATE and the DROP.

    Raises:
        DefiniteError: E_CONFIG if the file is invalid or the role may not create a database;
            E_SERVICE_ERROR if a handler ended the transaction.
        IndefiniteError: E_UNREACHABLE.
    """
    with (
        filled_database(server, schema) as name,
        closing(ScratchDatabase(server._replace(schema=name))) as database,
    ):
        database.read_catalog(schema)
        try:
            yield database
        except Exception:
            # Report a misuse first, because any other error is a consequence of it.
            database.raise_if_misused()
            raise
        database.raise_if_misused()


@contextmanager
def filled_database(server: DatabaseUrl, schema: Path) -> Iterator[str]:
    """Like `scratch_database`, but yield only the database's name."""
    script = read_script(schema)
    name = PREFIX + secrets.token_hex(8)
    try:
        with created_database(server, name):
            with closing(PostgresConnection(server, "test", dbname=name)) as connection:
                run_script(connection, script, schema)
            yield name
    except psycopg.Error as error:
        raise user_error(server, error) from error


class ScratchDatabase(PostgresConnection):
    """The only connection to a scratch database.

    Attributes:
        url: the URL of the scratch database. The schema for raytx's tables has the same name as the
            database.
        handler: the name of the latest handler call. The error uses this name if the handler ends
            the transaction.
        case: the number of calls of `restore` so far.
    """

    def __init__(self, url: DatabaseUrl) -> None:
        self.url = url
        self.handler = "a handler"
        self.case = 0
        self._in_round = False
        self._misused = False
        super().__init__(url, "test", dbname=url.schema)
        allow(self.driver)

    def script(self, statements: str) -> None:
        """Run statements, using a savepoint where an `AppTransaction` would use a transaction."""
        if begin := _BEGIN.match(statements):
            mode = "SET TRANSACTION READ ONLY" if begin[1] == READ_ONLY else ""
            statements = f"{_SAVEPOINT}; {mode}{statements[begin.end() :]}"
            self._in_round = True
        elif statements.startswith(ROLLBACK):
            undo = f"ROLLBACK TO {_SAVEPOINT}; RELEASE {_SAVEPOINT}" if self._in_round else ""
            statements = undo + statements.removeprefix(ROLLBACK)
            self._in_round = False
        elif statements == "COMMIT" and self._in_round:
            statements = f"RELEASE {_SAVEPOINT}"
            self._in_round = False
        super().script(statements)

    def close(self) -> None:
        """Close the connection, as `AppTransaction` does after a misuse by a handler."""
        status = self.driver.info.transaction_status
        if self._in_round and status in (TransactionStatus.IDLE, TransactionStatus.ACTIVE):
            self._misused = True
        super().close()

    def raise_if_misused(self) -> None:
        """Raise if a handler has ended the transaction, which holds all data of the test case."""
        if self._misused:
            raise DefiniteError(
                ErrorCode.SERVICE_ERROR,
                f"{self.handler} ended the database transaction or left a statement running: "
                "return to keep the changes, raise to undo them, and read streams to the end",
            ) from None

    def read_catalog(self, schema: Path) -> None:
        """Find the app's tables and sequences. Call this before raytx creates its own tables."""
        self._tables = {oid: _Table(*rest) for oid, *rest in self.rows(_TABLES)}
        if not self._tables:
            raise schema_error(schema, "it creates no table: add the app's CREATE TABLE statements")
        self._sequences = [name for (name,) in self.rows(_SEQUENCES)]
        self._sources: dict[_Column, _Column] = {
            (table, column): (source, name)
            for table, column, source, name in self.rows(_GENERATED_COLUMNS)
        }
        self.save()

    def save(self) -> None:
        """Commit, and make the current contents the starting point of every test case."""
        self.driver.commit()
        self._positions = [
            [name, *self.rows(f"SELECT last_value, is_called FROM {name}")[0]]
            for name in self._sequences
        ]
        self._saved_values = {
            (table, column, repr(value))
            for table, row in self._all_rows()
            for column, value in row.items()
            if (table, column) in self._sources
        }
        self.script(f"BEGIN; {IDLE_TIMEOUT}")

    def restore(self) -> None:
        """Return to the saved contents, and begin the transaction of the next test case."""
        self.driver.rollback()
        self.case += 1
        # A rollback does not reset sequences.
        for position in self._positions:
            self.rows("SELECT setval(?::text::regclass, ?::bigint, ?)", position)
        self.script(f"BEGIN; {IDLE_TIMEOUT}")

    def read[T](self, timeouts: Timeouts, query: Callable[..., T], *arguments: Any) -> T:
        transaction = AppTransaction(self, timeouts, IDLE_TIMEOUT, mode=READ_ONLY)
        try:
            return transaction.call(query, *arguments)
        finally:
            transaction.rollback()

    def service_tables(self, journal: Journal) -> MemoryServiceTables:
        return _LedgerInMemory(journal, self)

    def cells(self, ignored: Collection[str]) -> dict[str, bytes]:
        """Return the contents of the app's tables, with keys such as `stock[sku='lamp'].held`.

        Rows without a stable primary key are counted by their contents instead.

        Args:
            ignored: columns to leave out, as `table.column`.
        """
        cells: dict[str, Any] = {}
        counted: Counter[str] = Counter()
        for oid, stored in self._all_rows():
            name, _, key = self._tables[oid]
            row = {
                column: GENERATED if self._is_generated((oid, column), value) else value
                for column, value in stored.items()
                if f"{name}.{column}" not in ignored
            }
            if key and all(row.get(column, GENERATED) != GENERATED for column in key):
                label = _label(name, {column: row.pop(column) for column in key})
                cells |= {f"{label}.{column}": value for column, value in row.items()}
                if not row:
                    counted[label] += 1
            else:
                counted[_label(name, row)] += 1
        cells |= {label: {"rows": count} for label, count in counted.items()}
        return {label: encode_plain(value) for label, value in cells.items()}

    def _is_generated(self, column: _Column, value: Any) -> bool:
        source = self._sources.get(column)
        if source is None or value is None:
            return False
        return (*source, repr(value)) not in self._saved_values

    def _all_rows(self) -> Iterator[tuple[int, dict[str, Any]]]:
        query = " UNION ALL ".join(
            f"SELECT {oid}, row_to_json(t.*)::text FROM {table.sql} t"
            for oid, table in self._tables.items()
        )
        for oid, text in self.rows(query):
            yield oid, json.loads(text, parse_int=_number, parse_float=_number)


class _LedgerInMemory(MemoryServiceTables):
    """The contract check's counterpart of `AppTables`, using a journal that is cheap to copy."""

    _transaction: AppTransaction | None = None

    def __init__(self, journal: Journal, database: ScratchDatabase) -> None:
        super().__init__(journal)
        self._database = database
        self.read = database.read

    def transaction(self, timeouts: Timeouts) -> AppTransaction:
        if self._transaction is None:
            self._transaction = AppTransaction(self._database, timeouts, IDLE_TIMEOUT)
        return self._transaction

    def commit(self, *, sync: bool = True) -> None:
        transaction = self._transaction
        self._transaction = None
        if transaction is not None:
            transaction.finish(IDLE_TIMEOUT)
            self._database.script("COMMIT")
        super().commit(sync=sync)

    def rollback(self) -> None:
        transaction = self._transaction
        self._transaction = None
        if transaction is not None:
            transaction.rollback()
        super().rollback()


@contextmanager
def dropping(server: DatabaseUrl, statement: str) -> Iterator[PostgresConnection]:
    """Yield a new connection for a DROP, because an interrupt may have broken the old ones.

    If the block fails, the error tells the user to run `statement`.
    """
    try:
        with closing(PostgresConnection(server, "test")) as connection:
            yield connection
    except psycopg.Error as error:
        raise unreachable_error(
            f"{server.text}: {describe(error)}; remove the scratch data with {statement}"
        ) from error


def drop_database(connection: PostgresConnection, name: str) -> None:
    """Drop a database although it has sessions."""
    try:
        connection.script(f"DROP DATABASE IF EXISTS {name} WITH (FORCE)")
    except psycopg.errors.InsufficientPrivilege:
        # FORCE needs the right to end an autovacuum worker, whereas a plain DROP ends it anyway.
        end_sessions(connection, name)
        connection.script(f"DROP DATABASE IF EXISTS {name}")


def end_sessions(connection: PostgresConnection, database: str) -> None:
    connection.script(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
        f"WHERE datname = '{database}' AND backend_type = 'client backend'"
    )


@contextmanager
def created_database(server: DatabaseUrl, name: str) -> Iterator[PostgresConnection]:
    """Create an empty database for a block, which gets a connection to the URL's own database."""
    with closing(PostgresConnection(server, "test", application_name=name)) as connection:
        if not connection.value(
            "SELECT rolcreatedb OR rolsuper FROM pg_roles WHERE rolname = current_user"
        ):
            raise config_error(
                f"--postgres: {server.text}: the role may not create a scratch database: give the "
                "role CREATEDB, or name another server"
            )
        # Drop the databases that killed runs have left behind.
        for (abandoned,) in connection.rows(_ABANDONED):
            with suppress(psycopg.errors.ObjectInUse):
                _roll_back_votes(server, abandoned)
                connection.script(f"DROP DATABASE IF EXISTS {abandoned}")
                for statement in _drops_of_remains(connection, abandoned):
                    connection.script(statement)
        try:
            connection.script(f"CREATE DATABASE {name} TEMPLATE template0")
            yield connection
        finally:
            _roll_back_votes(server, name)
            with dropping(server, f"DROP DATABASE IF EXISTS {name} WITH (FORCE)") as new:
                drop_database(new, name)
            # If an interrupt has broken this connection, the next run drops the copies.
            with suppress(psycopg.Error):
                for statement in _drops_of_remains(connection, name):
                    connection.script(statement)
                _drop_stand_ins(connection)


def _drop_stand_ins(connection: PostgresConnection) -> None:
    for (role,) in connection.rows(_UNUSED_STAND_INS):
        # The server keeps a role that has since received objects or privileges in a real database.
        with suppress(psycopg.errors.DependentObjectsStillExist):
            connection.script(f"DROP ROLE IF EXISTS {role}")


def _drops_of_remains(connection: PostgresConnection, name: str) -> list[str]:
    """Return the statements that drop a scratch database's copies, and then its role."""
    copies = connection.rows(f"SELECT datname::text FROM pg_database WHERE datname ~ '^{name}_'")
    roles = connection.rows(f"SELECT rolname::text FROM pg_roles WHERE rolname = '{name}'")
    return [
        *(f"DROP DATABASE IF EXISTS {copy}" for (copy,) in copies),
        *(f"DROP ROLE IF EXISTS {role}" for (role,) in roles),
    ]


def _roll_back_votes(server: DatabaseUrl, name: str) -> None:
    """Roll back what an interrupted run has prepared, since it would prevent the DROP."""
    own = "SELECT quote_literal(gid) FROM pg_prepared_xacts WHERE database = current_database()"
    with suppress(psycopg.Error), closing(PostgresConnection(server, "test", dbname=name)) as db:
        for (gid,) in db.rows(own):
            db.script(f"ROLLBACK PREPARED {gid}")


def _label(table: str, values: dict[str, Any]) -> str:
    return f"{table}[{', '.join(f'{column}={value!r}' for column, value in values.items())}]"


def _number(text: str) -> int | str:
    """Parse a number exactly and without its scale, so that 10.00 equals 10."""
    digits = f"{Decimal(text):f}"
    digits = digits.rstrip("0").removesuffix(".") if "." in digits else digits
    return int(digits) if re.fullmatch(r"-?\d{1,18}", digits) else digits
