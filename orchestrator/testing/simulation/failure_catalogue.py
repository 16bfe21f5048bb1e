"""The catalogue of failures: what can go wrong, what must be the result, and where it is tested.

The rows are in failure_catalogue.toml, from which tests/chaos/README.md is generated, and
`failure_marks` counts those that occurred. Numbers are stable; a gap is a row that was merged into
another one.
"""

from __future__ import annotations

import tomllib
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final

import msgspec

# At most so many rows may have a reason why they need not occur.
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
class Row:
    """One failure.

    Attributes:
        number: its stable name.
        happens: what goes wrong.
        correct: what must be the result.
        made: where it is made to happen.
        command: the chaos run that makes it, where nothing quicker does.
        reason: why it may not have occurred; "" = it must have.
    """

    number: str
    happens: str
    correct: str
    made: tuple[Made, ...]
    command: str = ""
    reason: str = ""


def _read_rows() -> dict[str, Row]:
    tables = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    return {
        number: msgspec.convert({"number": number, **table}, Row)
        for number, table in tables.items()
    }


ROWS: Final = _read_rows()
