"""The circuit breaker in the core: a service that is down gets probes, new submits a refusal."""

from __future__ import annotations

from collections import Counter

import pytest

from raytx.shared_policy.circuit_breaker import PROBES
from raytx.wire.log_messages import Pause, Pauses
from raytx.wire.messages import Command, Kind, OutcomeStatus, Reply, Status
from unit.orchestrator.core.circuit_breaker_in_coordinator_fixtures import OFFERED, down
from unit.orchestrator.core.failing_services import PER_SLICE, SLICE_MS, Deployment

OPENS_MS_MAX = 6_000


@pytest.mark.parametrize("answer", [None, Status.NOT_SERVING])
def test_a_breaker_opens_while_its_service_is_down_and_closes_when_it_is_back(
    answer: Status | None,
) -> None:
    world = down(answer)
    (opened,) = world.turned()
    assert opened[:3] == ("breaker_opened", "WARNING", "pay")
    assert 2_000 < opened[3] <= 2_000 + OPENS_MS_MAX
    report = world.core.breakers["pay"]
    assert report.state in ("open", "half_open")
    assert report.since_ms == opened[3] - SLICE_MS
    assert report.retry_after_ms == 1_000
    assert report.last_error == ("no answer" if answer is None else "E_STORE_REFUSED")
    assert world.core.breakers["stock"].state == "closed"
    world.ill = set()
    back_ms = world.now_ms
    world.run(4, "order")
    closed = world.turned()[-1]
    assert closed[:3] == ("breaker_closed", "INFO", "pay")
    # This allows for one round of probes, plus the time until a step next tries to send.
    assert closed[3] - back_ms <= 3_000
    assert len(world.turned()) == 2
    world.run(3, "order")
    assert world.committed("order", 28) >= 0.95 * OFFERED
    world.run(3)
    assert world.core.open_count == 0


@pytest.mark.parametrize("answer", [None, Status.NOT_SERVING])
def test_an_open_breaker_sends_only_probes_and_refuses_new_transactions(
    answer: Status | None,
) -> None:
    world = down(answer)
    # No open transaction has reached its deadline.
    for second in range(9, 21):
        assert world.begun[second]["pay"] <= 2 * PROBES
        assert world.told[second]["order", OutcomeStatus.REJECTED] >= OFFERED - 2 * PROBES
    refused = next(
        outcome
        for outcome in reversed(world.outcomes.values())
        if outcome.status is OutcomeStatus.REJECTED
    )
    assert refused.code == "E_UNAVAILABLE"
    assert refused.service == "pay"
    assert refused.retry_after_ms == 1_000


def test_undecided_transactions_abort_at_their_deadline_if_the_service_stays_down() -> None:
    world = down(seconds=50)
    assert world.told[45]["order", OutcomeStatus.REJECTED] > 0
    assert world.codes["E_SERVICE_UNAVAILABLE"] > 0
    assert not any(
        saga == "order" and status is OutcomeStatus.COMMITTED for saga, status in world.told[30]
    )
    world.ill = set()
    world.run(20)
    assert world.core.open_count == 0


def test_sagas_that_do_not_need_the_failed_service_continue() -> None:
    world = Deployment()
    world.ill = {"pay"}
    world.run(20, "order", "count")
    assert all(world.committed("count", second) >= 0.98 * OFFERED for second in range(1, 20))


def test_a_repeated_submit_is_answered_while_the_breaker_is_open() -> None:
    world = Deployment()
    world.submit("order", key="mine")
    world.ill = {"pay"}
    world.run(10, "order")
    assert world.core.breakers["pay"].state != "closed"
    world.submit("order", key="mine")
    repeat = world.number
    world.run_slice()
    world.run_slice()
    # The duplicate submit waits for the outcome, like the original.
    assert repeat not in world.outcomes
    world.ill = set()
    world.run(5)
    assert world.outcomes[repeat].status is OutcomeStatus.COMMITTED


