"""Rate limits, pauses and overlapping calls in whole deployments, on the simulated clock."""

from __future__ import annotations

import asyncio
from collections import Counter
from datetime import timedelta
from unittest.mock import patch

import httpx2
import pytest
from pydantic import BaseModel

from raytx import (
    App,
    Call,
    DefiniteError,
    Flow,
    RateLimit,
    RetryPolicy,
    SerializableService,
    Service,
    State,
    Tx,
)
from raytx.actors.runtime.providers.call_queues import CallQueues
from raytx.actors.runtime.providers.outside_calls import OutsideCalls
from raytx.actors.runtime.rounds.in_doubt import InDoubtTracker
from raytx.orchestrator.core.commit.parking import Parking
from raytx.testing import Simulator, Workload, explore, given, provider_books
from raytx.testing.simulation.sweeps.scripted_cluster import ScriptedCluster
from raytx.wire.messages import Kind
from samples import sample
from simulation.seed_search import first_run

HOUR_MS = 3_600_000


@pytest.fixture
def low_rates(monkeypatch) -> None:
    """Simulate low limits as declared, so that a few orders make a long queue."""
    monkeypatch.setattr("raytx.testing.simulation.processes.service.CALLS_PER_S_MIN", 0)


class Ticket(BaseModel):
    number: int


class Gateway(Service):
    name = "cards"

    def __init__(self, rate_limit: object = None) -> None:
        self.rate_limit = rate_limit
        self.calls = Counter()
        super().__init__()

    async def prepare_charge(self, call: Call, number: int) -> str:
        self.calls["prepare"] += 1
        await asyncio.sleep(0)
        provider_books().hold(call.reference, call.idempotency_key)
        return call.reference

    async def commit_charge(self, call: Call, number: int, result: str) -> None:
        self.calls["commit"] += 1
        provider_books().capture(result, call.idempotency_key)

    async def rollback_charge(self, call: Call, number: int, result: str | None) -> None:
        self.calls["rollback"] += 1
        for name in (call.reference, f"{call.reference}/again"):
            provider_books().release(name)


class CarelessGateway(Gateway):
    """Looks for the charge and then creates it, which is safe only if no calls overlap."""

    async def prepare_charge(self, call: Call, number: int) -> str:
        books = provider_books()
        if call.reference not in books.holds:
            await asyncio.sleep(0)
            books.hold(
                f"{call.reference}/again" if call.reference in books.holds else call.reference
            )
        return call.reference


class Numbers(SerializableService):
    name = "numbers"

    def transact_next(self, state: State, key: str) -> int:
        state[key] = state.get(key, 0) + 1
        return state[key]


def app_of(cards: Gateway, allow=()) -> App:
    numbers = Numbers()

    async def buy(tx: Tx, ticket: Ticket) -> None:
        await tx.step(cards.prepare_charge, ticket.number)

    async def once(tx: Tx, ticket: Ticket) -> None:
        await tx.step(
            cards.prepare_charge, ticket.number, prepare_retry=RetryPolicy(attempts_max=1)
        )

    async def woken(tx: Tx, ticket: Ticket) -> None:
        await tx.sleep(timedelta(seconds=20))
        await buy(tx, ticket)

    async def locking(tx: Tx, ticket: Ticket) -> None:
        await tx.step(numbers.transact_next, str(ticket.number))
        await buy(tx, ticket)

    async def contending(tx: Tx, ticket: Ticket) -> None:
        await tx.step(cards.prepare_charge, await tx.step(numbers.transact_next, "invoice"))

    async def woken_contending(tx: Tx, ticket: Ticket) -> None:
        await tx.sleep(timedelta(seconds=20))
        await contending(tx, ticket)

    async def parent(tx: Tx, ticket: Ticket) -> None:
        tx.start(flows[0], ticket, key=f"child/{ticket.number}")

    services = [cards, numbers]
    common = {"input": Ticket, "services": services, "example": lambda number: {"number": number}}
    runs = (buy, once, parent, woken, locking, contending, woken_contending)
    flows = [Flow(name=run.__name__, run=run, **common) for run in runs]
    return App(services=services, flows=flows, allow=allow)


def burst(cards: Gateway, flow: str, count: int, allow=(), **options):
    scenario = given(app_of(cards, allow))
    for number in range(count):
        scenario = scenario.submitted(flow, {"number": number}, key=str(number), **options)
    return scenario


