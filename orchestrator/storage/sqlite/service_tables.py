"""A service's tables in SQLite: their schema, how they are written and purged."""

# ruff: noqa: D102 - the port explains the methods

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, Final

from raytx.orchestrator.core.ids import oldest_id
from raytx.orchestrator.storage.sql_tables import SqlServiceTables
from raytx.orchestrator.storage.sqlite.database import create_database
from raytx.orchestrator.storage.sqlite.disk import REAL_FILES, Files
from raytx.orchestrator.storage.sqlite.migrations import Migration, check_readable, statements
from raytx.orchestrator.storage.sqlite.tables import SET_META, SqliteSnapshot, SqliteTables
from raytx.orchestrator.storage.tables import (
    LEDGER_COLUMNS,
    OPEN_STATES,
    PURGED,
    Columns,
    ServiceChanges,
    service_kind,
)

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
# Rows purged per batch, few enough not to delay it
PURGE_ROWS_MAX = 256
_ROW = f"INTO ledger ({LEDGER_COLUMNS}) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
_PURGEABLE = (
    "SELECT txn, step, state FROM ledger WHERE (txn, step) > (?, ?) AND txn < ? "
    "ORDER BY txn, step LIMIT ?"
)
_START: Final = ("", "")


def create_store(path: Path, service: str, files: Files = REAL_FILES) -> str:
    """Create a service's database, never over existing data.

    It is durable when this returns, and may be called again after a crash.

    Returns:
        Its uuid.

    Raises:
        DefiniteError: E_STORE_REFUSED or E_DATA_DIR.
    """
    return create_database(path, SCHEMA_SQL, service_kind(service), files, STORE_MIGRATIONS)


class SqliteServiceTables(SqliteTables, SqlServiceTables):
    """A service's database, open for its owner; arguments and errors as of `SqliteTables`."""

    _MIGRATIONS = STORE_MIGRATIONS
    _STATEMENTS: ClassVar[Mapping[str, str]] = {
        "new": f"INSERT {_ROW}",
        "finished": "UPDATE ledger SET state = ?, attempts = ?, finished_ms = ?, crc = ? "
        "WHERE txn = ? AND step = ?",
        "replaced": f"INSERT OR REPLACE {_ROW}",
        "values": "INSERT OR REPLACE INTO state VALUES (?, ?, ?)",
        "deleted": "DELETE FROM state WHERE key = ?",
        "epochs": "INSERT OR REPLACE INTO epochs VALUES (?, ?)",
        "meta": SET_META,
    }

    def __init__(self, path: Path, service: str, run: str, **options: Any) -> None:
        super().__init__(path, service_kind(service), run, **options)
        # Up to this key, only open and exempt rows are left
        self._purged_to: tuple[str, str] = _START
        self._exempt: Collection[str] = ()
        self._has_deleted = False
        with self._checking():
            self.newest_transaction()

    def values(self, keys: Sequence[str]) -> list[Columns]:
        # What a handler asks for, several times an order
        if len(keys) == 1:
            return self.sql.rows("SELECT key, value, crc FROM state WHERE key = ?", keys)
        return super().values(keys)

    def write(self, changes: ServiceChanges) -> None:
        self._write(changes)
        # The purge has passed these rows while they were open or not there: it goes back to them
        written = [row[0] for row in changes.new + changes.replaced]
        written += [row[4] for row in changes.finished]
        if written:
            self._purged_to = min(self._purged_to, (min(written), ""))

    def commit(self) -> None:
        super().commit()
        self._has_deleted = False

    def rollback(self) -> None:
        if self._has_deleted:
            self._purged_to, self._has_deleted = _START, False
        super().rollback()

    def purge(self, watermark_ms: int, exempt: Collection[str]) -> bool:
        if exempt is not self._exempt and any(txn not in exempt for txn in self._exempt):
            # Rows that were exempt may be purged now
            self._purged_to = _START
        self._exempt, end = exempt, oldest_id(watermark_ms)
        if self._purged_to[0] >= end:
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
            self._execute(SET_META, [(PURGED, 1)])
        self._purged_to = found[-1][:2] if len(found) == PURGE_ROWS_MAX else (end, "")
        return bool(gone)


class SqliteServiceSnapshot(SqliteSnapshot):
    """One snapshot of a service's database."""

    def _check(self) -> None:
        check_readable(self.connection, self._path, STORE_MIGRATIONS, oldest=READABLE_SCHEMA)
        self.connection.text_factory = _text


def _text(stored: bytes) -> str:
    """Decode text also where damage has made it invalid UTF-8; its checksum shows the damage."""
    return stored.decode("utf-8", "backslashreplace")
