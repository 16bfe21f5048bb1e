"""The `ScratchControl` for PostgreSQL.

Each row has the id of the transaction that has written it. One scan therefore shows whether a run
has changed a table, be it directly or through a trigger, a rule or a cascade. Only such tables are
put back. The same scan of the system catalogues shows whether a run has changed anything but rows.
"""


# ruff: noqa: S608 - the server has quoted all names and values

# ruff: noqa: S608 - the server has quoted all names
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import psycopg

from raytx.storage.postgres.connection import with_defaults
from raytx.testing.databases.app_database import DatabaseCopy
from raytx.testing.databases.postgres_scratch import PostgresScratch

_SETTINGS: Final = """SET synchronous_commit = off; SET lock_timeout = '30s'; SET jit = off;
SET statement_timeout = 0; SET extra_float_digits = 3; SET max_parallel_workers_per_gather = 0;
SET plan_cache_mode = force_generic_plan;
SELECT set_config('session_replication_role', 'replica', false)
WHERE current_setting('is_superuser') = 'on'"""
# The condition for a row that is newer than the transaction whose id takes the place of `{}`.
_IS_NEW: Final = "age(xmin) < (SELECT age({}::text::xid))"
_NEW_MARK: Final = "SELECT (txid_current() % 4294967296)::text"

# raytx creates `raytx_marks` when it needs that table, and never leaves a row in it.
_RELATIONS: Final = """
SELECT c.oid, format('%I.%I', nspname, relname) AS name, relkind, relispopulated
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE nspname !~ '^(pg_|information_schema$)' AND relname <> 'raytx_marks'
    AND relkind IN ('r', 'p', 'S', 'm') AND (pg_has_role(relowner, 'USAGE') OR NOT EXISTS (
        SELECT FROM pg_depend
        WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e'))"""
_COLUMNS: Final = f"""
SELECT name, string_agg(quote_ident(attname), ', ' ORDER BY attnum)
FROM ({_RELATIONS}) t JOIN pg_attribute ON attrelid = t.oid
WHERE relkind = 'r' AND attnum > 0 AND NOT attisdropped AND attgenerated = '' GROUP BY 1 ORDER BY 1
"""
_CONTENTS: Final = f"""SELECT name FROM ({_RELATIONS}) t WHERE relkind = 'm' AND relispopulated
UNION ALL SELECT 'pg_largeobject' WHERE has_table_privilege('pg_largeobject', 'SELECT')"""
_SEQUENCES: Final = f"""SELECT name, quote_literal(name), seqcache > 1
FROM ({_RELATIONS}) t JOIN pg_sequence ON seqrelid = t.oid"""
_HIDDEN: Final = f"""SELECT name FROM ({_RELATIONS}) t
WHERE relkind = 'r' AND row_security_active(t.oid)"""
# Lists all that would change or reject the copied rows: the tables that it concerns, and the
# statements that turn it off and on again. A superuser's session acts as a replica, in which
# foreign keys and ordinary triggers are off already.
_OBSTACLES: Final = f"""
WITH RECURSIVE t AS ({_RELATIONS}),
is_replica AS (SELECT current_setting('session_replication_role') = 'replica' AS yes),
family (ancestor, name) AS (
    SELECT oid, name FROM t
    UNION SELECT inhparent, name FROM family JOIN pg_inherits ON inhrelid = ancestor),
hooks (relation, hook, mode) AS (
    SELECT tgrelid, 'TRIGGER ' || quote_ident(tgname), tgenabled FROM pg_trigger
    WHERE NOT tgisinternal
    UNION ALL SELECT ev_class, 'RULE ' || quote_ident(rulename), ev_enabled FROM pg_rewrite),
constraints AS (
    SELECT oid, conname, confrelid, contypid,
        CASE WHEN NOT convalidated THEN conrelid END AS unchecked,
        CASE contypid WHEN 0 THEN 'TABLE ' || conrelid::regclass
            ELSE 'DOMAIN ' || contypid::regtype END AS subject
    FROM pg_constraint, is_replica WHERE oid >= 16384 AND coninhcount = 0 AND conparentid = 0
        AND (contype = 'c' AND NOT convalidated OR contype = 'f' AND NOT yes))
SELECT ARRAY[name], format('ALTER TABLE %s DISABLE %s', name, hook),
    format('ALTER TABLE %s ENABLE %s %s', name,
        CASE mode WHEN 'A' THEN 'ALWAYS' WHEN 'R' THEN 'REPLICA' END, hook)
FROM t JOIN hooks ON relation = t.oid, is_replica
WHERE relkind = 'r' AND mode::text IN ('A', CASE WHEN yes THEN 'R' ELSE 'O' END)
UNION ALL
SELECT ARRAY[name], format('ALTER TABLE %s NO FORCE ROW LEVEL SECURITY', name),
    format('ALTER TABLE %s FORCE ROW LEVEL SECURITY', name)
FROM ({_HIDDEN}) hidden
UNION ALL
SELECT ARRAY[name], format('GRANT %s ON %s TO CURRENT_USER', privilege, name),
    format('REVOKE %s ON %s FROM CURRENT_USER', privilege, name)
FROM t, unnest(ARRAY['INSERT', 'DELETE']) privilege
WHERE relkind = 'r' AND NOT has_table_privilege(t.oid, privilege)
UNION ALL (
    SELECT ARRAY(SELECT name FROM family WHERE ancestor IN (unchecked, confrelid) OR contypid > 0),
        format('ALTER %s DROP CONSTRAINT %I', subject, conname),
        format('ALTER %s ADD CONSTRAINT %I %s', subject, conname, pg_get_constraintdef(oid))
    FROM constraints ORDER BY oid)"""
