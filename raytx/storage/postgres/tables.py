"""Writes a store in PostgreSQL on behalf of the store's only owner.

A store's write transactions are numbered, and each one must claim the next number.

The claims are the rows of the table `turns`. A number can be claimed only once, and only by the
owner of the previous number. Failures are handled as follows:

- A successor claims the next number when it opens the store, so its predecessor's next write fails.
- After a broken connection, the same write is sent again. If the first attempt was committed, this
  owner has already claimed the number, so nothing is written twice.
- The owner waits for a server that is unavailable or full, as if the call were slow.
- It also waits while the server rejects a statement, for example for lack of a privilege, because
  a successor would fare no better. A rejected purge, erasure or state migration fails on its own.
- If the database has lost synced commits, the owner reports how many and exits (`histories.py`).
- If it has lost only unsynced commits, the owner exits without a report. A crash of one backend
  causes such a loss without changing the server's `ORIGIN`, so every new connection must find the
  owner's last claim before it is used.
"""

# ruff: noqa: S608 - statements are made of constants and the names of tables

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import count
from typing import Any, ClassVar, Final, NamedTuple, NoReturn

import msgspec
import psycopg

from raytx.errors import DefiniteError, ErrorCode
from raytx.histogram import BOUNDS_OF_COMMITS_MS, Histogram
from raytx.storage.migrations.postgres_steps import SCHEMA_VERSION
from raytx.storage.postgres.connection import (
    Array,
    PostgresConnection,
    PostgresSql,
    array,
    damaged,
    describe,
    is_rejection,
    may_pass,
)
from raytx.storage.postgres.days import create_day
from raytx.storage.postgres.histories import enter_history, replaced_tables, report_loss
from raytx.storage.postgres.lease import confirm_record
from raytx.storage.postgres.migrations import migrate
from raytx.storage.postgres.schema import (
    NOT_OWNER,
    ORIGIN,
    PRESENT,
    find_store,
    meta_in,
    read_catalog,
    table_names,
    write_meta,
)
from raytx.storage.postgres.spans import layout_in, layout_queries
from raytx.storage.postgres.url import DatabaseUrl
from raytx.storage.tables import (
    LOG_KIND,
    NO_ANSWER,
    Columns,
    LogChanges,
    Rows,
    ServiceChanges,
    Sql,
    SqlQuery,
    StoreError,
    StoreRejectedError,
    StoreUnavailableError,
    SupersededError,
    Tables,
    Write,
    type_of,
    writes_of,
)
from raytx.telemetry.event_log import log_event
from raytx.wire.runs import of_start

# ruff: noqa: S608 - statements are made of constants and the names of tables


# The first retry is immediate, and later delays double up to the maximum.
RETRY_S_MIN = 0.02
RETRY_S_MAX = 1.0
# A call that takes longer than this is reported as waiting for the server.
SLOW_S = 2.0
SIZE_EVERY_S = 30.0
# Force index scans, because an owner always finds rows by key. Query plans are cached, so a plan
# made while a day's tables were empty would otherwise scan those tables for the rest of the day.
_BY_INDEX: Final = """
SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; SET enable_bitmapscan = off;
SET enable_hashjoin = off; SET enable_mergejoin = off; SET max_parallel_workers_per_gather = 0"""
# The default method takes a server longer than all its other work for an input of 50 KB.
_WITH_LZ4: Final = """SELECT set_config(name, 'lz4', false) FROM pg_show_all_settings()
WHERE name = 'default_toast_compression' AND 'lz4' = ANY(enumvals)"""
_CLAIM_TYPES: Final = ["bigint"] * 5
_LAST_WRITE: Final = (
    f"SELECT number, owner, decisions, {PRESENT} FROM turns "
    "WHERE store = ? ORDER BY number DESC LIMIT 1"
)
_COUNT_OPENING: Final = (
    "UPDATE catalog SET epoch = epoch + 1, run = ?, "
    "opens = CASE WHEN run = ? THEN opens + 1 ELSE 1 END WHERE store = ? RETURNING epoch, opens - 1"
)
_CLAIM_WRITE: Final = "INSERT INTO turns VALUES (?, ?, ?, ?) ON CONFLICT DO NOTHING"
_HAS_WRITE: Final = "SELECT true FROM turns WHERE store = ? AND number = ? AND owner = ?"
_SIZE: Final = (
    "SELECT COALESCE(sum(pg_total_relation_size(COALESCE(relid, to_regclass(name)))), 0)::bigint "
    "FROM string_to_table(?, ' ') name LEFT JOIN pg_partition_tree(to_regclass(name)) ON true"
)

