"""`raytx test` says at its start if the minimum of work will exceed `--seconds`."""

from math import inf

import pytest

from raytx import patience
from raytx.testing import budget
from raytx.testing.minimum import Stage, in_stage, overrun


@pytest.fixture(autouse=True)
def idle_machine(monkeypatch) -> None:
    monkeypatch.setattr(patience, "slowdown", lambda: 1.0)


@pytest.mark.parametrize(("seconds", "flows"), [(1, 0), (30, 1), (60, 4), (inf, 100)])
def test_a_minimum_that_fits_needs_no_warning(seconds, flows) -> None:
    assert overrun(seconds, flows, processes=2) == ""


def test_the_expected_time_grows_with_the_flows_and_the_load(monkeypatch) -> None:
    assert overrun(5, 1, processes=1).endswith("about 20 s instead of 5 s")
    assert "about 40 s instead of 30 s: for a quicker test" in overrun(30, 4, processes=2)
    monkeypatch.setattr(patience, "slowdown", lambda: 3.0)
    assert "about 110 s instead of 60 s" in overrun(60, 4, processes=2)


def test_progress_names_its_stage_but_an_empty_line_stays_empty() -> None:
    lines = []
    with budget.within(budget.Budget(report=lines.append)), in_stage(Stage.FIRST_FAULTS):
        budget.checkpoint("book: crash sweep")
        budget.checkpoint()
    assert lines == ["minimum, stage 3 of 3: book: crash sweep", ""]