# The transaction id of each row that defines one of the app's objects.
DEFINITIONS: Final = """(
WITH own AS (
    SELECT xmin, oid FROM pg_class WHERE oid >= 16384 AND relpersistence <> 't'
        AND relname !~ '^raytx_' AND relnamespace <> 'pg_toast'::regnamespace),
schemas AS (SELECT xmin, oid FROM pg_namespace WHERE nspname !~ '^pg_')
SELECT xmin FROM own
UNION ALL SELECT xmin FROM schemas
UNION ALL SELECT xmin FROM pg_attribute
    WHERE attrelid >= 16384 AND attrelid IN (SELECT oid FROM own)
UNION ALL SELECT xmin FROM pg_attrdef WHERE adrelid IN (SELECT oid FROM own)
UNION ALL SELECT xmin FROM pg_constraint
    WHERE oid >= 16384 AND (conrelid = 0 OR conrelid IN (SELECT oid FROM own))
UNION ALL SELECT xmin FROM pg_trigger WHERE tgrelid IN (SELECT oid FROM own)
UNION ALL SELECT xmin FROM pg_rewrite WHERE oid >= 16384 AND ev_class IN (SELECT oid FROM own)
UNION ALL SELECT xmin FROM pg_inherits WHERE inhrelid IN (SELECT oid FROM own)
UNION ALL SELECT xmin FROM pg_sequence WHERE seqrelid IN (SELECT oid FROM own)
UNION ALL SELECT xmin FROM pg_proc
    WHERE oid >= 16384 AND proname !~ '^raytx_' AND pronamespace IN (SELECT oid FROM schemas)
UNION ALL SELECT xmin FROM pg_type WHERE oid >= 16384 AND typrelid = 0 AND typelem = 0
UNION ALL SELECT xmin FROM pg_description WHERE objoid >= 16384 AND objoid IN (SELECT oid FROM own)
UNION ALL SELECT xmin FROM pg_enum
UNION ALL SELECT xmin FROM pg_policy
UNION ALL SELECT xmin FROM pg_default_acl
UNION ALL SELECT xmin FROM pg_extension
UNION ALL SELECT xmin FROM pg_event_trigger
UNION ALL SELECT xmin FROM pg_publication
UNION ALL SELECT xmin FROM pg_largeobject_metadata
UNION ALL SELECT xmin FROM pg_db_role_setting
    WHERE setdatabase = (SELECT oid FROM pg_database WHERE datname = current_database())
) definitions"""


class _RowCount(NamedTuple):
    """How many rows are older than the latest `save` or `restore`, and how many are newer."""

    old: int
    new: int


@dataclass(frozen=True, eq=False)
class _SavedTable:
    count: int
    insertion: str


@dataclass(eq=False)
class _Layout:
    """All of a database but its tables' rows. Without a `copy`, the schema file produces it."""

    copy: DatabaseCopy | None = None
    # The rows that the copy has.
    tables: Mapping[str, _SavedTable] = field(default_factory=dict)


