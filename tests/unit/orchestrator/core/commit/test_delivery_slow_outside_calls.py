"""A service that waits for an external call gets no retries, and other sagas continue."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from raytx.orchestrator.core.load import pacing
from raytx.retry import BUDGET_TOKENS_MAX
from raytx.wire.messages import Kind, OutcomeStatus, Parent, Status, Tick
from raytx.wire.records import Decision
from unit.orchestrator.core.bank_shard import OPEN_MAX, OUTSIDE_MAX, Shard
from unit.orchestrator.core.coordinator_bench import stored_transaction


@pytest.mark.parametrize(("name", "again_ms"), [("call", 10_000), ("patient", 25_000)])
def test_the_message_of_a_slow_call_is_repeated_only_rarely(name: str, again_ms: int) -> None:
    shard = Shard()
    shard.submit(name)
    shard.wait(300)
    shard.say(shard.sent[0].command, Status.WORKING, calls=1)
    shard.wait(again_ms)
    assert [(at_ms, command.attempt) for at_ms, command in shard.sent] == [
        (0, 1),
        (300 + again_ms, 2),
    ]
    shard.say(shard.sent[1].command, Status.WORKING, calls=1)
    shard.wait(again_ms - 1)
    assert len(shard.sent) == 2
    shard.say(shard.sent[1].command, Status.YES)
    assert shard.told[1].status is OutcomeStatus.COMMITTED


def test_an_abort_reports_the_number_of_calls_rather_than_messages() -> None:
    shard = Shard()
    shard.submit("call", duration_ms=30_000)
    # The service is slow to report that it is working on the step.
    shard.wait(2_500)
    shard.say(shard.sent[-1].command, Status.WORKING, calls=1)
    assert shard.sent[-1].command.attempt > 1
    shard.wait(27_500)
    outcome = shard.told[1]
    assert outcome.code == "E_TIMEOUT"
    assert outcome.attempts == 1
    assert "an external system (calls: 1)" in outcome.message
    assert "`call_ms_max`" in outcome.message
    rollback = shard.sent[-1].command
    assert rollback.kind is Kind.ROLLBACK
    shard.say(rollback, Status.WORKING, calls=1)
    sent = len(shard.sent)
    shard.wait(9_000)
    assert len(shard.sent) == sent
    shard.say(rollback, Status.ACK)
    assert shard.core.open_count == 0
    assert shard.core.service_limits.awaiting_outside == 0


def test_a_step_with_one_attempt_waits_until_its_call_times_out() -> None:
    shard = Shard()
    shard.submit("once")
    shard.say(shard.sent[0].command, Status.WORKING, calls=1)
    shard.wait(9_999)
    assert shard.told == {}
    shard.wait(1)
    assert shard.told[1].code == "E_SERVICE_UNAVAILABLE"


def test_slow_external_calls_block_only_the_sagas_that_use_them() -> None:
    shard = Shard()
    for _ in range(OUTSIDE_MAX):
        shard.submit("call")
        shard.say(shard.sent[-1].command, Status.WORKING, calls=1)
    refused = shard.told[shard.submit("call")]
    assert refused.status == OutcomeStatus.REJECTED
    assert refused.code == "E_OVERLOADED"
    assert refused.service == "bank"
    assert (
        refused.message
        == f"{OUTSIDE_MAX} transactions are waiting for external calls that 'call' of bank has made"
    )
    assert set(shard.core.overloaded) == {"call", "twice"}
    # These transactions use the same service, but make no slow call.
    for _ in range(100):
        number = shard.submit("look")
        shard.say(shard.sent[-1].command, Status.YES)
        assert shard.told[number].status is OutcomeStatus.COMMITTED
        shard.say(shard.sent[-1].command, Status.ACK)
    shard.say(shard.sent[0].command, Status.YES)
    assert shard.core.overloaded == {}
    assert shard.submit("call") not in shard.told


def submit_many(shard: Shard, name: str, count: int) -> None:
    for _ in range(count):
        shard.submit(name)


def at_two_services(shard: Shard) -> None:
    submit_many(shard, "abroad", OUTSIDE_MAX)
    submit_many(shard, "call", OUTSIDE_MAX - 1)


def in_two_steps(shard: Shard) -> None:
    submit_many(shard, "twice", OUTSIDE_MAX // 2)


def after_the_commit(shard: Shard) -> None:
    for _ in range(OUTSIDE_MAX):
        shard.submit("receipt")
        shard.say(shard.sent.pop().command, Status.YES)
        (commit,) = [sent for sent in shard.sent if sent.command.kind is Kind.COMMIT]
        shard.sent.remove(commit)
        shard.say(commit.command, Status.ACK)


def in_rollbacks(shard: Shard) -> None:
    for _ in range(OUTSIDE_MAX):
        shard.submit("call", duration_ms=100)
    shard.sent.clear()
    shard.wait(100)


def after_a_recovery(shard: Shard) -> None:
    aborted = [stored_transaction(n, Decision.ABORT, saga="call") for n in range(OUTSIDE_MAX)]
    shard.take(shard.core.take_partitions({5: 2}, aborted, shard.now_ms))


def test_slow_calls_after_the_commit_keep_nothing_out() -> None:
    shard = Shard()
    after_the_commit(shard)
    for _, command in list(shard.sent):
        assert command.kind is Kind.PERFORM
        shard.say(command, Status.WORKING, calls=1)
    assert shard.core.overloaded == {}


@pytest.mark.parametrize(
    ("send", "kind", "kept_out"),
    [
        (at_two_services, Kind.PREPARE, {"abroad"}),
        (in_two_steps, Kind.PREPARE, {"call", "twice"}),
        (in_rollbacks, Kind.ROLLBACK, {"call", "twice"}),
        (after_a_recovery, Kind.ROLLBACK, {"call", "twice"}),
    ],
)
def test_every_slow_call_counts_for_its_operation_at_its_service(
    send: Callable[[Shard], None], kind: Kind, kept_out: set[str]
) -> None:
    shard = Shard()
    send(shard)
    slow = [command for _, command in shard.sent]
    assert {command.kind for command in slow} == {kind}
    for command in slow:
        shard.say(command, Status.WORKING, calls=1)
    assert set(shard.core.overloaded) == kept_out
    for name in sorted(kept_out):
        assert "waiting for external calls" in shard.told[shard.submit(name)].message
    shard.say(slow[0], Status.YES if kind is Kind.PREPARE else Status.ACK)
    assert shard.core.overloaded == {}


def test_failing_external_calls_block_only_the_sagas_that_use_them() -> None:
    """Failing steps are retried until their deadline, and their rollbacks after that."""
    shard = Shard()
    for kind in (Kind.PREPARE, Kind.ROLLBACK):
        for _ in range(OPEN_MAX // 2):
            shard.submit("call", duration_ms=1_000)
        for _, command in shard.sent[:]:
            if command.kind is kind:
                shard.say(command, Status.ERROR, calls=1, code="E_SERVICE_ERROR")
        assert set(shard.core.overloaded) == {"call", "twice"}
        assert shard.told[shard.submit("call")].code == "E_OVERLOADED"
        assert shard.submit("look") not in shard.told
        shard.say(shard.sent[-1].command, Status.YES)
        shard.say(shard.sent[-1].command, Status.ACK)
        shard.wait(1_000)
    for _, command in shard.sent[:]:
        shard.say(command, Status.ACK)
    assert shard.core.open_count == 0
    assert shard.core.service_limits.awaiting_outside == 0
    assert shard.core.overloaded == {}


def test_slow_calls_do_not_change_the_average_answer_time() -> None:
    shard = Shard()
    for _ in range(20):
        shard.submit("call")
        call = shard.sent[-1].command
        shard.say(call, Status.WORKING, calls=1)
        shard.wait(8_000)
        shard.say(call, Status.YES)
        shard.say(shard.sent[-1].command, Status.ACK)
    shard.submit("look")
    shard.wait(1_000)
    # A lost message is resent as quickly as before.
    assert shard.sent[-1].command.attempt == 2


def admitted(shard: Shard, name: str, count: int, status: Status | None, **more: Any) -> int:
    """Submit transactions, let the bank answer each one, and return how many were admitted."""
    before = len(shard.sent)
    for _ in range(count):
        sent = len(shard.sent)
        shard.submit(name, **more)
        if status is not None and shard.sent[sent:]:
            shard.say(shard.sent[sent].command, status, calls=1)
    shard.core.check()
    return len(shard.sent) - before


@pytest.fixture
def unpaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacing, "PACE_FIRST", pacing.PACE_MAX)


@pytest.mark.usefixtures("unpaced")
@pytest.mark.parametrize("origin", [Parent("parent", "start"), Tick("daily", 1)])
@pytest.mark.parametrize("status", [Status.WORKING, None], ids=["slow provider", "slow service"])
@pytest.mark.parametrize("orders_first", [False, True])
def test_orders_and_work_without_a_caller_leave_room_for_each_other(
    origin: Parent | Tick, status: Status | None, *, orders_first: bool
) -> None:
    shard = Shard()
    groups = [({"origin": origin}, OUTSIDE_MAX), ({}, OUTSIDE_MAX if status else OPEN_MAX // 2)]
    if orders_first:
        groups.reverse()
    for more, room in groups:
        assert admitted(shard, "call", OPEN_MAX, status, **more) == room


@pytest.mark.usefixtures("unpaced")
def test_work_without_a_caller_takes_at_most_half_of_the_shard() -> None:
    shard = Shard()
    origin = Parent("parent", "start")
    names = ("call", "look", "abroad", "patient")
    started = [admitted(shard, name, OPEN_MAX, Status.WORKING, origin=origin) for name in names]
    assert sum(started) == OPEN_MAX // 2
    assert admitted(shard, "call", 1, None) == 1


@pytest.mark.parametrize("status", [Status.ERROR, Status.WORKING])
def test_steps_that_are_set_aside_keep_no_order_out(status: Status) -> None:
    shard = Shard()
    for _ in range(2 * OPEN_MAX):
        assert shard.submit("call", duration_ms=1_000) not in shard.told
        shard.say(shard.sent[-1].command, status, calls=1, code="E_OVERLOADED", is_set_aside=True)
    shard.wait(1_100)
    rollbacks = {one.transaction: one for _, one in shard.sent if one.kind is Kind.ROLLBACK}
    assert len(rollbacks) == 2 * OPEN_MAX
    for command in rollbacks.values():
        shard.say(command, status, calls=1, code="E_OVERLOADED", is_set_aside=True)
    assert shard.core.overloaded == {}
    assert admitted(shard, "call", OUTSIDE_MAX, Status.WORKING) == OUTSIDE_MAX


def test_rejected_steps_need_no_retry_budget() -> None:
    count = BUDGET_TOKENS_MAX + 300
    shard = Shard(open_max=count)
    for _ in range(count):
        shard.submit("call")
        shard.say(
            shard.sent[-1].command, Status.ERROR, calls=1, code="E_OVERLOADED", is_set_aside=True
        )
    shard.wait(100)
    assert len(shard.sent) == 2 * count


def test_a_queued_renewal_is_not_parked_because_its_reminder_is_postponed(monkeypatch) -> None:
    """The renewal is work without a caller; its reminder is the retry of its queued step."""
    shard = Shard()
    shard.submit("call", duration_ms=1_000, origin=Parent("parent", "start"))
    command = shard.sent[0].command
    shard.say(command, Status.WORKING, calls=1, code="E_OVERLOADED")
    monkeypatch.setattr(shard.core.service_limits, "may_retry", lambda *_: False)
    shard.wait(30_000)
    shard.say(command, Status.YES)
    assert [command.kind for _, command in shard.sent] == [Kind.PREPARE, Kind.COMMIT]


def test_rejected_emails_do_not_delay_the_first_attempt_of_another() -> None:
    shard = Shard()
    for _ in range(OPEN_MAX // 2):
        shard.submit("receipt")
        shard.say(shard.sent[-1].command, Status.YES)
        commit, mail = (command for _, command in shard.sent[-2:])
        assert commit.kind == Kind.COMMIT
        assert mail.kind == Kind.PERFORM
        shard.say(commit, Status.ACK)
        shard.say(mail, Status.ERROR, calls=1, code="E_OVERLOADED", is_set_aside=True)
