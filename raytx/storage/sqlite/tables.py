"""The SQLite implementation of the storage port, which writes and purges an owner's tables.

This module also keeps long requests in a table beside the ledger, so that each is written only
once. SQLite writes a whole row again when any column changes, and reads a whole ledger row to
compare its key. Triggers delete a long request when its row is purged or erased.
"""


# ruff: noqa: S608 - statements are made of constants

import sqlite3
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from itertools import chain, compress, islice
from operator import attrgetter
from pathlib import Path
from typing import Any, ClassVar, Final

from msgspec.structs import replace

from raytx.errors import DefiniteError
from raytx.storage.contents import CHUNK_ROWS, chunks_of, meta_of
from raytx.storage.erasure import Rewrites
from raytx.storage.expired_identities import identity_rows
from raytx.storage.log_rows import (
    AFTER_HEX,
    BUCKET_DIGITS,
    EXPIRED_COMMIT,
    IS_UNRELATED,
    decode_record,
    digest_of_key,
    expired_commit,
    index_terms,
    other_sequences,
)
from raytx.storage.migrations.sqlite_steps import LOG_MIGRATIONS, STORE_MIGRATIONS
from raytx.storage.spent_keys import SPENDING, spent_rows
from raytx.storage.sql_tables import (
    COMMITS,
    FORGET_ACTS,
    UNUSED_TERM,
    SqlLogTables,
    SqlServiceTables,
)
from raytx.storage.sqlite.checkpoint import readers_of
from raytx.storage.sqlite.database import OwnedDatabase, refuse_damaged, refused
from raytx.storage.sqlite.disk_failure import is_full, lacks_index, name_cause
from raytx.storage.sqlite.migrations import Migration, up_to
from raytx.storage.tables import (
    LEDGER_COLUMNS,
    LOG_KIND,
    OPEN_STATES,
    PURGED,
    Columns,
    LogChanges,
    LogMemory,
    Rows,
    ServiceChanges,
    Sql,
    StoreError,
    StoreFullError,
    StoreSnapshot,
    SupersededError,
    Tables,
    Write,
    service_kind,
    writes_of,
)
from raytx.telemetry.metrics import database_bytes
from raytx.wire.erasure import COMPACTION
from raytx.wire.ids import oldest_id

_SET_META = "INSERT OR REPLACE INTO meta VALUES (?, ?)"
# The numbers of values that a statement can take. Using only a few sizes lets prepared statements
# be reused.
_CHUNKS = tuple((width, f" ({','.join('?' * width)})") for width in (256, 16, 1))
_ROWS_AT_ONCE = 32
# With FAIL, SQLite does not need a statement journal to undo a single statement.
_ON_CONFLICT: Final = {"insert": "FAIL", "add": "IGNORE", "upsert": "REPLACE"}
# The number of rows purged per round, small enough not to delay the round.
PURGE_ROWS_MAX = 256
_PURGEABLE = (
    "SELECT txn, step, state FROM ledger WHERE (txn, step) > (?, ?) AND txn < ? "
    "ORDER BY txn, step LIMIT ?"
)
# The key may have moved to a later attempt, whose Begun record has another sequence.
SPEND_KEY: Final = (
    "REPLACE INTO raytx_spent_keys SELECT digest, ?2, ?3 FROM keys WHERE digest = ?1 "
    "AND begun_sequence = (SELECT begun_sequence FROM transactions WHERE txn = ?4)"
)
KEEP_IDENTITY: Final = "REPLACE INTO raytx_spent_keys VALUES (?, ?, '')"
_START: Final[tuple[str, str]] = ("", "")
_END: Final[tuple[str, str]] = (AFTER_HEX, "")

# How long the owner waits for readers to leave the write-ahead log.
READERS_MS_MAX: Final = 300

