"""`given`, the contract check and the crash sweep, on flows and serializable services."""

from __future__ import annotations

import asyncio
import inspect
import time
from datetime import timedelta
from typing import Literal

import pytest
from pydantic import BaseModel, Field

from raytx import Event, State, StepFailed, Tx
from raytx.errors import DefiniteError
from raytx.testing import Rule, Simulator, Workload, check_app, check_service, given, sweep
from raytx.testing.contract import flows
from raytx.testing.contract.events import bodies_of
from raytx.testing.run_all import CheckPlan, run_all
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.client import SimulatedClient
from raytx.testing.simulation.sweeps import crash_sweep
from unit.testing import parcels
from unit.testing.parcels import Carrier, Parcel, Register, Verdict, app, app_of, approval

PARCEL = Parcel(to="Cork")
YES = Verdict(approved=True)
SENT = given(app).submitted(app.flows[0], PARCEL)


def findings_of(checked) -> list:
    return [one for report in check_app(checked, examples=2, cases=2) for one in report.findings]


@pytest.mark.parametrize("when", [{}, {"early": True}, {"after": timedelta(days=29)}])
def test_a_timely_event_commits(when) -> None:
    ended = SENT.signalled(approval, YES, **when).expect("COMMITTED", book="COMMITTED")
    assert ended.value() == Parcel(to="Cork by courier")
    assert ended.signals == ["ACCEPTED"]
    assert ended.stored("courier") == {"sent": 1}


def test_a_late_or_missing_event_times_out() -> None:
    ended = SENT.expect("ABORTED", "E_WAIT_TIMEOUT", book="ROLLED_BACK")
    with pytest.raises(AssertionError, match="has no value: ABORTED E_WAIT_TIMEOUT"):
        ended.value()
    late = SENT.signalled("approval", {}, after=timedelta(days=30, minutes=5))
    assert late.expect("ABORTED", "E_WAIT_TIMEOUT").signals == ["E_TOO_LATE"]


def test_events_and_a_cancel_happen_in_the_order_of_their_times() -> None:
    ten = timedelta(days=10)
    twenty = timedelta(days=20)
    both = SENT.signalled(approval, YES, after=twenty)
    both.signalled(approval, {"approved": False}, after=ten).expect("ABORTED", "REJECTED")
    cancelled = given(app).submitted("send", PARCEL, cancelled_ms=15 * 86_400_000)
    cancelled.signalled(approval, YES, after=twenty).expect("ABORTED", "E_CANCELLED")
    cancelled.signalled(approval, YES, after=ten).expect("COMMITTED")


@pytest.mark.parametrize(
    ("first_s", "second_s"), [(1, 2), (1, 300), (60, 300), (119, 121), (300, 300.1), (300, 360)]
)
def test_short_and_long_delays_keep_their_order(first_s, second_s) -> None:
    def run(cancel_s: float, event_s: float) -> tuple[str, list[str]]:
        scenario = given(app).submitted("send", PARCEL, cancelled_ms=round(cancel_s * 1_000))
        ended = scenario.signalled(
            approval, YES, after=timedelta(seconds=event_s), early=True
        ).run()
        return ended.outcome(), ended.signals

    assert run(first_s, second_s) == ("ABORTED", ["E_TOO_LATE"])
    assert run(second_s, first_s) == ("COMMITTED", ["ACCEPTED"])


def test_a_submit_comes_before_a_later_cancel_of_another_transaction() -> None:
    scenario = given(app).submitted("send", PARCEL, key="first", cancelled_ms=180_000)
    scenario = scenario.submitted("send", PARCEL, key="second", after=timedelta(minutes=1))
    story = scenario.signalled(approval, YES).run().story
    assert story.index("second COMMITTED") < story.index("first ABORTED")


def test_the_clock_does_not_skip_while_a_submit_is_delayed() -> None:
    scenario = given(app).submitted("send", PARCEL, cancelled_ms=86_400_000)
    for nth in (1, 2, 3):
        scenario = scenario.message("lose", "exchange", nth=nth)
    scenario.signalled(approval, YES, after=timedelta(hours=1)).expect("COMMITTED")