def test_a_failed_service_that_only_performs_does_not_block_new_transactions() -> None:
    world = down(saga="told", service="mail")
    assert world.core.breakers["mail"].state != "closed"
    assert all(world.committed("told", second) >= 0.98 * OFFERED for second in range(1, 21))
    assert all(world.begun[second]["mail"] <= 2 * PROBES for second in range(9, 21))
    # The service needs an operator's attention, so the individual steps are not parked.
    assert "parked" not in {notice.event for _, notice in world.log_events}
    world.ill = set()
    world.run(60)
    assert world.core.open_count == 0


def test_a_light_load_also_closes_the_breaker() -> None:
    """Once the last open transaction has ended, a few new ones are the probes."""
    world = Deployment()
    world.only = frozenset({Kind.PREPARE})
    world.ill = {"pay"}
    world.answer_ill = Status.NOT_SERVING
    world.run(6, "order")
    world.run(40)
    assert world.core.open_count == 0
    assert world.core.breakers["pay"].state != "closed"
    world.ill = set()
    for _ in range(10):
        world.submit("order")
        world.run(0.5)
    assert world.core.breakers["pay"].state == "closed"
    assert world.outcomes[world.number].status is OutcomeStatus.COMMITTED


def test_a_restarted_shard_begins_with_closed_breakers() -> None:
    world = down(seconds=10)
    assert world.core.breakers["pay"].state != "closed"
    assert Deployment().core.breakers == {}


def test_a_slow_service_does_not_open_the_breaker() -> None:
    """Every answer takes 4.5 s, although the policy allows 1 s per attempt."""
    world = Deployment()
    late: dict[int, list[Reply]] = {}
    codes: Counter[str] = Counter()

    def answers(service: str, commands: list[Command]) -> list[Reply]:
        if service == "stock":
            return Deployment.answers(world, service, commands)
        kinds = {Kind.PREPARE: Status.YES, Kind.COMMIT: Status.ACK, Kind.ROLLBACK: Status.ACK}
        late.setdefault(world.now_ms + 4_500, []).extend(
            Reply(c.transaction, c.step, c.kind, c.attempt, kinds[c.kind]) for c in commands
        )
        return []

    world.answers = answers  # type: ignore[method-assign]
    for _ in range(20_000 // SLICE_MS):
        world.submit("order", PER_SLICE)
        world.run_slice()
        world.pending.include(world.core.receive(late.pop(world.now_ms, []), world.now_ms))
    codes.update(notice.event for _, notice in world.log_events)
    assert world.turned() == []
    assert world.told[15]["order", OutcomeStatus.COMMITTED] > 0.9 * OFFERED


def test_a_rollback_waits_for_a_service_that_is_silent_and_then_goes_first() -> None:
    world = Deployment()
    world.ill = {"pay"}
    for _ in range(60):
        # These transactions' rollbacks are waiting when the breaker opens.
        world.submit("order", 1, duration_ms=3_000)
        world.run(0.1)
    world.run(4)
    assert world.core.breakers["pay"].state != "closed"
    before = world.core.open_count
    assert before
    world.ill = set()
    world.run(6)
    assert world.core.open_count == 0


def test_a_paused_service_does_not_count_as_down() -> None:
    """A paused service gets no messages, so it cannot answer; its NotYet steps keep waiting."""
    world = Deployment()
    world.ill = {"pay"}
    world.answer_ill = Status.NOT_YET
    world.run(1, "order")
    world.pending.include(
        world.core.pause(
            Pauses(1, [Pause(flow="", service="pay", who="ann", reason="", at_ms=1)]), world.now_ms
        )
    )
    world.run(12)
    assert world.turned() == []


def test_a_group_of_services_is_down_if_any_of_their_breakers_is_open() -> None:
    deployment = Deployment(open_max=1_000_000)
    service_limits = deployment.core.service_limits
    assert not service_limits.is_down(["stock", "pay"])
    deployment.ill.add("pay")
    for _ in range(100):
        deployment.submit("order")
        deployment.run_slice()
    while not service_limits.is_down(["pay"]):
        deployment.run_slice()
    assert (service_limits.is_down(["stock", "pay"]), service_limits.is_down(["stock"])) == (
        True,
        False,
    )
