"""What scenarios and `raytx test` tell their users: the cause of a failure, and the progress."""

from __future__ import annotations

import gc
import re
import warnings
from datetime import timedelta
from queue import SimpleQueue
from unittest.mock import MagicMock

import pytest
from rich.console import Console

from polling import WAIT_S
from raytx import App, Call, NotYet, Refused, Saga, Service, State, Step, Tx
from raytx.cli import testing as prove
from raytx.testing import Options, Simulator, Workload, given, run_all, run_report, sweep
from raytx.testing.simulation import simulator
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.event_loop import SimulatedLoop
from raytx.testing.simulation.sweeps import crash_sweep
from unit.testing import parcels
from unit.testing.parcels import Parcel, Register, app_of, approval

PARCEL = Parcel(to="Cork")
DAY = timedelta(days=1)
LOCKING = f"{parcels.__name__}:locking"


async def forgets_an_await_after_a_wait(tx: Tx, parcel: Parcel) -> None:
    await tx.wait(approval, timeout=DAY)
    tx.step("register.open", parcel)


async def uses_an_unawaited_event(tx: Tx, _: Parcel) -> bool:
    verdict = tx.wait(approval, timeout=DAY)
    return verdict.approved


@pytest.mark.parametrize(
    ("run", "is_signalled", "advice"),
    [
        (forgets_an_await_after_a_wait, True, "write await"),
        (uses_an_unawaited_event, True, "write await"),
    ],
)
def test_a_failed_scenario_reports_the_error_of_its_flow_first(run, is_signalled, advice) -> None:
    scenario = given(app_of(run, Register(), events=[approval])).submitted("send", PARCEL)
    with pytest.raises(AssertionError) as raised:
        (scenario.signalled(approval, {}) if is_signalled else scenario).expect("COMMITTED")
    first, *others = str(raised.value).splitlines()
    assert first.startswith("E_FLOW_FAILED: ")
    assert advice in first
    assert f"test_run_all_failure_messages.py, line {run.__code__.co_firstlineno + 2}" in first
    assert len(others) < 100


def test_the_sweep_reports_the_error_of_a_parked_flow_first(monkeypatch) -> None:
    monkeypatch.setattr(crash_sweep, "CASES_MAX", 1)
    workload = Workload(
        app_of(forgets_an_await_after_a_wait, Register(), events=[approval]), "send"
    )
    _, text = sweep(workload, Simulator(workload).books).violation.violation
    assert text.startswith("E_FLOW_FAILED: this call was never awaited")


def test_a_random_schedule_reports_the_error_of_a_parked_flow_first() -> None:
    app = app_of(forgets_an_await_after_a_wait, Register(), events=[approval])
    letter, text = Simulator(Workload(app, "send")).run(0, Options(signal=1.0)).violation
    assert letter == Guarantee.LIVE
    assert text.startswith("E_FLOW_FAILED: this call was never awaited")
    assert "so it is parked instead of aborted\nnot at rest" in text


class Printer(Service):
    name = "printer"

    def prepare_label(self, state: State, request: Parcel) -> Parcel:
        return request

    def commit_label(self, state: State, request: Parcel, result: Parcel) -> None:
        raise ValueError("the printer is on fire")

    def rollback_label(self, state: State, request: Parcel, result: Parcel) -> None: ...


def test_a_random_schedule_reports_the_error_of_a_parked_step_first() -> None:
    step = Step(
        name="label",
        service="printer",
        operation="label",
        request=lambda context: context.input,
        compensation="nothing",
    )
    saga = Saga(name="send", input=Parcel, steps=[step], example=lambda _: PARCEL)
    app = App([Printer()], [saga])
    _, text = Simulator(Workload(app, "send")).run(0, Options(attempts_max=1)).violation
    assert "the printer is on fire" in text.partition("not at rest")[0]


@pytest.mark.parametrize(
    ("answer", "headline"),
    [
        (Refused("NO_ADDRESS", "moved"), "step 'tell' at 'pager' is parked: NO_ADDRESS: moved"),
        (NotYet("the line is busy"), "step 'tell' at 'pager' keeps waiting: the line is busy"),
    ],
)
def test_a_call_that_is_always_refused_is_named_first(answer, headline) -> None:
    class Pager(Service):
        name = "pager"

        async def perform_tell(self, call: Call, request: Parcel) -> Refused | NotYet | None:
            return answer

    async def tells(tx: Tx, parcel: Parcel) -> None:
        tx.after_commit("pager.tell", parcel)

    _, text = Simulator(Workload(app_of(tells, Pager()), "send")).run(0, Options()).violation
    assert text.splitlines()[0] == headline


class Courier(Service):
    name = "courier"
    call_ms_max = 1_000

    async def prepare_collect(self, call: Call, parcel: Parcel) -> None:
        if call.attempt > 1:
            raise KeyError("depot")

    commit_collect = None

    async def rollback_collect(self, call: Call, parcel: Parcel, result: None) -> None: ...