# A longer request would not fit into its row's page anyway.
INLINE_BYTES_MAX: Final = 4_096
LONG_REQUESTS: Final = "long_requests"
INSERT_REQUEST: Final = "INSERT OR REPLACE INTO long_requests VALUES (?, ?, ?)"
DELETE_REQUEST: Final = "DELETE FROM long_requests WHERE txn = ? AND step = ?"
WHOLE_LEDGER_COLUMNS: Final = LEDGER_COLUMNS.replace(
    "request",
    "CASE WHEN request = x'' THEN coalesce((SELECT long.request FROM long_requests long "
    "WHERE long.txn = ledger.txn AND long.step = ledger.step), x'') ELSE request END",
)
_REQUEST: Final = LEDGER_COLUMNS.split(", ").index("request")


def _statements_of(changes: type[LogChanges | ServiceChanges]) -> Mapping[str, str]:
    return {name: _statement(write) for name, write in writes_of(changes).items()}


def _statement(write: Write) -> str:
    if write.verb in _ON_CONFLICT:
        # Only PostgreSQL stores the `txn` column in these two tables, because it uses the column as
        # their partition key.
        columns = write.columns.removesuffix(", txn" if write.table in ("records", "keys") else "")
        marks = ", ".join("?" for _ in columns.split(", "))
        verb = f"INSERT OR {_ON_CONFLICT[write.verb]}"
        return f"{verb} INTO {write.table} ({columns}) VALUES ({marks})"
    where = " AND ".join(f"{column} = ?" for column in write.key.split(", "))
    if write.verb == "delete":
        return f"DELETE FROM {write.table} WHERE {where}"
    changes = ", ".join(f"{column} = ?" for column in write.changed)
    return f"UPDATE {write.table} SET {changes} WHERE {where}"


class SqliteSql(Sql):
    def __init__(self, connection: sqlite3.Connection) -> None:
        self.connection = connection

    def rows(self, query: str, values: Sequence[Any] = ()) -> list[Columns]:
        try:
            return self.connection.execute(query, values).fetchall()
        except sqlite3.Error as error:
            raise store_error(error) from error

    def rows_in(self, query: str, values: Sequence[str] | Sequence[bytes]) -> list[Columns]:
        found = []
        start = 0
        for width, marks in _CHUNKS:
            while len(values) - start >= width:
                found += self.rows(query + marks, values[start : start + width])
                start += width
        return found