class _SavedDatabase(NamedTuple):
    layout: _Layout
    tables: Mapping[str, _SavedTable]
    positions: list[str]


class PostgresControl:
    """`disconnect` closes the simulator's other connections, and `set_up` adds raytx's table."""

    sqlalchemy_url = "postgresql+psycopg://"
    knows_releases_at_once = True

    def __init__(
        self, scratch: PostgresScratch, disconnect: Callable[[], None], set_up: Callable[[], None]
    ) -> None:
        self._scratch = scratch
        self._options = scratch.admin_options
        self._disconnect = disconnect
        self._set_up = set_up
        self._db = self._connect(_SETTINGS)
        self._reader: psycopg.Connection[Any] | None = None
        self._layout = _Layout()
        # The rows that the tables had when the transaction `_mark` began.
        self._tables: Mapping[str, _SavedTable] = {}
        self._set_mark()
        self._read_layout()

    def blocked(self, sessions: Collection[int]) -> set[int]:
        query = "SELECT pid FROM unnest(%s::int[]) pid WHERE pg_blocking_pids(pid) <> '{}'"
        return {pid for (pid,) in self._db.execute(query, [list(sessions)])}

    def cancel(self, session: int) -> None:
        self._db.execute("SELECT pg_cancel_backend(%s)", [session])

    def run(self, statements: Sequence[str]) -> None:
        for statement in statements:
            self._db.execute(statement.encode(), prepare=False)

    def save(self) -> _SavedDatabase:
        is_new = self._has_other_layout()
        if is_new:
            self._layout = _Layout()
            self._tables = {}
        # raytx's own table does not count as a change, and appears before the first save.
        if not self._tables:
            self._read_layout()
        with self._all_rows_visible():
            counts = self._counts(self._catalogue.columns)
            self._tables = {name: self._saved(name, count) for name, count in counts.items()}
        saved = _SavedDatabase(self._layout, self._tables, self._positions())
        if is_new:
            self._copy_layout()
        self._set_mark()
        return saved

    def restore(self, saved: _SavedDatabase) -> None:
        is_replaced = saved.layout is not self._layout or self._has_other_layout()
        if is_replaced:
            self._return_to(saved.layout)
        with self._all_rows_visible():
            counts = self._counts(self._catalogue.columns)
        writes = {
            name: statement
            for name, table in saved.tables.items()
            if (statement := self._refilling(name, table, counts[name]))
        }
        self.run(["; ".join([*self._catalogue.around(writes, writes.values()), *saved.positions])])
        self._tables = saved.tables
        if is_replaced and self._layout.copy is None:
            self._copy_layout()
        self._set_mark()

    def skip_numbers(self) -> None:
        self.run([f"SELECT nextval({one.literal})" for one in self._catalogue.sequences])

    def reader(self) -> psycopg.Connection[Any]:
        if self._reader is None or self._reader.closed:
            self._reader = self._connect("SET default_transaction_read_only = on")
        return self._reader

    def django_address(self) -> dict[str, Any]:
        names = {"NAME": "dbname", "USER": "user", "PASSWORD": "password"}
        names |= {"HOST": "host", "PORT": "port"}
        return {key: self._options.get(name, "") for key, name in names.items()}

    def close(self) -> None:
        self._db.close()
        if self._reader is not None:
            self._reader.close()

    def _connect(self, settings: str) -> psycopg.Connection[Any]:
        db = psycopg.connect(**with_defaults("test", self._options))
        db.autocommit = True
        db.execute(settings.encode())
        return db

    def _rows(self, query: str) -> list[Any]:
        return self._db.execute(query.encode(), prepare=False).fetchall()

    def _set_mark(self) -> None:
        ((self._mark,),) = self._rows(_NEW_MARK)

    def _counts(self, sources: Collection[str]) -> dict[str, _RowCount]:
        if not sources:
            return {}
        select = f"count(*), count(*) FILTER (WHERE {_IS_NEW.format('$1')})"
        query = " UNION ALL ".join(
            f"SELECT {number}, {select} FROM {'' if source == DEFINITIONS else 'ONLY '}{source}"
            for number, source in enumerate(sources)
        )
        rows = sorted(psycopg.RawCursor(self._db).execute(query, [self._mark], prepare=True))
        counts = (_RowCount(total - new, new) for _, total, new in rows)
        return dict(zip(sources, counts, strict=True))

    def _read_layout(self) -> None:
        self._catalogue = PostgresCatalogue(self._rows)
        counts = self._counts([DEFINITIONS]) | self._counts(self._catalogue.contents)
        self._sizes = {source: sum(count) for source, count in counts.items()}

    def _has_other_layout(self) -> bool:
        # Only unchanged definitions ensure that the views can still be read.
        return any(
            count != (self._sizes[source], 0)
            for sources in ([DEFINITIONS], self._catalogue.contents)
            for source, count in self._counts(sources).items()
        )

    def _copy_layout(self) -> None:
        with self._disconnected():
            self._layout.copy = self._scratch.database.copy()
        self._layout.tables = self._tables

    def _return_to(self, layout: _Layout) -> None:
        with self._disconnected():
            self._scratch.database.replace(layout.copy)
        self._set_up()
        self._layout = layout
        self._tables = layout.tables
        self._set_mark()
        self._read_layout()

    @contextmanager
    def _disconnected(self) -> Iterator[None]:
        self._disconnect()
        self._scratch.close()
        self.close()
        yield
        self._db = self._connect(_SETTINGS)

    @contextmanager
    def _all_rows_visible(self) -> Iterator[None]:
        if not (hidden := self._catalogue.hidden):
            yield
            return
        with self._db.transaction(force_rollback=True):
            self.run([f"ALTER TABLE {table} NO FORCE ROW LEVEL SECURITY" for table in hidden])
            yield

    def _saved(self, name: str, count: _RowCount) -> _SavedTable:
        known = self._tables.get(name)
        if known is not None and count == (known.count, 0):
            return known
        query = f"SELECT quote_literal(array_agg((t.*)::{name})::text) FROM ONLY {name} t"
        ((rows,),) = self._rows(query)
        columns = self._catalogue.columns[name]
        values = f"SELECT {columns} FROM unnest({rows}::{name}[])"
        insertion = f"INSERT INTO {name} ({columns}) OVERRIDING SYSTEM VALUE {values}"
        return _SavedTable(sum(count), insertion if rows else "")

    def _refilling(self, name: str, saved: _SavedTable, count: _RowCount) -> str:
        """Return the statements that give a table its saved rows, or "" if it has them."""
        if self._tables.get(name) is not saved or count.old != saved.count:
            return f"DELETE FROM ONLY {name}; {saved.insertion}"
        return f"DELETE FROM ONLY {name} WHERE {_IS_NEW.format(self._mark)}" if count.new else ""

    def _positions(self) -> list[str]:
        statements = []
        for name, literal, is_cached in self._catalogue.sequences:
            ((value, is_called),) = self._rows(f"SELECT last_value, is_called FROM {name}")
            if is_cached:
                # Unlike `setval`, this makes the sessions forget the numbers that they have taken.
                statements.append(f"ALTER SEQUENCE {name} RESTART")
            statements.append(f"SELECT setval({literal}, {value}, {is_called})")
        return statements


