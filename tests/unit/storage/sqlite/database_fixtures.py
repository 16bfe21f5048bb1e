"""Shared by the tests of `database.py` in tests/unit and tests/system."""

from __future__ import annotations

from pathlib import Path

import pytest

from raytx.storage.sqlite.database import create_database, open_reader

SCHEMA = "CREATE TABLE items (name TEXT PRIMARY KEY);"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    found = tmp_path / "data" / "shop.sqlite"
    create_database(found, SCHEMA, "shop")
    return found


def items(path: Path) -> list[str]:
    reader = open_reader(path)
    try:
        return [row[0] for row in reader.execute("SELECT name FROM items ORDER BY name")]
    finally:
        reader.close()
