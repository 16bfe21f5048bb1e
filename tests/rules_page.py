"""Reads the data from which the tables of the manual's page of rules are generated."""

import tomllib
from pathlib import Path

_TABLES = tomllib.loads(Path(__file__).with_name("rules.toml").read_text())


def table(name: str) -> dict[str, list[str]]:
    """Return each row's cells by the row's id, without the first cell, which describes the row."""
    return {row: cells[1:] for row, cells in _TABLES[name]["rows"].items()}


def kind_and_options(row: str) -> tuple[str, dict[str, int]]:
    """Return the kind of transaction and the flow's options for a row of the table of locks."""
    kind = row.removesuffix("_with_longer_deadline")
    return kind, {} if kind == row else {"deadline_ms": 600_000}
