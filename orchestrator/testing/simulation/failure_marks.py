"""Counts of failures: which rows of the catalogue have occurred, how often, and in which run.

A failure is counted by code that has observed it, never because an option was on. Counts of many
runs and processes are collected in one file with a JSON line each.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

from raytx.orchestrator.testing.simulation.failure_catalogue import ROWS


class Marks:
    """How often each row of the catalogue occurred in one run.

    Attributes:
        counts: by row; only rows that occurred.
    """

    __slots__ = ("counts",)

    def __init__(self, counts: Mapping[str, int] | None = None) -> None:
        self.counts: dict[str, int] = {}
        self.add(counts or {})

    def __repr__(self) -> str:
        return f"Marks({self.counts})"

    def fire(self, row: str, times: int = 1) -> None:
        """Count a row.

        Raises:
            KeyError: the catalogue has no such row.
        """
        if row not in ROWS:
            raise KeyError(f"the catalogue of failures has no row {row!r}")
        self.counts[row] = self.counts.get(row, 0) + times

    def add(self, counts: Mapping[str, int]) -> None:
        """Add the counts of another run.

        Raises:
            KeyError: the catalogue has no such row.
        """
        for row, times in counts.items():
            self.fire(row, times)

    def to_file(self, path: Path, by: str) -> None:
        """Append the counts as one line; several processes may write to one file at once.

        Args:
            path: created if it does not exist.
            by: a description of the run.
        """
        line = json.dumps({"by": by, "marks": self.counts})
        with path.open("a", encoding="utf-8") as file:
            file.write(line + "\n")