def killed(role: str, at_ms: int):
    """Kill a process at a fixed time in the scenarios that run within this block."""

    def boot(cluster) -> None:
        real_boot(cluster)
        cluster.after(at_ms, None, lambda: cluster.kill(role, power=False))

    real_boot = ScriptedCluster.boot
    return patch.object(ScriptedCluster, "boot", boot)


def outcomes(scenario) -> Counter[str]:
    with patch.object(Parking, "_append", side_effect=AssertionError("something was parked")):
        ended = scenario.run()
    return Counter(ended.outcome(submission.key) for submission in scenario.submissions)


@pytest.mark.parametrize("flow", ["buy", "once", "woken", "locking"])
@pytest.mark.usefixtures("low_rates")
def test_a_long_queue_costs_no_attempts_and_no_extra_calls(flow: str) -> None:
    cards = Gateway(RateLimit(0.3))
    deadline_ms = 0 if flow == "woken" else HOUR_MS
    assert outcomes(burst(cards, flow, 12, deadline_ms=deadline_ms)) == {"COMMITTED": 12}
    assert cards.calls == {"prepare": 12, "commit": 12}


def test_a_queued_step_needs_no_inquiry_until_its_call_has_ended(monkeypatch) -> None:
    def record(name: str) -> set:
        keys = set()
        method = getattr(InDoubtTracker, name)

        def recording(tracker, key, *more):
            keys.add(key)
            method(tracker, key, *more)

        monkeypatch.setattr(InDoubtTracker, name, recording)
        return keys

    suspended = record("suspend")
    resumed = record("resume")
    assert outcomes(burst(Gateway(RateLimit(0.3)), "woken", 6)) == {"COMMITTED": 6}
    assert suspended
    assert suspended <= resumed


class BusyGateway(Gateway):
    """Answers the first `rejections` calls for each ticket with a `Retry-After` of 5 s."""

    def __init__(self, status: int, rejections: int) -> None:
        self.status = status
        self.rejections = rejections
        super().__init__()

    async def prepare_charge(self, call: Call, number: int) -> str:
        self.calls[number] += 1
        if self.calls[number] <= self.rejections:
            request = httpx2.Request("POST", "http://cards.example")
            headers = {"Retry-After": "5"}
            httpx2.Response(self.status, headers=headers, request=request).raise_for_status()
        return await super().prepare_charge(call, number)


@pytest.mark.parametrize("status", [429, 503])
@pytest.mark.parametrize(
    ("later_s", "rejections", "outcome", "calls"),
    [(1, 1, "COMMITTED", 2), (1, 9, "ABORTED", 2), (10, 1, "ABORTED", 1)],
)
def test_a_call_during_another_steps_retry_after_costs_no_attempt(
    status: int, later_s: int, rejections: int, outcome: str, calls: int
) -> None:
    """Otherwise, a flow with a single attempt would abort because of other flows' calls."""
    cards = BusyGateway(status, rejections)
    later = {"key": "1", "after": timedelta(seconds=later_s)}
    ended = burst(cards, "once", 1).submitted("once", {"number": 1}, **later).run()
    assert ended.outcome("0") == "ABORTED"
    assert cards.calls[0] == 1
    assert ended.outcome("1") == outcome
    assert cards.calls[1] == calls


def test_orders_that_share_a_counter_do_not_keep_replacing_their_calls() -> None:
    cards = Gateway(RateLimit(1))
    assert outcomes(burst(cards, "contending", 6)) == {"COMMITTED": 6}
    assert cards.calls == {"prepare": 6, "commit": 6}


@pytest.mark.usefixtures("low_rates")
def test_an_order_that_times_out_in_the_queue_never_reaches_the_provider() -> None:
    cards = Gateway(RateLimit(0.1))
    assert outcomes(burst(cards, "buy", 8, deadline_ms=5_000)) == {"COMMITTED": 1, "ABORTED": 7}
    assert cards.calls == {"prepare": 1, "commit": 1}


def test_lasting_overload_does_not_waste_the_permits_on_orders_about_to_time_out() -> None:
    scenario = given(app_of(Gateway(RateLimit(4))))
    for number in range(120):
        options = {"after": timedelta(seconds=number / 4), "deadline_ms": 3_000}
        scenario = scenario.submitted("buy", {"number": number}, key=str(number), **options)
    # The limit allows about 60 orders in these 30 s.
    assert outcomes(scenario)["COMMITTED"] >= 45


