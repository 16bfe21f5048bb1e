"""Turns, batches, several arguments and awaited `perform_` steps, beside other features.

These are the pairs that the flows of `simulation/generated_mixed.py` do not reach.
"""

from datetime import UTC, datetime

import pytest

from integration.bookshelf_app import DAY, app, job_of, report, run
from raytx import App, BatchResult, DefiniteError, Saga, Schedule, Step
from raytx.testing import given

NOW = datetime(2030, 1, 1, tzinfo=UTC)
TWO_LOANS = [job_of("lend"), job_of("lend")]


@pytest.mark.parametrize(
    ("job", "problem"),
    [
        (job_of("gathered turn"), "take it outside of any tx.attempt, tx.gather or subflow"),
        (job_of("subflow", inner=[job_of("turn")]), "outside of any tx.attempt, tx.gather or sub"),
        (job_of("subflow", inner=[job_of("pay")]), "so a subflow cannot await it"),
        (job_of("subflow", inner=TWO_LOANS), "takes one argument, but got 2"),
    ],
)
def test_a_flow_is_told_why_it_cannot_combine_them(job, problem) -> None:
    ended = given(app).submitted(run, job, key="k", deadline_ms=1_000).expect("ABORTED")
    assert problem in ended._outcome("k").message


@pytest.mark.parametrize(
    ("service", "operation", "problem"),
    [
        ("bank", "pay", "must have prepare, commit and rollback"),
        ("raytx_turns", "turn", "is a Turns, which only flows can use"),
    ],
)
def test_a_saga_is_told_why_it_cannot_use_them(service, operation, problem) -> None:
    step = Step(name=operation, service=service, request=lambda _: None, compensation="undo")
    with pytest.raises(DefiniteError, match=problem):
        App(flows=[run, Saga(name="wrong", input=BatchResult, steps=[step])])


@pytest.mark.parametrize(
    ("job", "lent"),
    [
        (job_of("gathered batch", inner=TWO_LOANS), 6),
        (job_of("batch", inner=TWO_LOANS, then="tally"), 6),
        (job_of("subflow", inner=[job_of("lend", "hold")]), 2),
        # A subflow commits at once, so its batch runs although its parent aborts.
        (job_of("subflow", "abort", inner=[job_of("batch", inner=TWO_LOANS)]), 4),
    ],
)
def test_each_step_runs_once(job, lent) -> None:
    assert given(app).submitted(run, job).run().stored("shelf") == {"lent": lent}


def test_a_delayed_flow_waits_for_its_turn_and_then_starts_its_batch() -> None:
    scenario = given(app, now=NOW).submitted(run, job_of("turn", "sleep"))
    job = job_of("turn", "pay", "batch", inner=TWO_LOANS)
    assert scenario.submitted(run, job, at=NOW + DAY).run().value("all") == (2, {})


@pytest.mark.parametrize(("overlap", "days"), [("allow", [1, 2]), ("skip", [1]), ("queue", [1])])
def test_a_scheduled_run_lasts_as_long_as_its_batch(overlap, days) -> None:
    job = job_of("batch", inner=[job_of("sleep")])
    nightly = Schedule("nightly", run, cron="0 2 * * *", input=lambda _: job, overlap=overlap)
    scenario = given(App(flows=[run, report], schedules=[nightly]), now=NOW)
    runs = [key for key in scenario.lasting(2 * DAY).run().started if key.startswith("nightly/")]
    assert runs == [f"nightly/2030-01-0{day}T02:00:00Z" for day in days]
