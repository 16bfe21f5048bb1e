"""The transaction log's tables in SQLite: their schema, how they are written and purged."""

# ruff: noqa: D102 - the port explains the methods

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any, ClassVar, Final

from msgspec.structs import replace

from raytx.orchestrator.core.ids import oldest_id
from raytx.orchestrator.storage.log_rows import (
    AFTER_HEX,
    BUCKET_DIGITS,
    decode_record,
    digest_of_key,
    index_terms,
)
from raytx.orchestrator.storage.sql_tables import FORGET_ACTS, SqlLogTables
from raytx.orchestrator.storage.sqlite.database import create_database, refuse_damaged
from raytx.orchestrator.storage.sqlite.disk import REAL_FILES, Files
from raytx.orchestrator.storage.sqlite.migrations import Migration, check_readable, statements
from raytx.orchestrator.storage.sqlite.tables import SET_META, SqliteSnapshot, SqliteTables
from raytx.orchestrator.storage.tables import LOG_KIND, LogChanges, LogMemory

# The first schema, which never changes: tables change by a migration. A change of the records'
# schema needs a migration too, if only an empty one, so that older programs refuse the database.
LOG_SCHEMA = """
CREATE TABLE records (
    sequence INTEGER PRIMARY KEY,  \
-- contiguous from meta.base_sequence to meta.last_record; below: kept by their transactions
    crc INTEGER NOT NULL,          -- CRC-32 of sequence and data
    data BLOB NOT NULL             -- msgpack [schema, at_ms, record]
);
CREATE TABLE transactions (
    txn TEXT PRIMARY KEY,
    key TEXT NOT NULL,
    saga TEXT NOT NULL,
    version INTEGER NOT NULL,
    business_key TEXT NOT NULL,
    partition INTEGER NOT NULL,
    began_ms INTEGER NOT NULL,
    deadline_ms INTEGER NOT NULL,
    begun_sequence INTEGER NOT NULL,
    state INTEGER NOT NULL DEFAULT 0,
    decided_sequence INTEGER NOT NULL DEFAULT 0,
    decided_ms INTEGER NOT NULL DEFAULT 0,
    code TEXT NOT NULL DEFAULT '',
    message TEXT NOT NULL DEFAULT '',
    service TEXT NOT NULL DEFAULT '',
    step TEXT NOT NULL DEFAULT '',
    attempts INTEGER NOT NULL DEFAULT 0,
    ended_sequence INTEGER NOT NULL DEFAULT 0,
    ended_ms INTEGER NOT NULL DEFAULT 0,
    parked INTEGER NOT NULL DEFAULT 0,      -- steps parked now
    recoveries INTEGER NOT NULL DEFAULT 0,
    taken_sequence INTEGER NOT NULL DEFAULT 0  \
-- the log's last record when its partition was last taken
) WITHOUT ROWID;
CREATE TABLE keys (  -- a key's digest is short: this is the one index that grows at random places
    digest BLOB PRIMARY KEY,
    begun_sequence INTEGER NOT NULL
) WITHOUT ROWID;
CREATE INDEX transactions_open ON transactions (txn) WHERE ended_sequence = 0;
CREATE INDEX transactions_parked ON transactions (txn) WHERE parked > 0;
CREATE INDEX transactions_code ON transactions (code) WHERE code != '';
CREATE INDEX transactions_business_key ON transactions (business_key) WHERE business_key != '';
CREATE TABLE parkings (  -- where a transaction's Parked records stand
    txn TEXT NOT NULL,
    sequence INTEGER NOT NULL,
    PRIMARY KEY (txn, sequence)
) WITHOUT ROWID;
CREATE TABLE partitions (
    partition INTEGER PRIMARY KEY,
    shard INTEGER NOT NULL,
    epoch INTEGER NOT NULL,
    incarnation TEXT NOT NULL
);
CREATE TABLE shards (
    shard INTEGER PRIMARY KEY,
    run TEXT NOT NULL,
    incarnation TEXT NOT NULL,
    takes INTEGER NOT NULL,          -- incarnations that took partitions in this run
    last_sequence INTEGER NOT NULL   -- the highest append processed from this incarnation
);
CREATE TABLE stores \
(name TEXT PRIMARY KEY, uuid TEXT NOT NULL, sequence INTEGER NOT NULL) WITHOUT ROWID;
INSERT INTO meta VALUES ('base_sequence', 1), ('last_record', 0), ('watermark_ms', 0);
"""
# Records of the types Resolved and Act are listed in `parkings` too.
_OPERATOR_TABLES = statements(
    """CREATE TABLE resolutions (  \
-- steps that an operator resolved and with which no ledger agrees yet
    txn TEXT NOT NULL,
    step TEXT NOT NULL,
    sequence INTEGER NOT NULL,  -- of the Resolved record
    awaited INTEGER NOT NULL,   -- 0: a perform, which holds nothing
    PRIMARY KEY (txn, step)
) WITHOUT ROWID""",
    """CREATE TABLE acts (  -- what operators did; kept longer than the transactions
    number INTEGER PRIMARY KEY,
    txn TEXT NOT NULL,
    at_ms INTEGER NOT NULL,
    crc INTEGER NOT NULL,  -- CRC-32 of number and data
    data BLOB NOT NULL     -- msgpack [schema, at_ms, Act]
)""",
    """CREATE INDEX acts_of ON acts (txn)""",
    """CREATE TABLE pauses (  -- what is paused now
    saga TEXT NOT NULL,
    service TEXT NOT NULL,
    data BLOB NOT NULL,  -- msgpack of Pause
    PRIMARY KEY (saga, service)
) WITHOUT ROWID""",
)
# The migration that creates the time index and fills it from the transactions.
TIME_INDEX = statements(
    (
        "CREATE TABLE facets (facet TEXT NOT NULL, stretch TEXT NOT NULL, "
        "PRIMARY KEY (facet, stretch)) WITHOUT ROWID"
    ),
    *(
        f"INSERT OR IGNORE INTO facets SELECT {term}, substr(txn, 1, 10) "  # noqa: S608 - constant
        f"FROM transactions WHERE {where}"
        for term, where in (
            ("'saga ' || saga", "true"),
            ("'committed'", "decided_sequence > 0 AND code = ''"),
            ("'aborted'", "code != ''"),
            ("'code ' || code", "code != ''"),
            ("'service ' || service", "service != ''"),
        )
    ),
    "DROP INDEX transactions_code",
)
LOG_MIGRATIONS: Final[tuple[Migration, ...]] = (_OPERATOR_TABLES, TIME_INDEX)
_DECIDE = "UPDATE transactions SET state = ?, decided_sequence = ?, decided_ms = ?, attempts = ?"