@pytest.mark.parametrize("nth", [1, 2], ids=["prepare", "commit"])
@pytest.mark.parametrize("fault", ["limited", "paused"])
def test_a_woken_flow_is_not_parked_by_a_long_pause(nth: int, fault: str) -> None:
    cards = Gateway()
    scenario = burst(cards, "woken", 1).provider("cards", fault, nth=nth, after_ms=240_000)
    assert outcomes(scenario) == {"COMMITTED": 1}
    assert cards.calls == {"prepare": 1, "commit": 1}


@pytest.mark.parametrize(
    ("flow", "outcome"), [("contending", "ABORTED"), ("woken_contending", "COMMITTED")]
)
def test_a_pause_does_not_extend_locks_that_others_need(flow: str, outcome: str) -> None:
    scenario = burst(Gateway(), flow, 1, deadline_ms=HOUR_MS)
    later = {"after": timedelta(seconds=40), "deadline_ms": HOUR_MS}
    scenario = scenario.submitted("contending", {"number": 1}, key="1", **later)
    ended = scenario.provider("cards", "limited", after_ms=100_000).run()
    assert ended.outcome("0") == outcome
    assert ended.outcome("1") == "COMMITTED"


@pytest.mark.parametrize("role", ["shard-0", "cards"])
@pytest.mark.usefixtures("low_rates")
def test_woken_flows_survive_a_restart_late_in_the_queue(role: str) -> None:
    with killed(role, 70_000):
        assert outcomes(burst(Gateway(RateLimit(0.1)), "woken", 6)) == {"COMMITTED": 6}


def test_a_started_flow_is_not_parked_by_a_pause_longer_than_its_deadline() -> None:
    cards = Gateway()
    outcomes(burst(cards, "parent", 1).provider("cards", "limited", after_ms=100_000))
    assert cards.calls == {"prepare": 1, "commit": 1}


@pytest.mark.usefixtures("low_rates")
def test_a_call_that_fails_after_waiting_does_use_up_an_attempt() -> None:
    cards = Gateway(RateLimit(0.05))
    scenario = burst(cards, "once", 2, deadline_ms=HOUR_MS).provider("cards", "limited", nth=3)
    assert outcomes(scenario) == {"COMMITTED": 1, "ABORTED": 1}


@pytest.mark.parametrize("own", [0, 0.001, "10/m", (10, 60)])
def test_an_attribute_of_the_apps_own_must_be_allowed_and_limits_nothing(own: object) -> None:
    with pytest.raises(DefiniteError, match="`rate_limit` is ignored"):
        app_of(Gateway(own))
    scenario = burst(Gateway(own), "buy", 3, allow=["cards.ignored_setting"], deadline_ms=2_000)
    assert outcomes(scenario) == {"COMMITTED": 3}


def test_random_faults_raise_no_false_alarm_about_a_low_limit() -> None:
    workload = Workload(app_of(Gateway(RateLimit(1 / 3_600))), "woken")
    assert explore(Simulator(workload), range(sample(3, long=8))).violation is None


def test_overlapping_calls_expose_a_lookup_before_the_charge() -> None:
    burst(Gateway(), "buy", 1).provider("cards", "overlap").expect("COMMITTED")
    careless = burst(CarelessGateway(), "buy", 1)
    careless.provider("cards", "twice").expect("COMMITTED")
    with pytest.raises(AssertionError, match="/again' held, not captured"):
        careless.provider("cards", "overlap").run()
    found = first_run(Simulator(Workload(careless.app, "buy")).run, lambda run: run.violation)
    assert "/again' held" in found.violation.text


@pytest.mark.parametrize(
    ("owner", "name", "wrong", "text"),
    [
        (CallQueues, "_gap_s", lambda *_: 0.0, "exceeded its rate limit"),
        (CallQueues, "pause", lambda *_: None, "during a pause"),
        (
            OutsideCalls,
            "has_nothing_to_undo",
            lambda _, work: work.command.kind is Kind.ROLLBACK,
            "the provider of cards has",
        ),
    ],
)
def test_the_simulator_finds_a_broken_limiter(owner: type, name: str, wrong, text: str) -> None:
    scenario = burst(Gateway(RateLimit(1)), "buy", 3, deadline_ms=5_000).provider("cards", "lost")
    scenario = scenario.provider("cards", "limited", nth=2, after_ms=9_000)
    scenario.run()
    with patch.object(owner, name, wrong), pytest.raises(AssertionError, match=text):
        scenario.run()