@pytest.mark.parametrize("fault", ["never", "limited"])
def test_a_failed_scenario_shows_neither_its_own_fault_nor_the_protocol(fault) -> None:
    async def collects(tx: Tx, parcel: Parcel) -> None:
        await tx.step("courier.collect", parcel)

    scenario = given(app_of(collects, Courier())).submitted("send", PARCEL)
    with pytest.raises(AssertionError) as raised:
        scenario.provider("courier", fault).expect("COMMITTED")
    assert "KeyError: 'depot'" in str(raised.value).partition("\n")[0]
    assert " gets " not in str(raised.value)


def test_a_passing_test_prints_no_traceback() -> None:
    results = run_all.Results(tracebacks={("a place",): "Traceback (most recent call last)"})
    printed = Console(record=True)
    printed.print(run_report.render(run_all.CheckPlan(LOCKING), results))
    assert results.passes
    assert "Traceback" not in printed.export_text()


class BrokenRegister(Register):
    def transact_open(self, state: State, request: Parcel) -> Parcel:
        return Parcel(to=state["renamed"])


async def opens_after_a_wait(tx: Tx, parcel: Parcel) -> None:
    await tx.wait(approval, timeout=DAY)
    await tx.step("register.open", parcel)


async def opens(tx: Tx, parcel: Parcel) -> None:
    await tx.step("register.open", parcel)


broken = app_of(opens_after_a_wait, BrokenRegister(), events=[approval])
RAISED_AT = (
    "test_run_all_failure_messages.py, "
    f"line {BrokenRegister.transact_open.__code__.co_firstlineno + 1}, "
    "in transact_open"
)


@pytest.mark.parametrize("run", [opens, opens_after_a_wait])
def test_a_failed_scenario_reports_the_exception_of_a_handler_first(run) -> None:
    scenario = given(app_of(run, BrokenRegister(), events=[approval])).submitted("send", PARCEL)
    with pytest.raises(AssertionError) as raised:
        scenario.signalled(approval, {}, early=True).expect("COMMITTED")
    first, *others = str(raised.value).splitlines()
    assert "KeyError: 'renamed'" in first
    assert RAISED_AT in first
    assert len(others) < 50


def test_a_finding_is_announced_once_and_before_the_other_checks() -> None:
    lines = []
    run_all.run_all(run_all.CheckPlan(f"{__name__}:broken"), lines.append, lines.append)
    lines = [line for line in lines if line]
    found = [line for line in lines if line.startswith("found so far: ")]
    assert "KeyError: 'renamed'" in found[0]
    assert len(set(found)) == len(found)
    assert any(line not in found for line in lines[lines.index(found[0]) :])


@pytest.mark.parametrize("part", ["sweep", "simulator"])
def test_raytx_test_names_the_exception_of_a_handler_above_a_short_trace(part, monkeypatch) -> None:
    monkeypatch.setattr(crash_sweep, "CASES_MAX", 1)
    monkeypatch.setattr(simulator, "_SHRINK_RUNS_MAX", 0)
    plan = run_all.CheckPlan(f"{__name__}:broken", parts=(part,), seeds=2, pairs=0)
    (text,) = run_report.to_json(plan, run_all.run_all(plan))["violations"]
    assert RAISED_AT in text.partition(" ms  ")[0]
    assert len(text.splitlines()) < 50


def test_a_difference_from_the_serial_run_names_its_likely_cause() -> None:
    scenario = given(app_of(parcels.counts_in_a_global, Register())).submitted("send", PARCEL)
    with pytest.raises(AssertionError, match=r"serial run gives .* likely cause is nondeterminism"):
        scenario.expect("COMMITTED")


def test_every_part_reports_its_progress(monkeypatch) -> None:
    monkeypatch.setattr(crash_sweep, "CASES_MAX", 1)
    monkeypatch.setattr(crash_sweep, "MESSAGE_FAULTS", ())
    monkeypatch.setattr("raytx.testing.contract.flows.HASH_SEEDS", ())
    lines = []
    results = run_all.run_all(run_all.CheckPlan(LOCKING, pairs=0, seeds=1), lines.append)
    runs = sum(results.sweeps["send"].trials.values())
    assert "minimum, stage 1 of 3: send: contract, 2 runs of the flow" in lines
    assert "minimum, stage 2 of 3: send: crash sweep, 1 run without faults" in lines
    assert re.fullmatch(rf"send: crash sweep, {runs} runs; \d schedules, \d+ faults", lines[-1])


def test_a_log_gets_the_hint_once_and_the_progress_regularly(monkeypatch) -> None:
    monkeypatch.setattr(prove, "PROGRESS_S", 0.001)
    lines = SimpleQueue()
    with prove._progress_shown(MagicMock(is_terminal=False, print=lines.put), "a hint"):
        hint, *others = (lines.get(timeout=WAIT_S) for _ in range(3))
    assert hint == "a hint"
    assert [line.partition(" s: ")[2] for line in others] == ["starting"] * 2


def test_an_interrupted_test_does_not_warn_about_coroutines(monkeypatch) -> None:
    def interrupt(_, coroutine, **__) -> None:
        raise KeyboardInterrupt(coroutine)

    monkeypatch.setattr(SimulatedLoop, "create_task", interrupt)
    with warnings.catch_warnings(record=True, action="always") as caught:
        with pytest.raises(KeyboardInterrupt):
            prove._run(run_all.CheckPlan(LOCKING, parts=("sweep",)))
        gc.collect()
    assert [str(one.message) for one in caught if one.category is RuntimeWarning] == []
