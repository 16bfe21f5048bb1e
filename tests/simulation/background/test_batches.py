"""`tx.start_all` starts each child once, and `then` once, with true counts."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest
from pydantic import BaseModel

from raytx import Abort, App, BatchResult, Flow, Service, State, Turns, Tx
from raytx.application import batch_flow
from raytx.definitions.batch import Batch, ChildPositions
from raytx.orchestrator.shard import batch_steps
from raytx.testing import Simulator, Workload, given
from raytx.wire.identities import child_identity, child_mark
from raytx.wire.sends import StartStep
from samples import sample
from simulation.clean_runs import run_clean

SECOND = timedelta(seconds=1)
DAY = timedelta(days=1)


class Job(BaseModel):
    name: str
    code: str = ""
    sleep_s: int = 0


class Run(BaseModel):
    name: str = "run"
    jobs: list[Job] = []
    aborts: bool = False


class Report(BatchResult):
    name: str


class Notes(Service):
    name = "notes"

    def prepare_write(self, state: State, name: str) -> None:
        state[name] = state.get(name, 0) + 1

    def commit_write(self, state: State, name: str, result: None) -> None: ...

    def rollback_write(self, state: State, name: str, result: None) -> None:
        state[name] -= 1


notes = Notes()
turns = Turns()


@Flow.define(services=[turns, notes])
async def work(tx: Tx, job: Job) -> None:
    if job.sleep_s:
        await tx.sleep(job.sleep_s * SECOND)
    await turns.take(tx, job.name[-1])
    await tx.step(notes.prepare_write, job.name)
    if job.code:
        raise Abort(job.code)


@Flow.define(services=[])
async def report(tx: Tx, result: Report) -> Report:
    return result


def example(n: int) -> Run:
    jobs = [Job(name=f"{n}a"), Job(name=f"{n}b", code="NO"), Job(name=f"{n}-a", sleep_s=2)]
    return Run(name=f"run-{n}", jobs=jobs)


@Flow.define(services=[], example=example)
async def run(tx: Tx, given: Run) -> None:
    jobs = {job.name: job for job in given.jobs}
    tx.start_all(work, jobs, key=f"{given.name}/report", then=report, input={"name": given.name})
    if given.aborts:
        raise Abort("NOT_NOW")


APP = App(flows=[run, work, report])
JOBS = [Job(name="a"), Job(name="b", code="NO"), Job(name="c", sleep_s=3), Job(name="d", code="NO")]
REPORT = Report(name="run", committed=2, aborted={"NO": 2}, aborted_keys=["b", "d"])


def batch_of(jobs, shards: int = 1):
    return given(APP, shards=shards).submitted(run, Run(jobs=jobs), key="parent")


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("chunk", [1, 500])
def test_then_gets_the_counts_once_all_children_have_ended(shards, chunk, monkeypatch) -> None:
    monkeypatch.setattr("raytx.definitions.batch.CHUNK_MIN", chunk)
    ended = batch_of(JOBS, shards).run()
    assert ended.value("run/report") == REPORT
    assert ended.stored("notes") == {"a": 1, "b": 0, "c": 1, "d": 0}
    assert sorted(ended.started) == ["a", "b", "c", "d", "run/report"]


def test_an_empty_batch_reports_too() -> None:
    assert batch_of([]).run().value("run/report") == Report(name="run")


def test_a_flow_that_aborts_starts_nothing() -> None:
    assert given(APP).submitted(run, Run(jobs=JOBS, aborts=True)).run().started == []


@pytest.mark.parametrize("nth", range(1, 8))
def test_a_crash_at_any_stage_changes_nothing(nth) -> None:
    ended = batch_of(JOBS, shards=2).crash("*", "at a stage", nth=nth, power=True).run()
    assert ended.value("run/report") == REPORT
    assert ended.stored("notes") == {"a": 1, "b": 0, "c": 1, "d": 0}


def test_a_key_that_was_used_or_cancelled_before_counts_as_aborted() -> None:
    jobs = [Job(name="same"), Job(name="other"), Job(name="cancelled"), Job(name="new")]
    ended = (
        given(APP)
        .submitted(work, Job(name="same"), key="same")
        .submitted(work, Job(name="someone else", sleep_s=600), key="other")
        .cancelled("cancelled")
        .submitted(run, Run(jobs=jobs), after=5 * SECOND)
        .run()
    )
    result = ended.value("run/report")
    assert (result.committed, result.aborted) == (1, {"E_CANCELLED": 1, "E_KEY_USED": 2})
    assert ended.stored("notes") == {"same": 1, "someone else": 1, "new": 1}


def test_a_cancelled_child_counts_and_a_cancelled_batch_drops_then() -> None:
    scenario = batch_of([Job(name="a"), Job(name="b", sleep_s=60)])
    result = scenario.cancelled("b", after=10 * SECOND).run().value("run/report")
    assert (result.committed, result.aborted) == (1, {"E_CANCELLED": 1})
    ended = scenario.cancelled("run/report/batch", after=10 * SECOND).run()
    assert [ended.outcome(key) for key in ended.started] == ["COMMITTED"] * 2


def test_a_failure_names_the_line_that_starts_a_second_batch_under_a_used_key() -> None:
    scenario = batch_of([Job(name="a")]).submitted(run, Run(jobs=[Job(name="b")]), after=SECOND)
    with pytest.raises(AssertionError, match=r"batches.py, line \d+, in run: .* was used before"):
        scenario.run()


def test_children_with_one_turn_all_run_through_a_crash() -> None:
    jobs = [Job(name=f"{number}x") for number in range(12)]
    scenario = batch_of([*jobs, Job(name="y")], shards=2)
    ended = scenario.crash("*", "at a stage", nth=12, power=True).run()
    assert ended.value("run/report").committed == 13
    assert set(ended.stored("notes").values()) == {1}
    assert ended.stored(turns.name) == {}


def test_outcomes_outlast_the_retention_period_of_a_month_long_batch(monkeypatch) -> None:
    # The batch does not look at "b" until the sleeper before it has ended.
    monkeypatch.setattr("raytx.definitions.batch.CHUNK_MIN", 1)
    jobs = [Job(name="a", sleep_s=30 * DAY // SECOND), Job(name="b", code="NO"), Job(name="c")]
    ended = batch_of(jobs).lasting(32 * DAY).run()
    assert "b" not in {one.begun.key for one in ended._cluster.served_log().transactions.values()}
    expected = Report(name="run", committed=2, aborted={"NO": 1}, aborted_keys=["b"])
    assert ended.value("run/report") == expected


def test_a_batch_that_keeps_starting_children_is_not_parked(monkeypatch) -> None:
    async def slowly(self, step, real=batch_steps.BatchSteps._start):
        await asyncio.sleep(0.8)
        return await real(self, step)

    monkeypatch.setattr("raytx.definitions.batch.CHUNK_MIN", 1)
    monkeypatch.setattr(batch_steps.BatchSteps, "_start", slowly)
    ended = batch_of([Job(name=f"{number}") for number in range(45)]).run()
    assert ended.value("run/report").committed == 45
    assert not ended._cluster.parked


def test_a_child_has_the_identity_that_tx_start_would_give_it() -> None:
    begun = {one.begun.key: one.begun for one in batch_of(JOBS).run()._stored.values()}
    parent = begun["parent"]
    start = StartStep("a", "work", b"")
    derived = child_identity(parent.transaction, parent.identity, start)
    assert begun["a"].origin.former_identity == derived
    assert begun["a"].identity[:16] == derived[:16]
    assert child_mark(begun["a"].identity)


class Plain(BaseModel):
    name: str = ""


@Flow.define(services=[])
async def plain(tx: Tx, _: Plain) -> None: ...


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ({"inputs": [Job(name="a")]}, "`inputs` must be a dict"),
        ({"inputs": {"a": {"name": 1}}}, "inputs['a']: "),
        ({"inputs": {"k": Job(name="a")}}, "belong to the batch"),
        ({"inputs": {"": Job(name="a")}}, "key"),
        ({"key": "k" * 255}, "plus '/batch'"),
        ({"then": plain}, "must derive from BatchResult"),
        ({"then": report}, "input: "),
        ({"input": {}}, "`then`, which is missing"),
        ({"flow": "raytx_batch"}, "is not in the app's flows"),
        ({"inputs": {f"{n}": Job(name="x" * 2**20) for n in range(17)}}, "exceed the limit"),
    ],
)
def test_a_wrong_call_fails_the_flow_and_says_why(arguments, problem) -> None:
    @Flow.define(services=[])
    async def wrong(tx: Tx, _: Plain) -> None:
        tx.start_all(**{"flow": work, "inputs": {}, "key": "k"} | arguments)

    scenario = given(App(flows=[wrong, work, report, plain])).submitted(wrong, Plain(), key="w")
    assert problem in scenario.expect("ABORTED", "E_FLOW_FAILED")._outcome("w").message


def test_positions_are_stored_as_runs() -> None:
    children = ChildPositions.at([0, 1, 2, 5, 7, 8])
    assert children.runs == [(0, 3), (5, 6), (7, 9)]
    assert children.positions() == [0, 1, 2, 5, 7, 8]


def test_random_faults_break_no_guarantee() -> None:
    run_clean(Simulator(Workload(APP, "run")), sample(2, long=10))


def test_the_simulator_finds_wrong_counts(monkeypatch) -> None:
    counts = {"committed": 3, "aborted": {"NO": 1}}
    monkeypatch.setattr(Batch, "counts", lambda *_: counts)
    with pytest.raises(AssertionError, match="which its children's outcomes do not give"):
        batch_of(JOBS).run()


def test_the_simulator_finds_a_batch_that_ends_early(monkeypatch) -> None:
    monkeypatch.setattr(batch_steps, "outcome_of_child", lambda _: "")
    with pytest.raises(AssertionError, match="has ended before its child"):
        batch_of(JOBS).run()


def test_the_simulator_finds_a_missing_then(monkeypatch) -> None:
    monkeypatch.setattr(batch_flow, "_start_then", lambda *_: None)
    with pytest.raises(AssertionError, match="has started its `then` 0 times"):
        batch_of(JOBS).run()
