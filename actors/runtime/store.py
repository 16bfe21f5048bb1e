"""A service's database: its ledger, its state and the highest epochs it has seen.

It is an SQLite database behind `OwnedDatabase`. One batch is one local transaction: `begin`, reads,
`write`, `commit`. Caches have committed content only: a commit that fails ends the process.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Final

import msgspec

from raytx.actors.runtime.cache import LruCache, RecentIds
from raytx.actors.runtime.ledger import Key, Row, RowState
from raytx.orchestrator.core.ids import oldest_id
from raytx.orchestrator.errors import DefiniteError
from raytx.orchestrator.storage.sqlite.database import (
    OwnedDatabase,
    create_database,
    refuse_damaged,
    refused,
)
from raytx.orchestrator.storage.sqlite.disk import REAL_FILES
from raytx.orchestrator.storage.sqlite.disk_full import RESERVED_BYTES
from raytx.orchestrator.storage.sqlite.migrations import statements

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping
    from pathlib import Path

    from raytx.orchestrator.storage.sqlite.disk import Files
    from raytx.orchestrator.storage.sqlite.migrations import Migration

# The tables of the first release. Never edit this: append changes to STORE_MIGRATIONS
SCHEMA_SQL: Final = (
    "\n"
    "CREATE TABLE ledger (\n"
    "    txn TEXT NOT NULL, step TEXT NOT NULL, operation TEXT NOT NULL, state INTEGER NOT "
    "NULL, fingerprint BLOB NOT NULL,\n"
    "    request BLOB NOT NULL, result BLOB NOT NULL, code TEXT NOT NULL, message TEXT NOT "
    "NULL, attempts INTEGER NOT NULL,\n"
    "    prepared_ms INTEGER NOT NULL, finished_ms INTEGER NOT NULL, crc INTEGER NOT NULL, "
    "PRIMARY KEY (txn, step)\n"
    ") WITHOUT ROWID;\n"
    "CREATE INDEX ledger_prepared ON ledger (txn) WHERE state = 0;\n"
    "CREATE TABLE state (key TEXT PRIMARY KEY, value BLOB NOT NULL, crc INTEGER NOT NULL) "
    "WITHOUT ROWID;\n"
    "CREATE TABLE epochs (partition INTEGER PRIMARY KEY, epoch INTEGER NOT NULL);\n"
)
STORE_MIGRATIONS: Final[tuple[Migration, ...]] = (
    # For rows that are ASKED, a state that the first release does not know
    statements("CREATE INDEX ledger_asked ON ledger (txn) WHERE state = 5"),
)
# The oldest schema that can be read without a migration: later ones only added indexes
READABLE_SCHEMA: Final = 1
ROW_COLUMNS: Final = (
    "txn, step, operation, state, fingerprint, request, result, code, message, attempts, "
    "prepared_ms, finished_ms, crc"
)
# Sizes of the caches
STATE_ENTRIES_MAX = 50_000
PREPARED_ROWS_MAX = 50_000
NEW_IDS_MAX = 40_000
# Rows purged per batch, few enough not to delay it
PURGE_ROWS_MAX = 256
# Keys of the state that are read at once
KEYS_PAGE = 1_000
# Name of the meta value that says that rows were purged, so that the others do not add up to the
# state
PURGED: Final = "purged"

_LOAD = f"SELECT {ROW_COLUMNS} FROM ledger WHERE txn IN (SELECT value FROM json_each(?))"  # noqa: S608 - a constant
_INSERT = f"INSERT INTO ledger ({ROW_COLUMNS}) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"  # noqa: S608 - a constant
_VOTE = _INSERT.replace("INSERT", "INSERT OR REPLACE", 1)
_FINISH = (
    "UPDATE ledger SET state = ?, attempts = ?, finished_ms = ?, crc = ? WHERE txn = ? AND step = ?"
)
_KEYS = "SELECT key FROM state WHERE key >= ? ORDER BY key LIMIT ?"
_PUT = "INSERT OR REPLACE INTO state VALUES (?, ?, ?)"
_EPOCH = "INSERT OR REPLACE INTO epochs VALUES (?, ?)"
_PURGEABLE = (
    "SELECT txn, step, state FROM ledger WHERE (txn, step) > (?, ?) AND txn < ? "
    "ORDER BY txn, step LIMIT ?"
)
_START: Final[Key] = ("", "")
# To look up a member of an enum for every row would take longer
_ASKED, _PREPARED = RowState.ASKED, RowState.PREPARED
_OPEN_STATES: Final = frozenset({RowState.PREPARED.value, RowState.ASKED.value})
# No value is encoded so: msgpack does not use this byte
_MISS: Final = b"\xc1"

_encode = msgspec.msgpack.Encoder().encode


class SupersededError(Exception):
    """Another process owns the database: this one must end without replying."""


class Retention(msgspec.Struct, frozen=True):
    """Which ledger rows may be purged; the log says so, and the watermark only rises.

    Attributes:
        watermark_ms: transactions that began before it have ended, Unix ms.
        exempt: older transactions that have not ended; none of their rows is purged.
    """

    watermark_ms: int = 0
    exempt: frozenset[str] = frozenset()

    def joined(self, watermark_ms: int, exempt: Iterable[str]) -> Retention:
        """Combine with what another sender says: the newer watermark counts.

        If both are equal, the exempt transactions of both count. A transaction may begin below the
        watermark, where its shard's clock is behind, and the other shards learn of it later.
        """
        if watermark_ms > self.watermark_ms:
            return Retention(watermark_ms, frozenset(exempt))
        if watermark_ms < self.watermark_ms or self.exempt.issuperset(exempt):
            return self
        return Retention(watermark_ms, self.exempt.union(exempt))


def store_kind(service: str) -> str:
    """The kind of database of a service, which is checked when it is opened."""
    return f"service/{service}"


def create_store(path: Path, service: str, files: Files = REAL_FILES) -> str:
    """Create a service's database, never over existing data.

    It is durable when this returns, and may be called again after a crash.

    Returns:
        Its uuid.

    Raises:
        DefiniteError: E_STORE_REFUSED or E_DATA_DIR.
    """
    return create_database(path, SCHEMA_SQL, store_kind(service), files, STORE_MIGRATIONS)


def row_crc(row: Row) -> int:
    """Checksum of a whole row."""
    return zlib.crc32(_encode(row))


def value_crc(key: str, value: bytes) -> int:
    """Checksum of a value of the state and its key."""
    return zlib.crc32(value, zlib.crc32(key.encode()))


def row_of(columns: tuple[object, ...]) -> Row | None:
    """Make a row of the columns read from the ledger; None where they are damaged."""
    *content, crc = columns
    try:
        row = msgspec.convert(content, Row)
    except msgspec.ValidationError:
        return None
    return row if row_crc(row) == crc else None


class Store:
    """A service's database, open for its one writer; used from one thread.

    Args:
        path: an existing database.
        service: the service's name.
        run: the deployment's run.
        expected_uuid: refuse any other database than this; "" allows all.
        files: the disk.
        reserved_bytes: see `OwnedDatabase`.

    Raises:
        DefiniteError: E_STORE_REFUSED.
        sqlite3.Error, OSError: the disk is full or fails; open it again.
    """

    def __init__(
        self,
        path: Path,
        service: str,
        run: str,
        *,
        expected_uuid: str = "",
        files: Files = REAL_FILES,
        reserved_bytes: int = RESERVED_BYTES,
    ) -> None:
        self.path = path
        self.database = OwnedDatabase(
            path,
            store_kind(service),
            run,
            expected_uuid=expected_uuid,
            files=files,
            reserved_bytes=reserved_bytes,
            migrations=STORE_MIGRATIONS,
        )
        try:
            with refuse_damaged(path):
                self._load()
        except BaseException:
            # The caller may try again
            self.database.close()
            raise

    def _load(self) -> None:
        self.retention = _retention(self.database)
        self._connection = self.database.connection
        self._values: LruCache[str, bytes | None] = LruCache(STATE_ENTRIES_MAX)
        self._prepared: LruCache[Key, Row | None] = LruCache(PREPARED_ROWS_MAX)
        (highest,) = self._connection.execute("SELECT max(txn) FROM ledger").fetchone()
        self._new = RecentIds(highest or "", NEW_IDS_MAX)
        # Up to this key, only open and exempt rows are left
        self._purged_to: Key = _START

    def epochs(self) -> dict[int, int]:
        """The highest epoch seen of each partition."""
        return dict(self._connection.execute("SELECT partition, epoch FROM epochs").fetchall())

    def open_keys(self) -> list[Key]:
        """The rows that are PREPARED or ASKED, oldest first."""
        found = self._connection.execute(
            "SELECT txn, step FROM ledger WHERE state = 0 "
            "UNION ALL SELECT txn, step FROM ledger WHERE state = 5"
        ).fetchall()
        return sorted((txn, step) for txn, step in found)

    def still_open(self, keys: Iterable[Key]) -> list[Key]:
        """Those of the keys whose rows are PREPARED or ASKED."""
        return [key for key, row in self.load(keys).items() if row.is_open]

    def begin(self) -> None:
        """Start a batch's local transaction.

        Raises:
            SupersededError: another process has opened the database since.
        """
        try:
            self.database.begin()
        except DefiniteError as error:
            raise SupersededError(str(error)) from error

    def rollback(self) -> None:
        """Undo the transaction, if one is open."""
        self.database.rollback()

    def undo(self) -> None:
        """Undo a batch that failed, and go back to the retention that the database has."""
        self.rollback()
        self.retention, self._purged_to = _retention(self.database), _START

    def load(self, keys: Iterable[Key]) -> dict[Key, Row]:
        """Load the rows of these keys that exist, in one query at most.

        Raises:
            DefiniteError: E_STORE_REFUSED; a row is damaged.
        """
        found: dict[Key, Row] = {}
        missing: set[str] = set()
        for key in keys:
            transaction = key[0]
            if self._new.absent(transaction):
                continue
            row = self._prepared.get(key, None)
            if row is None:
                missing.add(transaction)
            else:
                found[key] = row
        if missing:
            self._load_missing(missing, found)
        return found

    def value(self, key: str) -> bytes | None:
        """The encoded value of a key of the state, None where it is absent.

        Raises:
            DefiniteError: E_STORE_REFUSED; the value is damaged.
        """
        # Looked up here first, without a call: handlers use this most
        value = self._values.young.get(key, _MISS)
        if value is _MISS:
            value = self._values.get(key, _MISS)
            if value is _MISS:
                value = self._read_value(key)
                self._values.put(key, value)
        return value

    def keys(self) -> Iterator[str]:
        """All keys of the state."""
        return (key for (key,) in self._connection.execute("SELECT key FROM state").fetchall())

    def value_for_query(self, key: str) -> bytes | None:
        """Like `value`, but the cache stays as the handlers have left it."""
        value = self._values.peek(key, _MISS)
        return self._read_value(key) if value is _MISS else value

    def sorted_keys(self) -> Iterator[str]:
        """All keys of the state in order; each is read when it is asked for."""
        start = ""
        while True:
            page = self._connection.execute(_KEYS, (start, KEYS_PAGE)).fetchall()
            yield from (key for (key,) in page)
            if len(page) < KEYS_PAGE:
                return
            # The next text after this key
            start = page[-1][0] + "\0"

    def write(
        self,
        rows: Mapping[Key, Row],
        was: Mapping[Key, Row],
        values: Mapping[str, bytes | None],
        epochs: Mapping[int, int],
    ) -> None:
        """Write the changes of a batch, within its local transaction.

        Args:
            rows: new and changed rows.
            was: the stored rows.
            values: encoded values of the state by key; None deletes the key.
            epochs: raised epochs by partition.
        """
        # Binary values are passed as bytearrays. For bytes, Python's sqlite3 looks for an adapter
        # first, which takes much longer than the copy.
        new = [_columns(row) for key, row in rows.items() if key not in was]
        changed = [
            _transition(row)
            for key, row in rows.items()
            if key in was and was[key].state is not _ASKED
        ]
        voted = [
            _columns(row) for key, row in rows.items() if key in was and was[key].state is _ASKED
        ]
        put = [
            (key, bytearray(value), value_crc(key, value))
            for key, value in values.items()
            if value is not None
        ]
        gone = [(key,) for key, value in values.items() if value is None]
        for sql, parameters in ((_INSERT, new), (_FINISH, changed), (_VOTE, voted), (_PUT, put)):
            if parameters:
                self._connection.executemany(sql, parameters)
        if gone:
            self._connection.executemany("DELETE FROM state WHERE key = ?", gone)
        if epochs:
            self._connection.executemany(_EPOCH, list(epochs.items()))

    def commit(self, rows: Mapping[Key, Row], values: Mapping[str, bytes | None]) -> None:
        """Make the batch durable, and update the caches.

        Raises:
            sqlite3.Error, OSError: the outcome is unknown; this process must end.
        """
        self.database.commit()
        self._values.update(values)
        self._new.stored({transaction for transaction, _ in rows})
        held = {
            key: row for key, row in rows.items() if row.state is _PREPARED or row.state is _ASKED
        }
        self._prepared.update(held)
        for key in rows.keys() - held.keys():
            self._prepared.forget(key)
            # The purge skipped this row while it was open, so it has to start again from here
            if key <= self._purged_to:
                self._purged_to = (key[0], "")

    def retain(self, retention: Retention) -> bool:
        """Store what is new of the retention, and purge some rows, in the batch's transaction.

        Returns:
            Whether anything was written.
        """
        wrote = False
        joined = self.retention.joined(retention.watermark_ms, retention.exempt)
        if joined is not self.retention:
            if not self.retention.exempt <= joined.exempt:
                # Rows that were exempt may be purged now
                self._purged_to = _START
            self.retention = joined
            self.database.set_meta(
                "retention", _encode((joined.watermark_ms, sorted(joined.exempt)))
            )
            wrote = True
        return self._purge() or wrote

    def close(self) -> None:
        """Close the database."""
        self.database.close()

    def _load_missing(self, transactions: set[str], found: dict[Key, Row]) -> None:
        wanted = msgspec.json.encode(sorted(transactions)).decode()
        for columns in self._connection.execute(_LOAD, (wanted,)):
            row = row_of(columns)
            if row is None:
                raise refused(self.path, f"the ledger row of {columns[0]} {columns[1]} is damaged")
            found[row.transaction, row.step] = row

    def _read_value(self, key: str) -> bytes | None:
        columns = self._connection.execute(
            "SELECT value, crc FROM state WHERE key = ?", (key,)
        ).fetchone()
        if columns is None:
            return None
        value, crc = columns
        if type(value) is not bytes or value_crc(key, value) != crc:
            raise refused(self.path, f"the state's value of {key!r} is damaged")
        return value

    def _purge(self) -> bool:
        end = oldest_id(self.retention.watermark_ms)
        if self._purged_to[0] >= end:
            return False
        found = self._connection.execute(
            _PURGEABLE, (*self._purged_to, end, PURGE_ROWS_MAX)
        ).fetchall()
        exempt = self.retention.exempt
        gone = [
            (txn, step)
            for txn, step, state in found
            if state not in _OPEN_STATES and txn not in exempt
        ]
        if gone:
            self._connection.executemany("DELETE FROM ledger WHERE txn = ? AND step = ?", gone)
            self.database.set_meta(PURGED, 1)
        self._purged_to = found[-1][:2] if len(found) == PURGE_ROWS_MAX else (end, "")
        return bool(gone)


def _retention(database: OwnedDatabase) -> Retention:
    stored = database.meta("retention")
    if stored is None:
        return Retention()
    try:
        watermark_ms, exempt = msgspec.msgpack.decode(stored, type=tuple[int, list[str]])
    except (msgspec.MsgspecError, TypeError) as error:
        raise refused(
            database.path, f"it is damaged: its meta value 'retention': {error}"
        ) from error
    return Retention(watermark_ms, frozenset(exempt))


def _columns(row: Row) -> tuple[object, ...]:
    return (
        row.transaction,
        row.step,
        row.operation,
        int(row.state),
        bytearray(row.fingerprint),
        bytearray(row.request),
        bytearray(row.result),
        row.code,
        row.message,
        row.attempts,
        row.prepared_ms,
        row.finished_ms,
        row_crc(row),
    )


def _transition(row: Row) -> tuple[object, ...]:
    return (int(row.state), row.attempts, row.finished_ms, row_crc(row), row.transaction, row.step)
