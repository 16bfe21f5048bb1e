"""The tests of `timeline/chart.py` that take seconds of CPU time."""

from __future__ import annotations

import re

import pytest

from unit.admin.timeline_chart_fixtures import BEGAN, HOLD, SHIP, drawn, view


@pytest.mark.parametrize("width", [80, 100, 200])
@pytest.mark.parametrize("decision", ["COMMIT", "ABORT"])
def test_the_marks_of_decision_and_end_never_overlap(decision: str, width: int) -> None:
    for decided_ms in range(81):
        found = view(HOLD, SHIP, decision=decision, decided_ms=BEGAN + decided_ms)
        marks = drawn(found, width).splitlines()[1].strip()
        assert re.fullmatch(rf"\|{decision} *\|ended|{decision}\|( *\|)?ended", marks)