class SqliteTables(Tables):
    """An existing database file, open for its owner; the arguments are those of `OwnedDatabase`.

    Opening raises E_STORE_REFUSED, or a `StoreError` that can be retried. With `schema`, the
    database is migrated no further than that, and only `load` may be used.
    """

    _MIGRATIONS: ClassVar[tuple[Migration, ...]]
    # The statement for each list of changes.
    _STATEMENTS: ClassVar[Mapping[str, str]]

    def __init__(
        self, path: Path, kind: str, run: str, *, schema: int | None = None, **options: Any
    ) -> None:
        self.name = str(path)
        self._path = path
        migrations = up_to(schema, self._MIGRATIONS)
        try:
            database = OwnedDatabase(path, kind, run, migrations=migrations, **options)
        except (sqlite3.Error, OSError) as error:
            raise (
                StoreFullError(str(error)) if lacks_index(error) else store_error(error)
            ) from error
        self.database = database
        self.commit_ms = database.commit_ms
        self.uuid = database.uuid
        self.epoch = database.epoch
        self.restarts = database.restarts
        self._lists_of = attrgetter(*self._STATEMENTS)
        self.sql: Sql = SqliteSql(database.connection)
        self._compaction = Compaction(database)

    def begin(self) -> None:
        try:
            self.database.begin()
        except DefiniteError as error:
            raise SupersededError(str(error)) from error
        except (sqlite3.Error, OSError) as error:
            raise self._failure(error) from error

    def commit(self, *, sync: bool = True) -> None:
        try:
            self.database.commit(sync=sync)
        except (sqlite3.Error, OSError) as error:
            raise self._failure(error) from error

    def sync(self) -> None:
        try:
            self.database.confirm()
            self.database.sync()
        except DefiniteError as error:
            raise SupersededError(str(error)) from error
        except (sqlite3.Error, OSError) as error:
            raise self._failure(error) from error

    @property
    def is_synced(self) -> bool:
        return self.database.is_synced

    def rollback(self) -> None:
        try:
            self.database.rollback()
        except sqlite3.Error as error:
            raise self._failure(error) from error

    def meta(self, name: str, default: Any = None) -> Any:
        rows = self.sql.rows("SELECT value FROM meta WHERE name = ?", (name,))
        return rows[0][0] if rows else default

    def damaged(self, reason: str) -> DefiniteError:
        return refused(self._path, reason)

    def close(self) -> None:
        try:
            self.database.close()
        except (sqlite3.Error, OSError) as error:
            raise store_error(error) from error

    def has_room(self, now_ms: int) -> bool:
        try:
            return self.database.has_room(now_ms)
        except (sqlite3.Error, OSError) as error:
            raise store_error(error) from error

    def make_room(self, error: StoreFullError) -> bool:
        return self.database.make_room(error.__cause__ or error)

    @property
    def sequence(self) -> int:
        return self.database.sequence

    @property
    def size_bytes(self) -> int:
        return database_bytes(self._path)

    @property
    def waiting_for(self) -> str:
        return COMPACTION if self._compaction.is_running else ""

    def rewrite(self, statements: Rewrites, meta: Mapping[str, int | bytes]) -> None:
        """See `ErasableTables`."""
        self.begin()
        try:
            for statement, rows in statements.items():
                self._execute(statement, rows)
            self._execute(_SET_META, list(meta.items()))
            self.commit()
        except StoreFullError:
            self.rollback()
            raise

    def compact(self, number: int) -> str:
        """See `ErasableTables`."""
        try:
            return self._compaction.run(number)
        except (sqlite3.Error, OSError) as error:
            raise self._failure(error) from error

    def load(self, kind: str, snapshot: StoreSnapshot) -> None:
        """Fill a new database with the content of another store of its kind."""
        for table, rows in chunks_of(kind, snapshot):
            marks = ", ".join("?" * len(rows[0]))
            self._commit_rows(f"INSERT INTO {table.name} ({table.columns}) VALUES ({marks})", rows)
        self._commit_rows(_SET_META, list(meta_of(snapshot).items()))

    def _commit_rows(self, statement: str, rows: Sequence[Columns]) -> None:
        self.begin()
        self._execute(statement, rows)
        self.commit()

    def _write(self, changes: object) -> None:
        # Most lists are empty, and `compress` skips them without running Python code.
        lists = self._lists_of(changes)
        for statement, rows in compress(zip(self._STATEMENTS.values(), lists, strict=True), lists):
            self._execute(statement, rows)

    def _execute(self, statement: str, rows: Sequence[Columns]) -> None:
        connection = self.database.connection
        try:
            if len(rows) >= _ROWS_AT_ONCE and statement.startswith("INSERT"):
                many = statement + f",{statement.rpartition('VALUES')[2]}" * (_ROWS_AT_ONCE - 1)
                whole = len(rows) - len(rows) % _ROWS_AT_ONCE
                for at in range(0, whole, _ROWS_AT_ONCE):
                    connection.execute(many, [*chain.from_iterable(rows[at : at + _ROWS_AT_ONCE])])
                rows = rows[whole:]
            connection.executemany(statement, rows)
        except sqlite3.Error as error:
            raise self._failure(error) from error

    def _failure(self, error: Exception) -> StoreError:
        name_cause(self.database.files, self._path, error)
        return store_error(error)

    @contextmanager
    def _checking(self) -> Iterator[None]:
        """Refuse and close the database if the `with` block cannot read its content."""
        try:
            with refuse_damaged(self._path):
                yield
        except BaseException:
            self.close()
            raise


