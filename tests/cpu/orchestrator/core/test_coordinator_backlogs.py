"""A backlog stays in the log, costs little, and leaves room for other work."""

from datetime import timedelta
from typing import override
from unittest.mock import patch

import pytest

from raytx.definitions.settings import ServiceLimitsPolicy
from raytx.orchestrator.core.commit.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.core.flows.wake_quota import WakeQuota
from raytx.wire.messages import Kind, Status, Tick
from unit.orchestrator.core.flows.flow_bench import FlowBench, _reply, flow_of, stock, take

QUEUED = {"status": Status.WORKING, "code": "E_OVERLOADED", "calls": 1}
REJECTED = QUEUED | {"is_set_aside": True}
DOWN = {"status": Status.NO, "code": "E_UNAVAILABLE"}
POLLING = {"status": Status.NOT_YET}
SLEEPS = 2


async def order(tx, given) -> None:
    if given.n == SLEEPS:
        await tx.sleep(timedelta(seconds=1))
    await take(tx)


async def welcome(tx, given) -> None:
    tx.after_commit(stock.perform_mail, given)


class Backlog(FlowBench):
    """Answers every prepare and perform with `trouble`, as long as that is set."""

    def __init__(self, trouble, run=order, open_max=128, **options) -> None:
        super().__init__(run, open_max=open_max, external={("stock", "take")}, **options)
        self.trouble = trouble
        self.is_checked = False
        self.other_flows = [flow_of(run, name="other")]
        self.restart()

    def start(self, count: int, n: int = 1) -> None:
        for number in range(count):
            self.submit(str(number), n, start_ms=self.now_ms + 100)
        self.tick(3_000)

    def calls(self, key: str) -> list:
        return [command for command in self.sent if command.transaction == self.id(key)]

    @override
    def _serve(self, command):
        if self.trouble and command.kind in (Kind.PREPARE, Kind.PERFORM):
            return _reply(command, **self.trouble)
        return super()._serve(command)


@pytest.mark.parametrize("restarts", [False, True])
def test_starts_beyond_the_quota_stay_in_the_log_until_the_queue_moves(restarts) -> None:
    bench = Backlog(QUEUED)
    bench.start(300)
    # A quarter of the 128 slots, at eight waiting orders per slot.
    assert bench.core.open_count <= 256
    bench.trouble = None
    if restarts:
        bench.restart()
        bench.wait(1_000)
    bench.tick(15_000)
    assert len(bench.steps(Kind.COMMIT)) == 300


def test_one_customers_rejected_orders_do_not_keep_later_ones_in_the_log() -> None:
    bench = Backlog(REJECTED)
    bench.start(200)
    assert bench.core.open_count == 200


@pytest.mark.parametrize("trouble", [QUEUED, POLLING, DOWN])
def test_orders_that_wait_for_a_provider_do_not_keep_later_ones_in_the_log(trouble) -> None:
    bench = Backlog(trouble)
    bench.start(200)
    assert bench.core.open_count == 200


@pytest.mark.parametrize("trouble", [QUEUED, REJECTED, POLLING])
def test_a_stalled_backlog_leaves_room_for_timers_and_other_flows(trouble) -> None:
    bench = Backlog(trouble)
    bench.start(300)
    bench.submit("customer", SLEEPS)
    bench.submit("other", saga="other", start_ms=bench.now_ms)
    bench.tick(1_100)
    assert bench.calls("customer")
    assert bench.calls("other")[0].call.backlog == "other"


def test_an_outage_does_not_fill_the_room_for_timers_with_parked_starts() -> None:
    bench = Backlog(DOWN)
    bench.start(300)
    bench.submit("customer", SLEEPS)
    bench.tick(1_100)
    assert bench.calls("customer")


def test_a_timer_passes_a_backlog_whose_orders_end_at_once() -> None:
    bench = Backlog(None)
    bench.submit("customer", SLEEPS)
    bench.tick(880)
    bench.start(300)
    assert bench.sent.index(bench.calls("customer")[0]) < len(bench.sent) / 2


def test_flows_that_have_slept_have_their_own_queue_at_the_provider() -> None:
    bench = Backlog(QUEUED)
    bench.start(1, SLEEPS)
    bench.submit("new", start_ms=bench.now_ms)
    assert bench.calls("0")[0].call.backlog != bench.calls("new")[0].call.backlog


def test_a_full_bulkhead_admits_a_few_ticks_of_another_flow(monkeypatch) -> None:
    monkeypatch.setattr("raytx.orchestrator.core.load.pacing.PACE_FIRST", 64)
    bench = Backlog(QUEUED)
    said = [
        bench.said(bench.submit(str(n), saga=saga, origin=Tick("nightly", bench.now_ms + n)))[1]
        for n, saga in enumerate(["order"] * 33 + ["other"] * 3, 1)
    ]
    assert said[-5:] == ["", "E_OVERLOADED", "", "", "E_OVERLOADED"]


@pytest.mark.parametrize("trouble", [QUEUED, REJECTED, POLLING])
def test_waiting_flows_are_not_visited_every_second(trouble) -> None:
    bench = Backlog(trouble, open_max=4_096, service_limits=ServiceLimitsPolicy(repeats_per_s=2))
    bench.start(1_500, SLEEPS)
    bench.tick(60_000)
    bench.wait(0)
    with (
        patch.object(
            TwoPhaseCommit, "on_due", autospec=True, side_effect=TwoPhaseCommit.on_due
        ) as due,
        patch.object(WakeQuota, "_count", autospec=True, side_effect=WakeQuota._count) as counted,
    ):
        for _ in range(30):
            bench.wait(1_000)
    assert bench.core.open_count == 1_500
    assert max(due.call_count, counted.call_count) < 3 * 1_500


@pytest.mark.parametrize("is_bad_request", [False, True])
def test_only_an_outage_holds_back_the_next_mail(is_bad_request) -> None:
    error = {"status": Status.ERROR, "code": "E_SERVICE_ERROR", "calls": 1}
    bench = Backlog(error | {"is_bad_request": is_bad_request}, welcome)
    for number in range(50):
        bench.submit(str(number))
    assert bool(bench.calls("49")) == is_bad_request
    assert bench.core.open_count <= 8


def test_the_deferred_steps_of_two_flows_take_turns() -> None:
    bench = Backlog(QUEUED, welcome)
    for number in range(100):
        bench.submit(str(number))
    bench.tick(10)
    bench.submit("other", saga="other")
    assert not bench.calls("other")
    for number in range(10):
        bench.reply(bench.sent[number], Status.ACK)
        bench.wait(100)
    assert bench.calls("other")