def test_the_clock_does_not_skip_to_a_timeout_while_an_event_is_delayed(monkeypatch) -> None:
    send = SimulatedClient._signal

    async def send_slowly(client, signal) -> None:
        await asyncio.sleep(5)
        await send(client, signal)

    monkeypatch.setattr(SimulatedClient, "_signal", send_slowly)
    assert SENT.signalled(approval, YES).expect("COMMITTED").signals == ["ACCEPTED"]


def test_a_flow_that_begins_later_has_its_own_timeout() -> None:
    scenario = SENT.submitted("send", PARCEL, key="later", after=timedelta(days=20))
    ended = scenario.signalled(approval, YES, after=timedelta(days=29)).run()
    assert ended.outcome() == "ABORTED"
    assert ended.outcome("later") == "COMMITTED"


def test_many_short_delays_do_not_count_as_a_transaction_that_never_ends() -> None:
    async def collects(tx: Tx, _: Parcel) -> None:
        for number in range(5):
            await tx.wait(approval, item=str(number))

    scenario = given(app_of(collects, Register(), events=[approval])).submitted("send", PARCEL)
    for number in range(5):
        scenario = scenario.signalled(approval, YES, item=str(number), after=timedelta(seconds=100))
    assert scenario.expect("COMMITTED").signals == ["ACCEPTED"] * 5


def test_a_refused_step_leads_to_the_fallback() -> None:
    ended = SENT.refused_at("book").signalled(approval, YES).expect("COMMITTED")
    assert ended.steps() == {"book": "REFUSED", "book.2": "COMMITTED"}
    SENT.refused_at("book").refused_at("book.2", "FULL").expect("ABORTED", "FULL")


def test_a_refused_locking_step_leaves_no_writes() -> None:
    scenario = given(parcels.locking).submitted("send", PARCEL)
    assert scenario.expect("COMMITTED").stored("register") == {"Cork": "closed"}
    ended = scenario.refused_at("close").expect("ABORTED", open="ROLLED_BACK")
    assert ended.stored("register") == {}


@pytest.mark.parametrize(
    ("role", "when", "nth"),
    [("shard-0", "at a stage", 2), ("log", "at a stage", 1), ("*", "at a wake", 1)],
)
def test_a_flow_survives_a_crash_at_a_stage_or_wake(role, when, nth) -> None:
    scenario = SENT.signalled(approval, YES).crash(role, when, nth=nth, power=True)
    assert f"crashed: {role.replace('*', 'post')}/1" in scenario.expect("COMMITTED").story


def test_a_scenario_that_does_not_fit_its_flow_fails() -> None:
    with pytest.raises(AssertionError, match="never happened: a step 'bok'"):
        SENT.refused_at("bok").run()
    with pytest.raises(AssertionError, match=r"never happened: a wait of .* approval \('x'\)"):
        SENT.signalled(approval, YES, item="x").run()
    with pytest.raises(DefiniteError, match="has no event 'review'; it has approval"):
        SENT.signalled("review", YES)
    with pytest.raises(DefiniteError, match="event approval: approved"):
        SENT.signalled(approval, {"approved": "maybe"})
    with pytest.raises(DefiniteError, match="after: must be a timedelta"):
        SENT.signalled(approval, YES, after=5)


@pytest.mark.parametrize(
    ("run", "advice"),
    [
        (parcels.reads_the_clock, "tx.now"),
        (parcels.draws_a_number, "a step"),
        (parcels.makes_a_uuid, "a step"),
        (parcels.gathers_with_asyncio, "tx.gather"),
        (parcels.sleeps_with_asyncio, "tx.sleep instead"),
        (parcels.blocks, "tx.sleep(timedelta"),
        (parcels.forgets_an_await, "write await"),
        (parcels.uses_an_unawaited_result, "write await"),
        (parcels.forgets_to_await_a_helper, "write await"),
        (parcels.counts_in_a_global, "from a step"),
    ],
)
def test_a_mistake_in_a_flow_is_reported_with_its_line_and_a_remedy(run, advice) -> None:
    lines, first = inspect.getsourcelines(run)
    line = first + next(n for n, text in enumerate(lines) if text.endswith("# here\n"))
    (finding,) = findings_of(app_of(run, Register()))
    assert f"parcels.py, line {line}" in finding.told
    assert advice in finding.told


