"""Shared by the tests of `timeline/chart.py` in tests/unit and tests/cpu."""

from __future__ import annotations

import io

import msgspec
from rich.console import Console

from raytx.admin.timeline.history import Timeline
from raytx.admin.timeline.steps import StepView
from raytx.cli.show import Waterfall

BEGAN = 1_700_000_000_000
VIEW = Timeline(
    "0" * 32,
    "key",
    "buy",
    version=1,
    state="COMMITTED",
    business_key="",
    began_ms=BEGAN,
    deadline_ms=BEGAN + 30_000,
    decision="COMMIT",
    decided_ms=BEGAN + 40,
    ended_ms=BEGAN + 80,
    code="",
    message="",
    service="",
    step="",
    attempts=1,
    recoveries=0,
    parked=[],
    input=None,
    steps=[],
    events=[],
    notes=[],
)
HOLD = StepView(
    "hold",
    "stock",
    "hold",
    "COMMITTED",
    attempts=1,
    request={},
    prepared_ms=BEGAN + 10,
    finished_ms=BEGAN + 50,
)
SHIP = StepView(
    "ship",
    "post",
    "ship",
    "COMMITTED",
    attempts=2,
    request={},
    prepared_ms=BEGAN + 30,
    finished_ms=BEGAN + 60,
    after=["hold"],
)


def view(*steps: StepView, **changes: object) -> Timeline:
    return msgspec.structs.replace(VIEW, steps=list(steps), **changes)


def drawn(found: Timeline, width: int = 80, encoding: str = "utf-8") -> str:
    sheet = io.TextIOWrapper(io.BytesIO(), encoding=encoding, newline="\n")
    Console(file=sheet, width=width).print(Waterfall(found, BEGAN + 1_000))
    sheet.seek(0)
    return "\n".join(line.rstrip() for line in sheet.read().splitlines())