# Nearly every write transaction updates the same few rows of these tables.
_REWRITTEN: Final = ("meta", "shards")
# The rows of these tables are short-lived.
_TRANSIENT: Final = ("sleepers", "raytx_votes", "locks")


class PostgresTables(Tables, PostgresSql):
    """A store, open for its owner.

    Opening raises E_STORE_REFUSED if the store is missing, is damaged or belongs to another run. It
    raises `StoreUnavailableError` for a failure that can be retried.
    """

    is_remote = True
    # The statement for each list of changes.
    _STATEMENTS: ClassVar[Mapping[str, Statement]]

    def __init__(self, url: DatabaseUrl, kind: str, run: str) -> None:
        self.name = f"{url.text} ({kind})"
        self._url = url
        self._kind = kind
        self.sql: Sql = self
        self.commit_ms = Histogram(BOUNDS_OF_COMMITS_MS)
        self._connection: PostgresConnection | None = None
        self._owner = secrets.randbits(63)
        # The last confirmed claim, the last synced one, and the number of decisions so far.
        self._last_write = 0
        self._synced_write = 0
        self._decisions = 0
        # The number of rows written since the newest day began, and the value of that number when
        # the queries were last planned.
        self._written = 0
        self._planned = 0
        self._changes: LogChanges | ServiceChanges | None = None
        # When the current call began, and the reason for its last failure.
        self._call_s = 0.0
        self._problem = ""
        # Once this error is set, every call raises it again, because a handler may have caught and
        # ignored the error the first time.
        self._ended: Exception | None = None
        self._size_bytes = 0
        self._size_due_s = 0.0
        try:
            self._take_over(self._connect(), run)
            self._check()
        except psycopg.Error as error:
            self.close()
            if may_pass(error):
                raise StoreUnavailableError(f"{url.text}: {describe(error)}") from error
            raise DefiniteError(
                ErrorCode.STORE_REFUSED, f"{self.name}: {describe(error)}"
            ) from error
        except BaseException:
            self.close()
            raise

    def rows(self, query: str, values: Sequence[Any] = ()) -> list[Columns]:
        return self._call(lambda connection: connection.rows(query, values))

    def together(self, *queries: SqlQuery) -> list[Rows]:
        return self._call(lambda connection: connection.together(*queries))

    def begin(self) -> None:
        # No database transaction is open while the Python code runs. If the claim succeeds at
        # commit, it proves that the reads were current.
        self._changes = None

    def write(self, changes: LogChanges | ServiceChanges) -> None:
        self._changes = changes

    def commit(self, *, sync: bool = True) -> None:
        changes = self._changes
        began_s = time.perf_counter()
        self._changes = None
        assert changes is not None
        meta = [(name, msgspec.msgpack.encode(value)) for name, value in changes.meta]
        arguments = self._function.arguments(msgspec.structs.replace(changes, meta=meta))
        decisions = self._decisions + self._decisions_in(changes)
        new_days = sorted(day for day in self._days_of(changes) if not self._layout.covers(day))
        if new_days:
            self._written = 0
            self._planned = 0
        if sync := sync or bool(new_days):
            self._send_write(new_days, decisions, arguments)
        else:
            self.rows(self._function.unsynced_call, [*self._claim(decisions), *arguments])
        self._decisions = decisions
        self._count_write(is_synced=sync)
        self._meta.update(changes.meta)
        self.commit_ms.observe((time.perf_counter() - began_s) * 1_000)
        self._plan_again(changes)

    def sync(self) -> None:
        if self.is_synced:
            self.confirm()
            return
        # A synchronous commit also flushes all earlier commits, and waits for the standby.
        self.rows(self._function.call, [*self._claim(self._decisions), *self._function.no_changes])
        self._count_write()

    @property
    def is_synced(self) -> bool:
        return self._synced_write == self._last_write

    def rollback(self) -> None:
        self._changes = None

    def confirm(self) -> None:
        own = [(self._last_write, self._owner, self._decisions, self._history)]
        if self.rows(_LAST_WRITE, [self._store.number]) != own:
            self._call(self._give_up)
        if time.monotonic() >= self._size_due_s:
            self._size_due_s = time.monotonic() + SIZE_EVERY_S
            self._size_bytes = self.value(
                _SIZE, [" ".join([*self._store.by_day, f"{self.prefix}state"])]
            )

    def meta(self, name: str, default: Any = None) -> Any:
        return self._meta.get(name, default)

    def damaged(self, reason: str) -> DefiniteError:
        return damaged(self.name, reason)

    def close(self) -> None:
        self._ended = self._ended or StoreError(f"{self.name} is closed")
        self._disconnect()

    @property
    def size_bytes(self) -> int:
        return self._size_bytes

    @property
    def waiting_for(self) -> str:
        began_s = self._call_s
        waited_s = time.monotonic() - began_s if began_s else 0.0
        if waited_s < SLOW_S:
            return ""
        return f"the database, for {waited_s:.0f} s: {self._problem or NO_ANSWER}"

    def rewrite(
        self, statements: Mapping[str, Sequence[Columns]], meta: Mapping[str, int | bytes]
    ) -> None:
        """See `ErasableTables`."""

        def run(connection: PostgresConnection) -> None:
            for statement, rows in statements.items():
                for row in rows:
                    connection.rows(statement, row)
            for name, value in meta.items():
                write_meta(connection, self._store, name, value)

        self._maintain(run)

    def compact(self, number: int) -> str:  # noqa: ARG002 - see `ErasableTables`
        """Do nothing, because the server's administrator controls its files."""
        return ""

    def _check(self) -> None:
        """Refuse a store whose content is damaged."""

    def _days_of(self, changes: Any) -> set[int]:
        raise NotImplementedError

    def _decisions_in(self, changes: Any) -> int:  # noqa: ARG002 - for the log
        return 0

    def _send_write(self, days: Sequence[int], decisions: int, arguments: Sequence[Any]) -> None:
        """Create the partitions for the given days, and commit the next write transaction."""
        for day in days:
            self._run_write(partial(create_day, store=self._store, day=day))
        self._send_call([*self._claim(decisions), *arguments])

    def _send_call(self, values: Sequence[Any]) -> None:
        self.rows(self._function.call, values)

    def _take_over(self, connection: PostgresConnection, run: str) -> None:
        """Claim the store's next number, regardless of who owns the last one."""
        catalog = read_catalog(connection, self._url)
        if any(store.version < SCHEMA_VERSION for store in catalog.values()):
            migrate(connection, self._url, run)
            catalog = read_catalog(connection, self._url)
        self._store = store = find_store(catalog, self._url, self._kind)
        self.uuid = store.uuid
        self.prefix = store.prefix
        self._function = WriteFunction(store.prefix, self._STATEMENTS)
        self._history = enter_history(connection)
        self._origin = connection.value(f"SELECT {ORIGIN}")
        if replaced := replaced_tables(connection, store, table_names(connection)):
            raise self.damaged(
                f"tables were dropped or restored individually: {', '.join(replaced)}"
            )
        with connection.driver.transaction():
            last_write = SqlQuery(_LAST_WRITE, [store.number])
            ((self.epoch, self.restarts),), ((current,),), last = connection.together(
                SqlQuery(_COUNT_OPENING, [run, run, store.number]),
                SqlQuery("SELECT run FROM deployment"),
                last_write,
            )
            if (of_start(current) if self._kind == LOG_KIND else current) not in ("", run):
                raise DefiniteError(
                    ErrorCode.STORE_REFUSED,
                    f"{self.name}: the deployment has been restarted since this actor started",
                )
            # If a predecessor had a write in progress, that write keeps its number and is visible
            # from here on.
            write_number, owner, decisions, _ = last[0] if last else (0, None, 0, None)
            while owner != self._owner:
                claim = [store.number, write_number + 1, self._owner, decisions]
                _, last = connection.together(SqlQuery(_CLAIM_WRITE, claim), last_write)
                write_number, owner, decisions, _ = last[0]
            self._last_write = write_number
            self._decisions = decisions
            connection.script(self._function.definition)
        if self._kind == LOG_KIND:
            confirm_record(connection, run)
        self._synced_write = self._last_write
        self._read_meta(connection)

    def _read_meta(self, connection: PostgresConnection) -> None:
        meta, *layout = connection.together(
            SqlQuery(self._store.meta_query), *layout_queries(self._store)
        )
        self._meta = meta_in(meta)
        self._layout = layout_in(*layout)

    def _plan_again(self, changes: LogChanges | ServiceChanges) -> None:
        """Drop the cached query plans if the tables may have doubled in size.

        Plans that were made for tiny tables scan the whole table.
        """
        self._written += sum(map(len, msgspec.structs.astuple(changes)))
        if self._written > 2 * self._planned:
            self._planned = self._written
            self.rows("DISCARD PLANS")

    def _count_write(self, *, is_synced: bool = True) -> None:
        self._last_write += 1
        if is_synced:
            self._synced_write = self._last_write

    def _claim(self, decisions: int) -> list[int]:
        """The arguments of the SQL function `claim` for the next write transaction."""
        return [self._store.number, self._last_write + 1, self._owner, decisions, self._history]

    def _maintain(self, work: Callable[[PostgresConnection], object]) -> None:
        """Like `_run_write`, for work that can be put off; may raise `StoreRejectedError`."""

        def attempt(connection: PostgresConnection) -> None:
            try:
                work(connection)
            except psycopg.Error as error:
                if is_rejection(error):
                    raise StoreRejectedError(_describe_rejection(error)) from error
                raise

        self._run_write(attempt)

    def _expire(self, work: Callable[[PostgresConnection], object]) -> None:
        """Delete expired rows, or keep them for now if the server rejects that."""
        try:
            self._maintain(work)
        except StoreRejectedError as error:
            log_event("purge_failed", level="WARNING", message=f"{self.name}: {error}")

    def _run_write(self, work: Callable[[PostgresConnection], object]) -> None:
        """Run statements that `WriteFunction` does not have, in a separate write transaction."""

        def transact(connection: PostgresConnection) -> None:
            with connection.driver.transaction():
                if connection.value("SELECT claim(?, ?, ?, ?, ?)", self._claim(self._decisions)):
                    work(connection)

        self._call(transact)
        self._count_write()
        self._call(self._read_meta)

    def _call[T](self, work: Callable[[PostgresConnection], T]) -> T:
        """Retry a call, each time on a new connection, until the server answers it."""
        self._call_s = time.monotonic()
        pause_s = 0.0
        try:
            while self._ended is None:
                try:
                    return self._attempt(work)
                except psycopg.Error as error:
                    self._note(error)
                time.sleep(pause_s)
                pause_s = min(max(2 * pause_s, RETRY_S_MIN), RETRY_S_MAX)
            raise self._ended
        finally:
            self._call_s = 0.0
            self._problem = ""

    def _attempt[T](self, work: Callable[[PostgresConnection], T]) -> T:
        try:
            connection = self._connection
            if connection is None:
                connection = self._connect()
                if connection.value(f"SELECT {ORIGIN}") != self._origin:
                    self._give_up(connection)
                if not self._finds_last_write(connection):
                    self._give_up(connection)
            try:
                result = work(connection)
            except psycopg.Error as error:
                if error.sqlstate == NOT_OWNER:
                    self._give_up(connection)
                raise
            if self._warnings:
                # If a commit's wait for the standby is cancelled, PostgreSQL reports success with
                # only a warning.
                raise psycopg.OperationalError(self._warnings[0])  # noqa: TRY301 - retried like a lost answer
        except BaseException:
            # Also disconnect if a query's time limit interrupts the driver.
            self._disconnect()
            raise
        return result

    def _finds_last_write(self, connection: PostgresConnection) -> bool:
        return bool(
            connection.value(_HAS_WRITE, [self._store.number, self._last_write, self._owner])
        )

    def _note(self, error: psycopg.Error) -> None:
        problem = _describe_rejection(error) if is_rejection(error) else describe(error)
        if not (may_pass(error) or is_rejection(error)):
            self._ended = StoreError(f"{self.name}: {problem}")
        elif not self._problem:
            log_event("store_unavailable", level="ERROR", message=f"{self.name}: {problem}")
        self._problem = problem

    def _give_up(self, connection: PostgresConnection) -> NoReturn:
        """Stop this owner, because the store's latest claim is no longer this owner's."""
        last = connection.value(_LAST_WRITE, [self._store.number]) or 0
        present = connection.rows(f"SELECT {PRESENT}, {ORIGIN}")
        if last >= self._synced_write and present == [(self._history, self._origin)]:
            reason = f"a successor has taken it over from epoch {self.epoch}"
            if last < self._last_write:
                reason = "the database has crashed, so a successor must redo the unsynced commits"
        else:
            enter_history(connection, self._history)
            with connection.driver.transaction():
                self._report_loss(connection)
            reason = (
                "the database was restarted or replaced, so a successor must read the database "
                "again"
            )
        self._ended = SupersededError(f"{self.name}: {reason}")
        raise self._ended

    def _report_loss(self, connection: PostgresConnection) -> None:
        """Tell a later history what it lacks of this owner's commits."""
        writes = self._synced_write, self._last_write
        report_loss(connection, self._store, self._history, writes, self._decisions)

    def _connect(self) -> PostgresConnection:
        self._connection = connection = PostgresConnection(
            self._url, self._kind, target_session_attrs="read-write"
        )
        self._warnings: list[str] = []
        connection.driver.add_notice_handler(self._warned)
        connection.script(f"{_BY_INDEX}; {_WITH_LZ4}")
        return connection

    def _warned(self, notice: psycopg.errors.Diagnostic) -> None:
        if notice.source_function == "SyncRepWaitForLSN":
            self._warnings.append(notice.message_primary or "")

    def _disconnect(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            connection.close()


def _describe_rejection(error: psycopg.Error) -> str:
    return (
        f"PostgreSQL rejects a statement ({describe(error)}): correct the privileges, triggers, "
        "constraints or publications of raytx's tables"
    )


class Statement(NamedTuple):
    """Writes one list of changes; `{p}` stands for the store's prefix, `{rows}` for the list."""

    columns: list[str]
    text: str


def statements_of(changes: type[LogChanges | ServiceChanges]) -> Mapping[str, Statement]:
    writes = writes_of(changes).items()
    return {name: Statement(write.columns.split(", "), _text_of(write)) for name, write in writes}


def _text_of(write: Write) -> str:
    table = f"{{p}}{write.table}"
    insert = f"INSERT INTO {table} ({write.columns}) SELECT * FROM {{rows}}"
    changes = assignments(write, "c")
    same = row_condition(write)
    text_by_verb = {
        "insert": insert,
        "add": f"{insert} ON CONFLICT DO NOTHING",
        "upsert": upsert_text(write),
        "update": f"UPDATE {table} t SET {changes} FROM {{rows}} WHERE {same}",
        "delete": f"DELETE FROM {table} t USING {{rows}} WHERE {same}",
    }
    return text_by_verb[write.verb]


class WriteFunction:
    """The SQL function that performs one write transaction: a claim, then each list of changes.

    Each column of a list is passed as one array, so any number of rows takes one round trip. The
    arrays are the fields of one record, because a function can have only 100 arguments. The
    function belongs to the program, not to the schema, so every owner recreates it by running
    `definition`. The statement `call` takes the arguments of `claim`, followed by `arguments` or
    `no_changes`. `unsynced_call` takes the same, and does not wait for the disk or a standby.
    """

    def __init__(self, prefix: str, statements: Mapping[str, Statement]) -> None:
        self._types = {
            name: [type_of(column) for column in statement.columns]
            for name, statement in statements.items()
        }
        fields = [f"?::{sql_type}[]" for some in self._types.values() for sql_type in some]
        numbers = count(1)
        body = []
        for columns, text in statements.values():
            arrays = [f"changes.f{next(numbers)}" for _ in columns]
            rows = f"unnest({', '.join(arrays)}) c({', '.join(columns)})"
            body.append(
                f"IF {arrays[0]} IS NOT NULL THEN {text.format(p=prefix, rows=rows)}; END IF;\n"
            )
        # Without sorts, `row_condition` can only use the primary key.
        self.definition = (
            f"CREATE OR REPLACE FUNCTION {prefix}turn({', '.join(_CLAIM_TYPES)}, changes record) "
            "RETURNS void LANGUAGE plpgsql SET enable_sort = off AS $$ BEGIN\n"
            f"IF NOT claim($1, $2, $3, $4, $5) THEN RETURN; END IF;\n{''.join(body)}END $$"
        )
        claim = ", ".join(f"?::{sql_type}" for sql_type in _CLAIM_TYPES)
        self.call = f"SELECT {prefix}turn({claim}, ROW({', '.join(fields)}))"
        self.unsynced_call = f"{self.call}, set_config('synchronous_commit', 'off', true)"
        self.no_changes = [None] * len(fields)

    def arguments(self, changes: object) -> list[Array | None]:
        found: list[Array | None] = []
        for name, types in self._types.items():
            rows = getattr(changes, name)
            found += (
                map(array, types, zip(*rows, strict=True), strict=True)
                if rows
                else [None] * len(types)
            )
        return found


def row_condition(write: Write) -> str:
    """Return the condition that joins a stored row `t` to its change `c`.

    If statistics say that a table is almost empty, the planner takes every way of reading it for
    equally cheap, however many dead rows it has. An ordered range leads it to the primary key.
    """
    key = write.key.split(", ")
    if write.table not in _TRANSIENT:
        return " AND ".join(f"t.{column} = c.{column}" for column in key)
    first, *others = key
    conditions = [f"s.{first} BETWEEN c.{first} AND c.{first}"]
    conditions += [f"s.{column} = c.{column}" for column in others]
    return (
        f"t.ctid = (SELECT ctid FROM {{p}}{write.table} s WHERE {' AND '.join(conditions)} "
        f"ORDER BY s.{first} LIMIT 1)"
    )


def upsert_text(write: Write) -> str:
    """Return the PL/pgSQL of an upsert; see `Statement`.

    A lookup by key visits every version of its row. For the rows that are rewritten all the time,
    the session therefore remembers the latest version's location in a setting. If that location is
    unknown or outdated, the row is found by its key.
    """
    table = f"{{p}}{write.table}"
    insert = f"INSERT INTO {table} ({write.columns})"
    on_conflict = f"ON CONFLICT ({write.key}) DO UPDATE SET {assignments(write, 'excluded')}"
    if write.table not in _REWRITTEN:
        return f"{insert} SELECT * FROM {{rows}} {on_conflict}"
    values = ", ".join(f"change.{column}" for column in write.columns.split(", "))
    # Unlike `=`, `IS NOT DISTINCT FROM` cannot use the index.
    return f"""DECLARE change record; setting text; location tid; BEGIN
FOR change IN SELECT * FROM {{rows}} LOOP
    setting := 'raytx.row_' || md5('{table} ' || change.{write.key});
    location := nullif(current_setting(setting, true), '')::tid;
    UPDATE {table} t SET {assignments(write, "change")}
        WHERE t.ctid = location AND t.{write.key} IS NOT DISTINCT FROM change.{write.key}
        RETURNING ctid INTO location;
    IF NOT FOUND THEN
        {insert} VALUES ({values}) {on_conflict} RETURNING ctid INTO location;
    END IF;
    setting := set_config(setting, location::text, false);
END LOOP; END"""


def assignments(write: Write, source: str) -> str:
    return ", ".join(f"{column} = {source}.{column}" for column in write.changed)
