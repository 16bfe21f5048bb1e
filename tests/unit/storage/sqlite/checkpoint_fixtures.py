"""Shared by the tests of `checkpoint.py` in tests/unit and tests/system."""

from __future__ import annotations

from pathlib import Path

import pytest

from raytx.storage.sqlite.database import OwnedDatabase, create_database

SCHEMA = "CREATE TABLE items (name TEXT PRIMARY KEY);"
PAGES = 40


@pytest.fixture
def database(tmp_path: Path) -> OwnedDatabase:
    path = tmp_path / "shop.sqlite"
    create_database(path, SCHEMA, "shop")
    found = OwnedDatabase(path, "shop", "run", reserved_bytes=0)
    found.wal.limit(PAGES)
    return found


def put(database: OwnedDatabase, first: int, count: int = 10) -> None:
    database.begin()
    rows = [(f"{number:05} {'x' * 2_000}",) for number in range(first, first + count)]
    database.connection.executemany("INSERT INTO items VALUES (?)", rows)
    database.commit()


def wal_bytes(database: OwnedDatabase) -> int:
    return database.path.with_name("shop.sqlite-wal").stat().st_size
