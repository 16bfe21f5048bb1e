"""Creates an empty log and an empty store for the `Shelf` service on each engine."""

from __future__ import annotations

import uuid
from pathlib import Path

from conformance.shelf import SHELF
from property.memory_directory import RESERVED_BYTES, memory_directory
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.engines import place_at
from raytx.storage.memory.journal import Journal
from raytx.storage.memory.log_tables import MemoryLogTables
from raytx.storage.memory.service_tables import MemoryServiceTables
from raytx.storage.sqlite.readers import SqliteLogSnapshot, SqliteServiceSnapshot
from raytx.storage.sqlite.schema import create_log, create_store
from raytx.storage.sqlite.tables import SqliteLogTables, SqliteServiceTables

RUN = "run"
HOUR_MS = 3_600_000
DAY_MS = 86_400_000
# Ten seconds before midnight
START_MS = 19_700 * DAY_MS - 10_000
# Strings that an engine might escape, truncate, case-fold or sort differently.
TEXTS = (
    "a",
    "B",
    "a ",
    "a\0",
    "a\0b",
    "a\1",
    "a\1\1",
    "a\1\2",
    "\0",
    "é",
    "e\u0301",
    "\uffff",
    "🛒",
    "NULL",
    "'?%s\\\"{,}",
)


class MemoryEngine:
    # How long data may remain after it has expired.
    purge_lag_ms = 0
    # Whether an owner can keep running alongside its successor. A file lock prevents this.
    has_zombies = True

    def __init__(self) -> None:
        self._log = Journal("log")
        self._service = Journal(SHELF.name)

    def open_log(self):
        return MemoryLogTables(self._log, RUN)

    def open_service(self):
        return MemoryServiceTables(self._service, RUN)

    def read_log(self) -> None:
        """A `LogReader` needs SQL."""

    def read_service(self):
        return SHELF.local_reader(self._service)

    def close(self) -> None: ...


class SqliteEngine:
    purge_lag_ms = 0
    has_zombies = False

    def __init__(self) -> None:
        self._directory = memory_directory()
        self._log, self._service = (
            Path(self._directory.name, f"{one}.sqlite") for one in ("log", "shelf")
        )
        create_log(self._log)
        create_store(self._service, SHELF.name)

    def open_log(self):
        return SqliteLogTables(self._log, RUN, reserved_bytes=RESERVED_BYTES)

    def open_service(self):
        return SqliteServiceTables(self._service, SHELF.name, RUN, reserved_bytes=RESERVED_BYTES)

    def read_log(self):
        return LogReader(SqliteLogSnapshot(self._log))

    def read_service(self):
        return SHELF.reader(SqliteServiceSnapshot(self._service))

    def close(self) -> None:
        self._directory.cleanup()


class PostgresEngine:
    purge_lag_ms = DAY_MS + HOUR_MS
    has_zombies = True

    def __init__(self, server_url: str) -> None:
        self._place = place_at(f"{server_url}&schema=t{uuid.uuid4().hex[:12]}")
        self._place.create_stores([SHELF.name])

    def open_log(self):
        return self._place.open_log(RUN)

    def open_service(self):
        return self._place.open_service(SHELF.name, RUN)

    def read_log(self):
        return LogReader(self._place.read_log())

    def read_service(self):
        return SHELF.reader(self._place.read_service(SHELF.name))

    def close(self) -> None: ...


def same(what: str, found: object, expected: object) -> None:
    """Assert that two values are equal; for lists, show the first difference."""
    if found != expected and isinstance(found, list) and isinstance(expected, list):
        for number, pair in enumerate(zip(found, expected, strict=False)):
            same(f"{what} [{number}]", *pair)
    assert found == expected, f"{what}\n   found {found!r}\nexpected {expected!r}"


def check_successor(tables, predecessor) -> None:
    same("uuid", tables.uuid, predecessor.uuid)
    same("restarts", tables.restarts, predecessor.restarts + 1)
    assert tables.epoch > predecessor.epoch, "the owner's epoch does not rise"
