"""The catalogue of failures: each failure, the required result, and how often it occurred.

The rows are in failure_catalogue.toml, from which tests/chaos/README.md is generated. Code refers
to a failure by name, while reports use its stable number. A failure is counted only when code
observes it, never merely because an option was enabled.
"""

from __future__ import annotations

import json
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final, override

import msgspec

# The tests must produce every failure, except for at most this many that state a reason.
REASONS_MAX = 5


class Made(Enum):
    """The kind of test that provokes a failure."""

    # Random schedules.
    SIMULATOR = "simulator"
    # The crash sweep, which covers every crash point and every message.
    SWEEP = "sweep"
    # A test in the default test run.
    TEST = "test"
    # A long run on real processes.
    CHAOS = "chaos"


@dataclass(frozen=True, slots=True)
class Failure:
    """One failure."""

    name: str
    number: str
    happens: str
    correct: str
    made: tuple[Made, ...]
    command: str = ""
    reason: str = ""


def _read_failures() -> dict[str, Failure]:
    tables = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    return {name: msgspec.convert({"name": name, **row}, Failure) for name, row in tables.items()}


FAILURES: Final = _read_failures()
# The same failures, keyed by number.
ROWS: Final = {failure.number: failure for failure in FAILURES.values()}


class Marks:
    """How often each failure occurred in a run; `counts` is keyed by the failure's number."""

    def __init__(self, counts: Mapping[str, int] | None = None) -> None:
        self.counts: dict[str, int] = {}
        self.add(counts or {})

    @override
    def __repr__(self) -> str:
        return f"Marks({self.counts})"

    def fire(self, row: str, times: int = 1) -> None:
        """Count a failure by its name or number; raises `KeyError` if there is no such failure."""
        failure = FAILURES.get(row) or ROWS.get(row)
        if failure is None:
            raise KeyError(f"the catalogue of failures has no row {row!r}")
        self.counts[failure.number] = self.counts.get(failure.number, 0) + times

    def add(self, counts: Mapping[str, int]) -> None:
        for row, times in counts.items():
            self.fire(row, times)

    def to_file(self, path: Path, by: str) -> None:
        """Append the counts as one line; several processes may write to one file at once."""
        line = json.dumps({"by": by, "marks": self.counts})
        with path.open("a", encoding="utf-8") as file:
            file.write(line + "\n")
