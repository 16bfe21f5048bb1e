"""A retry budget and a bulkhead: a service that is down does not slow the others down."""

from __future__ import annotations

from collections import Counter

from raytx.definitions.definition import encode_plain
from raytx.definitions.settings import ServiceLimitsPolicy
from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import Effects, ReplyTo
from raytx.orchestrator.core.load.service_limits import STALLED_MS, ServiceLimits
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.retry import BUDGET_PER_S, BUDGET_TOKENS_MAX, PREPARE_RETRY, RetryBudget, RetryPolicy
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import Command, Kind, OutcomeStatus, Reply, Status, SubmitRequest
from raytx.wire.records import Decided
from unit.orchestrator.core.coordinator_bench import step
from unit.orchestrator.core.failing_services import SAGAS, SLICE_MS, Deployment


def test_the_budget_lets_isolated_failures_be_retried_at_once() -> None:
    budget = RetryBudget()
    assert all(budget.take(1) for _ in range(BUDGET_TOKENS_MAX))
    assert not budget.take(1)
    assert budget.take(1 + 1_000 // BUDGET_PER_S)
    for _ in range(10):
        budget.firsts += 1
    assert budget.take(11)
    assert not budget.take(11)
    budget.answered()
    assert budget.take(11)
    assert budget.take(11)
    # Time running backwards adds no tokens.
    assert not budget.take(10)


def test_the_share_and_the_floor_of_a_budget_can_be_set() -> None:
    budget = RetryBudget(per_s=1, percent=100)
    while budget.take(1):
        pass
    budget.firsts += 1
    assert budget.take(1)
    assert not budget.take(1_000)
    assert budget.take(1_001)


def test_every_first_attempt_adds_to_the_retry_budget() -> None:
    service_limits = ServiceLimits(
        ServiceLimitsPolicy(repeats_per_s=1, repeats_percent=100), lambda _: None
    )
    steps = [StepProgress(step("a")) for _ in range(10)]
    while service_limits.may_retry(steps[0], 1):
        pass
    for progress in steps:
        service_limits.on_send(progress, PREPARE_RETRY, 1)
    assert [service_limits.may_retry(steps[0], 1) for _ in range(11)] == [True] * 10 + [False]


def test_postponed_retries_are_spread_over_time() -> None:
    policy = RetryPolicy(attempt_timeout_ms=1_000)
    delays = [policy.postponed_ms(5_000, f"t{n}") for n in range(1_000)]
    assert min(delays) > 500
    assert max(delays) <= 1_500
    assert len(set(delays)) > 500
    assert policy.postponed_ms(5_000, "t1") == policy.postponed_ms(5_000, "t1")


def test_a_refusal_caused_by_a_service_names_that_service() -> None:
    world = Deployment(open_max=4)
    world.ill = {"pay"}
    world.submit("order", 3)
    world.run_slice()
    world.run_slice()
    world.submit("order")
    world.run_slice()
    ((_, outcome),) = world.pending.outcomes
    assert outcome.status == OutcomeStatus.REJECTED
    assert outcome.code == "E_OVERLOADED"
    assert outcome.service == "pay"
    assert outcome.retry_after_ms > 0
    assert outcome.wait_ms > 0
    assert world.core.full_ms == {}
    # Once the backlog has stalled, submits no longer wait for admission.
    world.core.submit([], world.now_ms + STALLED_MS)
    assert world.core.full_ms == {"order": outcome.retry_after_ms}


def test_no_step_counts_as_waiting_after_its_transaction_has_ended() -> None:
    world = Deployment(open_max=40)
    world.ill = {"pay"}
    for _ in range(5):
        world.run(1, "order", "count")
    world.core.drop_partitions(range(128), world.now_ms)
    world.ill = set()
    world.run(40)
    assert world.core.open_count == 0
    assert not any(
        service.waiting for service in world.core._protocol.service_limits._services.values()
    )


def test_messages_to_a_slow_service_do_not_count_as_lost() -> None:
    """Answers take 3 s and attempts time out after 1 s, so at first all are retried, later few."""
    core = Coordinator(SAGAS, open_max=1_000_000)
    core.take_partitions(dict.fromkeys(range(256), 1), [], 0)
    due: dict[int, list[Command]] = {}
    repeats: Counter[int] = Counter()

    def take(effects: Effects, now_ms: int) -> None:
        stored = [
            (r, AppendResult(AppendStatus.STORED, r if isinstance(r, Decided) else None))
            for r in effects.records
        ]
        for commands in effects.commands.values():
            due.setdefault(now_ms + 3_000, []).extend(commands)
            repeats[now_ms // 1_000] += sum(command.attempt > 1 for command in commands)
        if stored:
            take(core.appended(stored, now_ms), now_ms)

    for number, now_ms in enumerate(range(0, 20_000, SLICE_MS)):
        submit = SubmitRequest(number, f"k{number}", "count", encode_plain({}), duration_ms=0)
        take(core.submit([(ReplyTo("client", number), submit)], now_ms), now_ms)
        replies = [
            Reply(
                c.transaction,
                c.step,
                c.kind,
                c.attempt,
                Status.YES if c.kind is Kind.PREPARE else Status.ACK,
            )
            for c in due.pop(now_ms, [])
        ]
        take(core.receive(replies, now_ms), now_ms)
        take(core.tick(now_ms), now_ms)
    assert repeats[2] > 40
    assert sum(repeats[second] for second in range(10, 20)) == 0