class SqliteLogTables(SqliteTables, SqlLogTables):
    _MIGRATIONS = LOG_MIGRATIONS
    # Without the hint, SQLite scans all transactions in order rather than sort the few open ones.
    _OPEN_HINT = "INDEXED BY transactions_open"
    _STATEMENTS = _statements_of(LogChanges)

    def __init__(self, path: Path, run: str, **options: Any) -> None:
        super().__init__(path, LOG_KIND, run, **options)
        # The purge resumes at this id, so that old sleepers are scanned once rather than on every
        # call.
        self._purged_to = ""
        with self._checking():
            self._check_tail()

    def recover(self) -> LogMemory:
        with refuse_damaged(self._path):
            return super().recover()

    def write(self, changes: LogChanges) -> None:
        records = [row[:3] for row in changes.records]
        keys = [row[:2] for row in changes.keys]
        self._write(replace(changes, records=records, keys=keys))

    def purge(
        self, watermark_ms: int, acts_before_ms: int, limit: int, exempt: Collection[str]
    ) -> int:
        forgotten = self._forget_transactions(watermark_ms, limit, exempt)
        self._compact(watermark_ms, 4 * limit)
        self._execute(FORGET_ACTS, [(acts_before_ms, limit)])
        return forgotten

    def _forget_transactions(self, watermark_ms: int, limit: int, exempt: Collection[str]) -> int:
        """Delete ended transactions below the watermark; returns how many.

        `_compact` deletes the records of these transactions later. Records that `_compact` has
        already passed are deleted here.
        """
        base: int = self.meta("base_sequence")
        oldest = oldest_id(watermark_ms)
        found = self.sql.rows(
            "SELECT txn, key, begun_sequence, decided_sequence, ended_sequence FROM transactions "
            "WHERE txn > ? AND txn < ? AND ended_sequence > 0 AND ended_ms < ? "
            "AND txn NOT IN (SELECT txn FROM resolutions WHERE awaited > 0) "
            f"AND {IS_UNRELATED} ORDER BY txn LIMIT ?",
            (self._purged_to, oldest, watermark_ms, oldest, limit + len(exempt)),
        )
        rows = [row for row in found if row[0] not in exempt][:limit]
        self._purged_to = rows[-1][0] if len(rows) == limit else ""
        forgotten = [(txn,) for txn, *_ in rows]
        kept = [
            (sequence,) for _, _, *sequences in rows for sequence in sequences if sequence < base
        ]
        passed = [txn for txn, _, begun_sequence, *_ in rows if begun_sequence < base]
        kept += [(sequence,) for sequence in other_sequences(self.sql, passed) if sequence < base]
        self._note_expired_commits([txn for txn, *_ in rows])
        self._execute(SPEND_KEY, keys_to_spend(self.sql, [txn for txn, *_ in rows]))
        self._execute(KEEP_IDENTITY, identity_rows(self.sql, [txn for txn, *_ in rows]))
        self._execute("DELETE FROM records WHERE sequence = ?", kept)
        for table in ("transactions", "parkings", "flow_records", "resolutions", "raytx_labels"):
            self._execute(f"DELETE FROM {table} WHERE txn = ?", forgotten)
        self._forget_buckets([txn for txn, *_ in rows])
        self._execute(
            "DELETE FROM keys WHERE digest = ? AND begun_sequence = ?",
            [(digest_of_key(key), begun_sequence) for _, key, begun_sequence, *_ in rows],
        )
        return len(forgotten)

    def _note_expired_commits(self, forgotten: Sequence[str]) -> None:
        commits = self.sql.rows_in(f"SELECT decided_sequence {COMMITS} AND txn IN", forgotten)
        latest = max([expired_commit(self.meta), *(sequence for (sequence,) in commits)])
        if latest != self.meta(EXPIRED_COMMIT):
            self._execute(_SET_META, [(EXPIRED_COMMIT, latest)])

    def _forget_buckets(self, forgotten: Sequence[str]) -> None:
        if buckets := {txn[:BUCKET_DIGITS] for txn in forgotten}:
            self._execute(
                f"DELETE FROM facets WHERE facet = ? AND stretch = ? AND {UNUSED_TERM}",
                [(term, bucket) for term in index_terms(self.sql) for bucket in buckets],
            )

    def _compact(self, watermark_ms: int, limit: int) -> None:
        """Scan up to `limit` of the oldest records, and delete those of deleted transactions.

        Other records, such as those of a transaction that is parked for weeks, remain below the
        base sequence and are deleted with their transaction. Only the index shows whether such a
        record is missing.

        The scan stops only at the transaction that expires next, not at every unexpired
        transaction. Otherwise one id from a clock that was ahead would keep all later records from
        being deleted.
        """
        base: int = self.meta("base_sequence")
        expiring = self.sql.rows(
            "SELECT begun_sequence FROM transactions WHERE txn >= ? ORDER BY txn LIMIT 1",
            (oldest_id(watermark_ms),),
        )
        rows = self.sql.rows(
            "SELECT sequence, data FROM records WHERE sequence >= ? ORDER BY sequence LIMIT ?",
            (base, max(min(limit, expiring[0][0] - base), 0) if expiring else limit),
        )
        of = {sequence: decode_record(data).record.transaction for sequence, data in rows}
        query = "SELECT txn FROM transactions WHERE txn IN"
        known = {txn for (txn,) in self.sql.rows_in(query, list({*of.values()}))}
        self._execute(
            "DELETE FROM records WHERE sequence = ?",
            [(sequence,) for sequence, txn in of.items() if txn not in known],
        )
        self._execute(_SET_META, [("base_sequence", base + len(rows))])