class Obstacle(NamedTuple):
    tables: list[str]
    off: str
    on: str


class CounterSequence(NamedTuple):
    """`literal` is the name as a text constant. Sessions take numbers ahead if it `is_cached`."""

    name: str
    literal: str
    is_cached: bool


class PostgresCatalogue:
    """All names are quoted and qualified.

    Attributes:
        columns: the columns that can be written, by table.
        contents: the relations that cannot be refilled: materialized views and large objects.
        hidden: the tables in which a policy hides rows from this connection.
    """

    def __init__(self, rows: Callable[[str], list[Any]]) -> None:
        self.columns: dict[str, str] = dict(rows(_COLUMNS))
        self.contents: list[str] = [name for (name,) in rows(_CONTENTS)]
        self.hidden: list[str] = [name for (name,) in rows(_HIDDEN)]
        self.sequences = [CounterSequence(*row) for row in rows(_SEQUENCES)]
        self._obstacles = [Obstacle(*row) for row in rows(_OBSTACLES)]

    def around(self, tables: Collection[str], statements: Iterable[str]) -> list[str]:
        """Surround writes to these tables with the statements that keep the rows as they are."""
        obstacles = [one for one in self._obstacles if any(name in tables for name in one.tables)]
        return [
            *(one.off for one in obstacles),
            *statements,
            # A table with deferred checks cannot be altered.
            "SET CONSTRAINTS ALL IMMEDIATE",
            *(one.on for one in obstacles),
        ]