def test_iteration_over_a_set_is_detected_under_another_hash_seed(monkeypatch) -> None:
    monkeypatch.setattr(flows, "HASH_SEEDS", (1,))
    (finding,) = findings_of(parcels.unordered)
    assert finding.rule is Rule.DETERMINISTIC
    assert "parcels.py, line" in finding.told
    assert "sorted(...)" in finding.told


def test_correct_flows_pass_with_every_operation_checked(monkeypatch) -> None:
    monkeypatch.setattr(flows, "HASH_SEEDS", (1,))
    reports = check_app(app, examples=2, cases=2)
    assert [(one.service, one.ok, one.notes) for one in reports] == [
        (name, True, ()) for name in ("courier", "post", "send")
    ]
    # `close` is accepted only after `open`
    assert findings_of(app_of(parcels.file, Register())) == []


@pytest.mark.parametrize("reached", ["by a code", "by a rejection"])
def test_a_wrong_rollback_on_a_side_path_is_found(reached) -> None:
    async def by_a_code(tx: Tx, parcel: Parcel) -> None:
        try:
            await tx.step("courier.book", parcel)
        except StepFailed as failure:
            if failure.code == "FULL":
                await tx.step("post.book", parcel)

    async def by_a_rejection(tx: Tx, parcel: Parcel) -> None:
        approved = (await tx.wait(approval)).approved
        await tx.step("courier.book" if approved else "post.book", parcel)

    run = by_a_code if reached == "by a code" else by_a_rejection
    wrong = app_of(run, Carrier("courier"), Carrier("post", leaks=True), events=[approval])
    courier, post, flow = check_app(wrong, examples=1, cases=0)
    assert courier.ok is True
    assert flow.ok is True
    assert [one.rule for one in post.findings] == [Rule.RESTORES]


def test_code_that_no_example_reaches_causes_a_note_and_not_a_failure() -> None:
    unused = app_of(parcels.file, Register(), Carrier("post"), events=[approval])
    _, post, flow = check_app(unused, examples=1)
    assert post.ok is True
    assert flow.ok is True
    assert "book was not checked" in post.notes[0]
    assert "no example waits for the event approval" in flow.notes[0]
    assert "another process cannot import the app" in flow.notes[1]


def test_a_loop_that_ends_on_its_last_event_is_run_to_its_end() -> None:
    add, remove, close = (Event(name, None) for name in ("add", "remove", "close"))
    closed = []

    async def edit(tx: Tx, parcel: Parcel) -> None:
        events = []
        while (got := await tx.receive(add, remove, close)).event != "close":
            events.append(got.event)
        closed.append(events)

    (report,) = check_app(app_of(edit, events=[add, remove, close]), examples=1)
    assert report.ok
    # The last run is the one that the check commits.
    assert closed[-1] == ["add", "remove"]


def test_a_serializable_service_must_be_deterministic_and_stateless() -> None:
    class Wrong(Register):
        calls = 0

        def transact_open(self, state: State, request: Parcel) -> Parcel:
            self.calls += 1
            state[request.to] = time.time_ns()
            return request

    requests = {"open": [PARCEL], "close": [PARCEL]}
    opening = [("open", PARCEL)]
    report = check_service(Register(), requests, opening=opening)
    assert report.ok, report
    assert not {Rule.RESTORES, Rule.OWN_SHARE} & report.checks.keys()
    broken = {(one.operation, one.rule) for one in check_service(Wrong(), requests).findings}
    assert broken >= {("open", Rule.REPLAYS), ("open", Rule.KEEPS_NOTHING)}