class SqliteServiceTables(SqliteTables, SqlServiceTables):
    _MIGRATIONS = STORE_MIGRATIONS
    _STATEMENTS = _statements_of(ServiceChanges)

    def __init__(self, path: Path, service: str, run: str, **options: Any) -> None:
        super().__init__(path, service_kind(service), run, **options)
        self.sql.ledger_columns = WHOLE_LEDGER_COLUMNS
        # The purge has scanned all rows up to this key.
        self._purged_to = _START
        # Rows from this key on may have become purgeable since the purge scanned them.
        self._next_pass = _END
        self._has_passed_all = True
        self._exempt: Collection[str] = ()
        self._has_deleted = False
        with self._checking():
            self.newest_transaction()

    def values(self, keys: Sequence[str]) -> list[Columns]:
        if len(keys) != 1:
            return super().values(keys)
        # Handlers read several keys per order, so this path avoids every extra call.
        try:
            return self.database.connection.execute(
                "SELECT key, value, crc FROM state WHERE key = ?", keys
            ).fetchall()
        except sqlite3.Error as error:
            raise store_error(error) from error

    def write(self, changes: ServiceChanges) -> None:
        if changes.replaced:
            # Such a row is rare, and keeps its request inside. Its REPLACE fires no trigger.
            self._execute(DELETE_REQUEST, [row[:2] for row in changes.replaced])
        if requests := long_requests_of(changes.new):
            self._execute(INSERT_REQUEST, requests)
            changes = replace(changes, new=list(map(without_long_request, changes.new)))
        self._write(changes)
        # The purge may have scanned past these rows while they were open or absent, so the next
        # pass must revisit them.
        written = [row[0] for row in changes.new + changes.replaced]
        written += [row[-2] for row in changes.finished + changes.answered]
        if written and (oldest := (min(written), "")) < self._purged_to:
            self._next_pass = min(self._next_pass, oldest)

    def replace_state(
        self,
        rows: Callable[[], Iterator[Columns]],
        meta: tuple[str, str],
        locks: Sequence[Columns] = (),
    ) -> None:
        self.begin()
        self._execute("DELETE FROM state", [()])
        stream = rows()
        while chunk := list(islice(stream, CHUNK_ROWS)):
            self._execute("INSERT OR FAIL INTO state VALUES (?, ?, ?)", chunk)
        self.write(ServiceChanges(meta=[meta], locked=list(locks)))
        self.commit()

    def commit(self, *, sync: bool = True) -> None:
        super().commit(sync=sync)
        self._has_deleted = False

    def rollback(self) -> None:
        if self._has_deleted:
            self._next_pass = _START
            self._has_deleted = False
        super().rollback()

    @property
    def is_purging(self) -> bool:
        return not self._has_passed_all or self._next_pass != _END

    def purge(self, watermark_ms: int, exempt: Collection[str]) -> bool:
        if exempt is not self._exempt and any(txn not in exempt for txn in self._exempt):
            # Rows that were exempt may be purged now.
            self._next_pass = _START
        end = oldest_id(watermark_ms)
        self._exempt = exempt
        # Finish the current pass before starting another. If the purge restarted at once, it might
        # never get past a long run of open rows.
        if self._has_passed_all:
            self._purged_to = min(self._purged_to, self._next_pass)
            self._next_pass = _END
        if self._purged_to[0] >= end:
            # A deferred transaction may have lowered the limit during this pass.
            self._has_passed_all = True
            return False
        found = self.sql.rows(_PURGEABLE, (*self._purged_to, end, PURGE_ROWS_MAX))
        gone = [
            (txn, step)
            for txn, step, state in found
            if state not in OPEN_STATES and txn not in exempt
        ]
        if gone:
            self._has_deleted = True
            self._execute("DELETE FROM ledger WHERE txn = ? AND step = ?", gone)
            self._execute(_SET_META, [(PURGED, 1)])
        self._has_passed_all = len(found) < PURGE_ROWS_MAX
        self._purged_to = (end, "") if self._has_passed_all else found[-1][:2]
        return bool(gone)