def create_log(path: Path, files: Files = REAL_FILES) -> str:
    """Create the transaction log's database, or find the existing one; returns its uuid.

    See `create_database`.
    """
    return create_database(path, LOG_SCHEMA, LOG_KIND, files, LOG_MIGRATIONS)


class SqliteLogTables(SqliteTables, SqlLogTables):
    """The log's database, open for its owner; arguments and errors as of `SqliteTables`."""

    _MIGRATIONS = LOG_MIGRATIONS
    # SQLite prefers to read all transactions, which are in order, to sorting the few open ones.
    _OPEN_HINT = "INDEXED BY transactions_open"
    _STATEMENTS: ClassVar[Mapping[str, str]] = {
        "records": "INSERT INTO records VALUES (?, ?, ?)",
        "begun": "INSERT INTO transactions (txn, key, saga, version, business_key, partition, "
        "began_ms, deadline_ms, begun_sequence) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
        "keys": "INSERT INTO keys VALUES (?, ?)",
        # A commit changes no indexed column, so that only the table is written.
        "committed": f"{_DECIDE} WHERE txn = ?",
        "aborted": f"{_DECIDE}, code = ?, message = ?, service = ?, step = ? WHERE txn = ?",
        "parked": "UPDATE transactions SET parked = ? WHERE txn = ?",
        "ended": "UPDATE transactions SET state = ?, ended_sequence = ?, ended_ms = ? "
        "WHERE txn = ?",
        "recovered": "UPDATE transactions SET recoveries = ?, taken_sequence = ? WHERE txn = ?",
        "parkings": "INSERT INTO parkings VALUES (?, ?)",
        "resolutions": "INSERT OR REPLACE INTO resolutions VALUES (?, ?, ?, ?)",
        "settled": "DELETE FROM resolutions WHERE txn = ? AND step = ?",
        "acts": "INSERT INTO acts VALUES (?, ?, ?, ?, ?)",
        "facets": "INSERT OR IGNORE INTO facets VALUES (?, ?)",
        "paused": "INSERT INTO pauses VALUES (?, ?, ?)",
        "resumed": "DELETE FROM pauses WHERE saga = ? AND service = ?",
        "owners": "INSERT OR REPLACE INTO partitions VALUES (?, ?, ?, ?)",
        "shards": "INSERT OR REPLACE INTO shards VALUES (?, ?, ?, ?, ?)",
        "stores": "INSERT OR REPLACE INTO stores VALUES (?, ?, ?)",
        "meta": SET_META,
    }

    def __init__(self, path: Path, run: str, **options: Any) -> None:
        super().__init__(path, LOG_KIND, run, **options)
        with self._checking():
            self._check_tail()

    def recover(self) -> LogMemory:
        with refuse_damaged(self._path):
            return super().recover()

    def write(self, changes: LogChanges) -> None:
        # These two tables have no column for the transaction
        records, keys = [row[:3] for row in changes.records], [row[:2] for row in changes.keys]
        self._write(replace(changes, records=records, keys=keys))

    def purge(self, watermark_ms: int, acts_before_ms: int, limit: int) -> int:
        forgotten = self._forget_transactions(watermark_ms, limit)
        self._compact(watermark_ms, 4 * limit)
        self._execute(FORGET_ACTS, [(acts_before_ms, limit)])
        return forgotten

    def _forget_transactions(self, watermark_ms: int, limit: int) -> int:
        """Delete ended transactions below the watermark; returns how many.

        Their records are deleted by `_compact`, except for those that it has passed over.
        """
        base: int = self.meta("base_sequence")
        rows = self.sql.rows(
            "SELECT txn, key, begun_sequence, decided_sequence, ended_sequence FROM transactions "
            "WHERE txn < ? AND ended_sequence > 0 AND ended_ms < ? "
            "AND txn NOT IN (SELECT txn FROM resolutions WHERE awaited > 0) ORDER BY txn LIMIT ?",
            (oldest_id(watermark_ms), watermark_ms, limit),
        )
        forgotten = [(txn,) for txn, *_ in rows]
        kept = [
            (sequence,) for _, _, *sequences in rows for sequence in sequences if sequence < base
        ]
        passed = [txn for txn, _, begun_sequence, *_ in rows if begun_sequence < base]
        kept += [
            row
            for row in self.sql.rows_in("SELECT sequence FROM parkings WHERE txn IN", passed)
            if row[0] < base
        ]
        self._execute("DELETE FROM records WHERE sequence = ?", kept)
        self._execute("DELETE FROM transactions WHERE txn = ?", forgotten)
        self._forget_buckets([txn for txn, *_ in rows])
        self._execute("DELETE FROM parkings WHERE txn = ?", forgotten)
        self._execute("DELETE FROM resolutions WHERE txn = ?", forgotten)
        self._execute(
            "DELETE FROM keys WHERE digest = ?", [(digest_of_key(key),) for _, key, *_ in rows]
        )
        return len(forgotten)

    def _forget_buckets(self, forgotten: Sequence[str]) -> None:
        """Delete the time index's buckets that have no transaction left."""
        query = "SELECT 1 FROM transactions WHERE txn >= ? AND txn < ? LIMIT 1"
        buckets = {txn[:BUCKET_DIGITS] for txn in forgotten}
        emptied = [one for one in buckets if not self.sql.rows(query, (one, one + AFTER_HEX))]
        if emptied:
            self._execute(
                "DELETE FROM facets WHERE facet = ? AND stretch = ?",
                [(term, bucket) for term in index_terms(self.sql) for bucket in emptied],
            )

    def _compact(self, watermark_ms: int, limit: int) -> None:
        """Pass over up to `limit` of the oldest records, and delete those of deleted transactions.

        The others (of a transaction that is parked for weeks) remain below the base, and are
        deleted with their transaction. Only the index shows whether one of them is missing.
        """
        base: int = self.meta("base_sequence")
        rows = self.sql.rows(
            "SELECT sequence, data FROM records WHERE sequence >= ? ORDER BY sequence LIMIT ?",
            (base, limit),
        )
        of = {sequence: decode_record(data).record.transaction for sequence, data in rows}
        known = {
            row[0]
            for row in self.sql.rows_in(
                "SELECT txn FROM transactions WHERE txn IN", list(dict.fromkeys(of.values()))
            )
        }
        oldest = oldest_id(watermark_ms)
        passed = list(
            takewhile(lambda sequence: of[sequence] < oldest or of[sequence] not in known, of)
        )
        self._execute(
            "DELETE FROM records WHERE sequence = ?",
            [(sequence,) for sequence in passed if of[sequence] not in known],
        )
        self._execute(SET_META, [("base_sequence", base + len(passed))])


class SqliteLogSnapshot(SqliteSnapshot):
    """One snapshot of the log's database."""

    def _check(self) -> None:
        if self.meta.get("kind") != LOG_KIND:
            raise self.damaged(f"it is not a transaction log but {self.meta.get('kind')!r}")
        check_readable(self.connection, self._path, LOG_MIGRATIONS)
