"""Shows a journal as SQLite tables, so that code which reads SQL can run on any simulation."""

# ruff: noqa: S608, SLF001 - the tables are filled by the SQLite engine's own statements

from __future__ import annotations

from collections.abc import Iterator, Sequence
from operator import is_
from typing import Any

from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.log_rows import EXPIRED_COMMIT
from raytx.storage.memory.journal import Journal
from raytx.storage.memory.tables import JournalEntry
from raytx.storage.migrations.sqlite_steps import LOG_MIGRATIONS, STORE_MIGRATIONS
from raytx.storage.sql_tables import COMMITS
from raytx.storage.sqlite import schema
from raytx.storage.sqlite.database import scratch_database
from raytx.storage.sqlite.migrations import FIRST_SCHEMA, migrate
from raytx.storage.sqlite.tables import (
    SPEND_KEY,
    SqliteLogTables,
    SqliteServiceTables,
    SqliteSql,
    keys_to_spend,
)
from raytx.storage.tables import PURGED, Columns, StoreSnapshot

_META = "CREATE TABLE meta (name TEXT PRIMARY KEY, value);"
_BY_TRANSACTION = ("transactions", "parkings", "flow_records", "resolutions", "raytx_labels")


class JournalSql(SqliteSql, StoreSnapshot):
    """A journal's contents at the last `renew`. The records of purged transactions remain.

    All readers share one instance, so a reader must finish before the next simulated event.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._is_log = journal.name == "log"
        self._create()

    def stream(self, query: str, values: Sequence[Any] = ()) -> Iterator[Columns]:
        return iter(self.rows(query, values))

    def renew(self) -> None:
        entries = self._journal.entries
        if sum(map(is_, self._applied, entries, strict=False)) < len(self._applied):
            # The journal has lost entries that the tables have.
            self.connection.close()
            self._create()
        for entry in entries[len(self._applied) :]:
            if entry.purged:
                if self._is_log:
                    self._purge_log(entry.purged)
                else:
                    self._purge_ledger(entry.purged)
            if entry.changes is not None:
                self._write(entry.changes)
            self._applied.append(entry)
        self.meta = dict(self.rows("SELECT name, value FROM meta"), uuid=self._journal.name)

    def damaged(self, reason: str) -> DefiniteError:
        return DefiniteError(ErrorCode.STORE_REFUSED, f"{self._journal.name}: {reason}")

    def close(self) -> None:
        """Keep the tables for the next reader."""

    def _create(self) -> None:
        self._applied: list[JournalEntry] = []
        self.connection = scratch_database()
        first = schema.LOG_SCHEMA if self._is_log else schema.SCHEMA_SQL
        self.connection.executescript(f"PRAGMA journal_mode = OFF; BEGIN; {_META} {first}")
        later = LOG_MIGRATIONS if self._is_log else STORE_MIGRATIONS
        migrate(self.connection, FIRST_SCHEMA, later)

    def _write(self, changes: Any) -> None:
        tables = SqliteLogTables if self._is_log else SqliteServiceTables
        for name, statement in tables._STATEMENTS.items():
            if rows := getattr(changes, name):
                # Some rows end with a column that only PostgreSQL stores.
                width = statement.count("?")
                self.connection.executemany(statement, [row[:width] for row in rows])

    def _purge_log(self, purged: tuple[list[str], list[int]]) -> None:
        transactions, acts = purged
        expired = self.rows_in(f"SELECT decided_sequence {COMMITS} AND txn IN", transactions)
        if expired := expired + self.rows(
            "SELECT value FROM meta WHERE name = ?", [EXPIRED_COMMIT]
        ):
            self.rows("INSERT OR REPLACE INTO meta VALUES (?, ?)", [EXPIRED_COMMIT, *max(expired)])
        begun = self.rows_in("SELECT begun_sequence FROM transactions WHERE txn IN", transactions)
        self.connection.executemany(SPEND_KEY, keys_to_spend(self, transactions))
        self.rows_in("DELETE FROM keys WHERE begun_sequence IN", [row[0] for row in begun])
        for table in _BY_TRANSACTION:
            self.rows_in(f"DELETE FROM {table} WHERE txn IN", transactions)
        self.connection.executemany("DELETE FROM acts WHERE number = ?", zip(acts))

    def _purge_ledger(self, steps: list[tuple[str, str]]) -> None:
        self.connection.executemany("DELETE FROM ledger WHERE txn = ? AND step = ?", steps)
        self.rows("INSERT OR REPLACE INTO meta VALUES (?, 1)", [PURGED])
