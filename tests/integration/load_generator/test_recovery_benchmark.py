"""The recovery benchmark runs to completion; timings are not checked."""

from __future__ import annotations

import pytest

from benchmarks.paired_runs import execute
from benchmarks.run_plan import Plan


@pytest.mark.slow
def test_orders_that_are_open_at_the_kill_all_commit() -> None:
    measured = execute(Plan(orders=20, warm_up=2, kill=True))
    assert (measured.ok, measured.committed) == (True, 20), measured.notes
    assert "kill_to_restart_s" in measured.figures