class Review(BaseModel):
    verdict: Verdict
    urgent: bool | None = None
    tone: Literal["kind", "plain", "harsh"]


class Coded(BaseModel):
    code: str = Field(pattern=r"^\d{3}$")


def test_sample_bodies_cover_every_choice() -> None:
    event = Event("review", Review)
    bodies = [event.read(body) for body in bodies_of(event)]
    assert {one.verdict.approved for one in bodies} == {True, False}
    assert {one.urgent for one in bodies} == {None, True, False}
    assert {one.tone for one in bodies} == {"kind", "plain", "harsh"}


def test_an_event_that_cannot_be_generated_needs_examples(monkeypatch) -> None:
    coded = app_of(parcels.file, Register(), events=[Event("coded", Coded)])
    monkeypatch.setattr(parcels, "coded", coded, raising=False)
    with pytest.raises(DefiniteError, match=r"cannot generate a valid Coded.*json_schema_extra"):
        run_all(CheckPlan(f"{parcels.__name__}:coded", parts=("simulator",)))


def sweeps_of(swept) -> list[crash_sweep.Sweep]:
    workload = Workload(swept, "send")
    return list(crash_sweep._flow_sweeps(workload, Simulator(workload).books, None))


def test_the_sweep_refuses_each_step_and_varies_each_event() -> None:
    sweeps = sweeps_of(app)
    assert {str(one.base.trial): one.base.outcome for one in sweeps} == {
        "no faults": "COMMITTED",
        "cancelled at step book": "ABORTED E_CANCELLED",
        "step book is refused": "COMMITTED",
        "step book is refused, cancelled at step book.2": "ABORTED E_CANCELLED",
        "step book is refused, step book.2 is refused": "ABORTED SIMULATED_DECLINE",
        "approval comes early with {'approved': True}": "COMMITTED",
        "approval comes late with {'approved': True}": "ABORTED E_WAIT_TIMEOUT",
        "approval comes never": "ABORTED E_WAIT_TIMEOUT",
        "approval comes on time with {'approved': False}": "ABORTED REJECTED",
    }
    # The flow has two stages and a wake.
    results = [sweeps[0].run(trial) for trial in sweeps[0].restarts()]
    assert [(one.outcome, one.violation) for one in results] == [("COMMITTED", None)] * 6
    assert all(any(what == "crashed" for _, what, _ in one.trace) for one in results)


def test_the_sweep_refuses_locking_steps_and_adds_a_competing_transaction() -> None:
    assert [(str(one.base.trial), one.base.violation) for one in sweeps_of(parcels.locking)] == [
        ("no faults", None),
        ("example 1 runs at the same time", None),
        ("step open is refused", None),
        ("step close is refused", None),
    ]


@pytest.mark.parametrize(
    ("swept", "letter", "text"),
    [
        (parcels.leaking, Guarantee.CONSERVED, "post: a booking is left"),
        (app_of(parcels.forgets_an_await, Register()), "bug", "never awaited"),
    ],
)
def test_the_sweep_finds_a_bug_without_the_contract_check(swept, letter, text) -> None:
    workload = Workload(swept, "send")
    failed = sweep(workload, Simulator(workload).books, pairs_max=0).violation
    assert failed is not None
    assert failed.violation.guarantee == letter
    assert text in failed.violation.text


def test_the_sweep_rolls_back_a_fallback_that_is_the_last_step() -> None:
    async def run(tx: Tx, parcel: Parcel) -> None:
        try:
            await tx.step("courier.book", parcel)
        except StepFailed:
            await tx.step("post.book", parcel)

    sweeps = sweeps_of(app_of(run, Carrier("courier"), Carrier("post", leaks=True)))
    assert {str(one.base.trial): one.base.violation for one in sweeps if one.base.violation} == {
        "step book is refused, cancelled at step book.2": (
            Guarantee.CONSERVED,
            "post: a booking is left",
        )
    }
