"""Who waits for whom at a provider, in whole deployments on the simulated clock."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from unittest.mock import patch

import pytest

from raytx import App, Call, Flow, RateLimit, RetryPolicy, Service, Tx
from raytx.actors.runtime.providers.async_calls import AsyncCalls
from raytx.actors.runtime.providers.call_queues import CallQueues, Claim, Group
from raytx.actors.runtime.providers.rejections import Rejections
from raytx.testing import Options, given
from simulation import generated
from simulation.engine.observers.call_rates import CallRates, ServedCalls
from simulation.generated import Input
from simulation.seed_search import find_bug


class Acquirer(Service):
    """Records the requests that reach the provider. Orders have negative numbers."""

    name = "cards"

    def __init__(self, **attributes: object) -> None:
        vars(self).update(attributes)
        self.served: list[int] = []
        super().__init__()

    async def prepare_charge(self, call: Call, number: int) -> None:
        await asyncio.sleep(0)
        self.served.append(number)

    async def commit_charge(self, call: Call, number: int, result: None) -> None: ...

    async def rollback_charge(self, call: Call, number: int, result: None) -> None: ...

    async def perform_notify(self, call: Call, number: int) -> None:
        self.served.append(number)


def shop(cards: Acquirer):
    async def buy(tx: Tx, order: Input) -> None:
        await tx.step(cards.prepare_charge, order.number)

    async def hurried(tx: Tx, order: Input) -> None:
        await tx.step(cards.prepare_charge, order.number, timeout=timedelta(seconds=4))

    async def once(tx: Tx, order: Input) -> None:
        await tx.step(cards.prepare_charge, order.number, prepare_retry=RetryPolicy(attempts_max=1))

    async def started(tx: Tx, order: Input) -> None:
        tx.start("buy", order, key=f"child/{order.number}")

    async def delayed(tx: Tx, order: Input) -> None:
        tx.start("buy", order, key=f"child/{order.number}", at=tx.now + timedelta(seconds=1))

    async def slept(tx: Tx, order: Input) -> None:
        await tx.sleep(timedelta(seconds=1))
        await buy(tx, order)

    async def subscribed(tx: Tx, order: Input) -> None:
        await tx.sleep(timedelta(seconds=1))
        await buy(tx, order)

    async def notifies(tx: Tx, order: Input) -> None:
        tx.after_commit(cards.perform_notify, order.number)

    runs = (buy, hurried, once, started, delayed, slept, notifies)
    flows = [Flow(name=run.__name__, run=run, input=Input, services=[cards]) for run in runs]
    brief = {"input": Input, "services": [cards], "deadline_ms": 500}
    flows.append(Flow(name="subscribed", run=subscribed, **brief))
    return given(App(services=[cards], flows=flows))


@pytest.mark.parametrize("backlog", ["started", "delayed", "slept", "subscribed", "notifies"])
def test_an_order_overtakes_work_without_a_caller(backlog: str) -> None:
    cards = Acquirer(rate_limit=RateLimit(1))
    scenario = shop(cards)
    for number in range(12):
        scenario = scenario.submitted(backlog, {"number": number})
    order = {"key": "order", "after": timedelta(seconds=3), "deadline_ms": 5_000}
    assert scenario.submitted("buy", {"number": -1}, **order).run().outcome("order") == "COMMITTED"
    assert sorted(cards.served) == list(range(-1, 12))


@pytest.mark.parametrize("backlog", ["started", "subscribed"])
def test_an_order_that_sleeps_briefly_does_not_queue_behind_renewals(backlog: str) -> None:
    cards = Acquirer(rate_limit=RateLimit(1))
    scenario = shop(cards)
    for number in range(12):
        scenario = scenario.submitted(backlog, {"number": number})
    scenario.submitted("slept", {"number": -1}, after=timedelta(seconds=2)).run()
    assert cards.served.index(-1) <= 4


@pytest.mark.parametrize(
    ("fault", "limit", "other"),
    [
        ("limited", None, "COMMITTED"),
        ("limited", RateLimit(5), "ABORTED"),
        ("paused", None, "ABORTED"),
    ],
)
def test_a_rejection_delays_others_only_if_the_app_says_so(fault: str, limit, other: str) -> None:
    scenario = shop(Acquirer(rate_limit=limit)).provider("cards", fault, after_ms=9_000)
    scenario = scenario.submitted("buy", {"number": 0}, key="rejected")
    later = {"key": "other", "after": timedelta(seconds=2), "deadline_ms": 3_000}
    ended = scenario.submitted("buy", {"number": 1}, **later).run()
    assert ended.outcome("rejected") == "COMMITTED"
    assert ended.outcome("other") == other


@pytest.mark.parametrize("fault", ["never", "lost"])
@pytest.mark.parametrize(
    ("flow", "deadline_ms"), [("buy", 0), ("buy", 3_000), ("buy", 61_000), ("hurried", 0)]
)
def test_a_hung_call_is_repeated_in_time(fault: str, flow: str, deadline_ms: int) -> None:
    scenario = shop(Acquirer(call_ms_max=1_000)).submitted(
        flow, {"number": 0}, deadline_ms=deadline_ms
    )
    scenario.provider("cards", fault).expect("COMMITTED")


@pytest.mark.parametrize(("flow", "own"), [("once", {}), ("buy", {"call_ms_max": 60_000})])
def test_an_app_can_forbid_the_second_call(flow: str, own: dict) -> None:
    cards = Acquirer(**own)
    scenario = shop(cards).submitted(flow, {"number": 0}, deadline_ms=5_000)
    scenario.provider("cards", "lost").expect("ABORTED")
    assert cards.served == [0]


def _pause_all(self, *arguments, note=Rejections.note):
    self._has_limit = True
    return note(self, *arguments)


def _one_queue(*_) -> Claim:
    return Claim(Group.AWAITED)


def _forget_longer_pause(self, pause_ms: int) -> None:
    self._next_s = self._paused_until_s = asyncio.get_running_loop().time() + pause_ms / 1_000


@pytest.mark.parametrize(
    ("owner", "name", "wrong", "options", "text"),
    [
        (Rejections, "note", _pause_all, {"tenant_limit_ms": 8_000}, "without a reason"),
        (Rejections, "wait_s", lambda *_: 0, {"tenant_limit_ms": 8_000}, "before its Retry-After"),
        (AsyncCalls, "_claim_of", _one_queue, {"calls_per_s": 1.0}, "whose caller waits"),
        (CallQueues, "pause", _forget_longer_pause, {"rate_limited": 0.5}, "during a pause"),
    ],
)
def test_generated_schedules_find_an_unfair_service(owner, name, wrong, options, text) -> None:
    simulator = generated.simulator()
    load = {"transactions": 4, "spread_ms": 1_000, "ticks": False}
    blocks = generated.CALLING[:: generated.BLOCK]

    def run(seed):
        return simulator.run(seed, Options(first_example=blocks[seed], **load, **options))

    find_bug(patch.object(owner, name, wrong), run, text)


def test_the_checker_finds_starved_work_without_a_caller() -> None:
    served = ServedCalls(CallRates(RateLimit(1)))
    renewal = ("renewal", "charge")
    served.note_wait(renewal, 0, has_caller=False)
    for number in range(21):
        served.note_permit((str(number), "charge"), 1_000 * number, has_caller=True)
    assert served.end_wait(renewal, 21_000, 0).startswith("starved renewal charge")


@pytest.mark.parametrize(
    ("steps", "since_ms", "is_excused"), [("ab", 0, False), ("abc", 0, True), ("abc", 9_000, False)]
)
def test_the_checker_allows_a_pause_only_after_several_rejections(steps, since_ms, is_excused):
    rates = CallRates(None)
    served = ServedCalls(rates)
    order = ("order", "charge")
    for step in steps:
        rates.note_rejection((step, "charge"), 0, 3_000, is_for_all=False)
    served.note_wait(order, since_ms, has_caller=True)
    assert (served.end_wait(order, since_ms + 2_000, 0) == "") == is_excused