def keys_to_spend(sql: Sql, transactions: Sequence[str]) -> list[Columns]:
    """Return the values of `SPEND_KEY` for transactions that are about to be deleted."""
    ended = sql.rows_in(f"SELECT {SPENDING} FROM transactions WHERE txn IN", transactions)
    return [(*row, txn) for txn, row in spent_rows(sql, ended).items()]


def store_error(error: Exception) -> StoreError:
    return StoreFullError(str(error)) if is_full(error) else StoreError(str(error))


class Compaction:
    """Compacts a database for its owner. `is_running` may be read from any thread.

    SQLite leaves old content in free pages, in the unused parts of pages and in the write-ahead
    log. `secure_delete` covers neither the log nor content that was deleted before the option was
    set. `VACUUM` followed by a truncating checkpoint covers all of these, and is atomic.
    """

    def __init__(self, database: OwnedDatabase) -> None:
        self._database = database
        self._rebuilt_for = 0
        self.is_running = False

    def run(self, number: int) -> str:
        """See `ErasableTables.compact`. After a `sqlite3.Error`, the process must exit."""
        self.is_running = True
        try:
            return self._rebuild(number) or self._empty_log()
        except sqlite3.Error as error:
            if not is_full(error):
                raise
            return "the disk of its database, or of the temporary directory, is too full for a copy"
        finally:
            self.is_running = False

    def _rebuild(self, number: int) -> str:
        database = self._database
        if self._rebuilt_for == number:
            return ""
        # The copy passes through a temporary file and then through the write-ahead log.
        needed = 2 * database.files.size(database.path)
        if database.files.free_bytes(database.path) < needed:
            return f"it needs {needed >> 20} MiB of free disk space to compact its database"
        self._with_pragma("temp_store", 1, "VACUUM")
        self._rebuilt_for = number
        return ""

    def _empty_log(self) -> str:
        checkpoint = "PRAGMA wal_checkpoint(TRUNCATE)"
        ((is_busy, _, _),) = self._with_pragma("busy_timeout", READERS_MS_MAX, checkpoint)
        if not is_busy:
            wal = self._database.path.with_name(self._database.path.name + "-wal")
            # SQLite does not sync the truncation, so a power loss could bring the content back.
            with closing(self._database.files.open(wal)) as file:
                file.sync()
            return ""
        who = " and ".join(f"process {pid}" for pid in readers_of(self._database.path))
        return f"{who or 'a process'} is reading an old snapshot of its database"

    def _with_pragma(self, name: str, value: int, statement: str) -> list[tuple[int, int, int]]:
        connection = self._database.connection
        (before,) = connection.execute(f"PRAGMA {name}").fetchone()
        connection.execute(f"PRAGMA {name} = {value}")
        try:
            return self._database.run_alone(statement)
        finally:
            connection.execute(f"PRAGMA {name} = {before}")


def long_requests_of(rows: Rows) -> Rows:
    """Return the values of `INSERT_REQUEST` for these ledger rows."""
    return [(*row[:2], row[_REQUEST]) for row in rows if len(row[_REQUEST]) > INLINE_BYTES_MAX]


def without_long_request(row: Columns) -> Columns:
    if len(row[_REQUEST]) <= INLINE_BYTES_MAX:
        return row
    return (*row[:_REQUEST], b"", *row[_REQUEST + 1 :])
