"""Logs that count how much work their database does."""

from __future__ import annotations

from pathlib import Path
from typing import override

from raytx.storage.engines import place_at
from raytx.storage.sqlite.disk import RealFiles
from raytx.storage.sqlite.tables import SqliteLogTables

_ROWS_READ = """
SELECT ((SELECT sum(seq_tup_read) FROM pg_stat_user_tables WHERE schemaname = current_schema())
    + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes WHERE schemaname = current_schema())
)::int"""


class CountedSqlite(RealFiles):
    """Counts the instructions of SQLite's virtual machine."""

    def __init__(self, place) -> None:
        self._path = place.log_path
        self._count = 0

    @override
    def connect(self, path, mode):
        connection = super().connect(path, mode)
        connection.set_progress_handler(self._tick, 100)
        return connection

    def open_log(self, run: str):
        return SqliteLogTables(self._path, run, files=self)

    def work(self, _log) -> int:
        return self._count

    def _tick(self) -> None:
        self._count += 1


class CountedPostgres:
    def __init__(self, place) -> None:
        self.open_log = place.open_log

    def work(self, log) -> int:
        return rows_read(log.store.tables)


def rows_read(tables) -> int:
    """The rows and index entries that the server has read."""
    if tables.value("SELECT to_regproc('pg_stat_force_next_flush') IS NOT NULL"):
        tables.rows("SELECT pg_stat_force_next_flush()")
    else:
        # A session of PostgreSQL 14 reports every 500 ms at most, and reads counts just as old.
        for _ in range(2):
            tables.rows("SELECT pg_sleep(0.6)")
    return tables.value(_ROWS_READ)


def new_place(data: Path | str):
    place = place_at(data)
    place.prepare()
    place.create_stores(["stock"])
    return place
