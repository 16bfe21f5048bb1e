"""The catalogue of failures: each failure, the required result, and how often it occurred.

The rows are in failure_catalogue.toml, from which tests/chaos/README.md is generated. Numbers are
stable; a gap is a row that was merged into another. A failure is counted by code that has observed
it, never because an option was on.
"""

from __future__ import annotations

import json
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final

import msgspec

# The most rows that may have a reason why they need not occur
REASONS_MAX = 5


class Made(Enum):
    """Where a failure is made to happen."""

    # Random schedules.
    SIMULATOR = "simulator"
    # The crash sweep: every point, every message.
    SWEEP = "sweep"
    # A test of the default run.
    TEST = "test"
    # A long run on real processes.
    CHAOS = "chaos"


@dataclass(frozen=True, slots=True)
class Failure:
    """One failure."""

    number: str
    happens: str
    correct: str
    made: tuple[Made, ...]
    command: str = ""
    reason: str = ""


def _read_rows() -> dict[str, Failure]:
    tables = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    return {
        number: msgspec.convert({"number": number, **table}, Failure)
        for number, table in tables.items()
    }


ROWS: Final = _read_rows()


class Marks:
    """`counts` has the rows of the catalogue that occurred in one run, and how often."""

    def __init__(self, counts: Mapping[str, int] | None = None) -> None:
        self.counts: dict[str, int] = {}
        self.add(counts or {})

    def __repr__(self) -> str:
        return f"Marks({self.counts})"

    def fire(self, row: str, times: int = 1) -> None:
        """Count a row; raises `KeyError` if the catalogue does not have it."""
        if row not in ROWS:
            raise KeyError(f"the catalogue of failures has no row {row!r}")
        self.counts[str(row)] = self.counts.get(row, 0) + times

    def add(self, counts: Mapping[str, int]) -> None:
        for row, times in counts.items():
            self.fire(row, times)

    def to_file(self, path: Path, by: str) -> None:
        """Append the counts as one line; several processes may write to one file at once."""
        line = json.dumps({"by": by, "marks": self.counts})
        with path.open("a", encoding="utf-8") as file:
            file.write(line + "\n")
