"""Rebuilds a database so that its files keep no trace of deleted content.

SQLite leaves old content in free pages, in the unused parts of pages and in the write-ahead log.
`secure_delete` covers neither the log nor content that was deleted before the option was set.
`VACUUM` followed by a truncating checkpoint covers all of these, and is atomic.
"""

import sqlite3
from contextlib import closing
from typing import Final

from raytx.orchestrator.storage.sqlite.checkpoint import readers_of
from raytx.orchestrator.storage.sqlite.database import OwnedDatabase
from raytx.orchestrator.storage.sqlite.disk_failure import is_full

# How long the owner waits for readers to leave the write-ahead log.
READERS_MS_MAX: Final = 300


class Compaction:
    """Compacts a database for its owner. `is_running` may be read from any thread."""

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
