"""Locking steps in a saga: waits, wounds, restarts, inquiries and the limit on holding locks."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import astuple, replace

from raytx.definitions.definition import RollbackOrder, decode_plain, encode_plain
from raytx.definitions.saga import Saga
from raytx.limits import LOCK_MS_MAX
from raytx.orchestrator.core.effects import Effects
from raytx.orchestrator.core.policy.isolation import RESTARTS_BEFORE_STRICT
from raytx.orchestrator.shard.service_channel import ServiceChannel
from raytx.retry import RetryPolicy
from raytx.wire.messages import (
    ALL_EXECUTIONS,
    Caution,
    Command,
    Inquiry,
    Kind,
    LockWait,
    Reply,
    Status,
    first_execution,
)
from raytx.wire.records import Decision
from unit.orchestrator.core.coordinator_bench import (
    CALLER,
    CoreBench,
    codes,
    commands,
    saga,
    sent,
    step,
    stored_transaction,
)

FIRST = first_execution(1)
HOLDER = "f" * 32
LOCK = LockWait("account/7", HOLDER)
TRANSFER = saga(step("a"), step("b"))


def bench_of(definition: Saga = TRANSFER, adopted: Any = None, **options: Any) -> CoreBench:
    """The steps `a` and `b` take locks; all others compensate."""
    return CoreBench(definition, adopted, serializable={"A", "B"}, **options)


def wait(bench: CoreBench, prepare: Command) -> Effects:
    return bench.reply(prepare, Status.WORKING, lock=LOCK, ticket=1)


def inquiry(row: Command, **more: Any) -> Inquiry:
    return Inquiry(row.transaction, row.step, row.epoch, row.execution, **more)


def wound(bench: CoreBench, row: Command) -> Effects:
    return bench.core.wound([inquiry(row, wound=True, key="account/1")], bench.now_ms)


def told(bench: CoreBench, row: Command) -> list[tuple[str, int]]:
    return [(c.kind.name, c.execution) for c in bench.core.inquire([inquiry(row)])[0]]


def executions(effects: Effects) -> list[tuple[str, str, int]]:
    return [(c.step, c.kind.name, c.execution) for c in commands(effects)]


def prepares(effects: Effects) -> list[Command]:
    return [one for one in commands(effects) if one.kind is Kind.PREPARE]


def deadlocked(bench: CoreBench) -> tuple[Command, Command, Effects]:
    """Wound `a`, which holds locks, while `b` waits; return both commands and the restart."""
    a, b = commands(bench.begun())
    bench.reply(a, Status.YES)
    wait(bench, b)
    return a, b, wound(bench, a)


def test_the_decision_and_every_message_of_a_locking_step_carry_the_execution() -> None:
    bench = bench_of(saga(step("a"), step("c")), apply_wait_ms=0)
    begun = bench.begun()
    assert executions(begun) == [("a", "PREPARE", FIRST), ("c", "PREPARE", 0)]
    bench.reply(commands(begun)[0], Status.YES)
    deciding = bench.reply(commands(begun)[1], Status.YES)
    assert deciding.records[0].execution == FIRST
    decided = bench.stored(deciding)
    assert executions(decided) == [("a", "COMMIT", FIRST), ("c", "COMMIT", 0)]
    assert decided.urgent == {"A"}


def test_an_abort_rolls_back_all_executions() -> None:
    bench = bench_of()
    a, _ = commands(bench.begun())
    aborted = bench.stored(bench.reply(a, Status.NO, "TOO_LITTLE"))
    assert executions(aborted) == [(name, "ROLLBACK", ALL_EXECUTIONS) for name in "ab"]


def test_waiting_for_a_lock_uses_neither_attempts_nor_the_retry_budget() -> None:
    bench = bench_of(saga(step("a", prepare_retry=RetryPolicy(attempts_max=1))))
    (prepare,) = commands(bench.begun())
    budget = bench.core.service_limits.services["A"].budget
    while budget.take(bench.now_ms + 60_000):
        pass
    for _ in range(20):
        assert sent(wait(bench, prepare)) == []
        reminded = bench.tick(1_000)
        assert sent(reminded) == [("a", "PREPARE", 1)]
        assert reminded.log_events == []
    assert codes(bench.reply(prepare, Status.YES)) == [("Decided", "")]
    assert bench.core.executions.waits == {"A": 1}
    assert bench.core.service_limits.services["A"].answer_ms == 0


def test_a_lock_wait_uses_up_attempts_again_if_the_service_falls_silent() -> None:
    bench = bench_of(saga(step("a", prepare_retry=RetryPolicy(attempts_max=2))))
    wait(bench, *commands(bench.begun()))
    assert [sent(bench.tick(1_000)) for _ in range(2)] == [[("a", "PREPARE", n)] for n in (1, 2)]
    assert codes(bench.tick(1_000)) == [("Decided", "E_SERVICE_UNAVAILABLE")]


def test_waiting_steps_are_reported_and_count_towards_their_operations_limit() -> None:
    bench = bench_of(saga(step("a")), open_max=8)
    prepares = [commands(bench.begun(key=key))[0] for key in "xy"]
    for prepare in prepares:
        wait(bench, prepare)
    assert [astuple(wait) for wait in bench.core.lock_waits] == [
        (one.transaction, "sample", "a", "A", "account/7", HOLDER, 1_000, False) for one in prepares
    ]
    assert bench.core.overloaded == {"sample": "2 transactions are waiting for locks in 'a' of A"}
    bench.reply(prepares[0], Status.YES)
    bench.core.cancel(CALLER, "y", "", bench.now_ms)
    assert bench.core.lock_waits == []


def test_a_wounded_waiter_restarts_without_waiting_for_its_rollbacks() -> None:
    bench = bench_of()
    _, _, restarted = deadlocked(bench)
    assert executions(restarted) == [
        *(("a", "ROLLBACK", FIRST), ("a", "PREPARE", FIRST + 1)),
        *(("b", "ROLLBACK", FIRST), ("b", "PREPARE", FIRST + 1)),
    ]
    assert restarted.records == []
    assert restarted.urgent == {"A", "B"}
    a, b = prepares(restarted)
    assert codes(bench.reply(b, Status.YES)) == []
    assert bench.reply(a, Status.YES).records[0].execution == FIRST + 1
    assert bench.core.executions.restarts == {"sample": 1}


def test_a_transaction_that_keeps_restarting_becomes_strict() -> None:
    bench = bench_of(saga(step("a")))
    (a,) = commands(bench.begun())
    cautions = []
    for _ in range(RESTARTS_BEFORE_STRICT):
        cautions.append(a.locks.caution)
        wait(bench, a)
        (a,) = prepares(wound(bench, a))
    assert set(cautions) == {Caution.NONE}
    assert a.locks.caution == Caution.STRICT


def test_a_wound_takes_effect_only_when_the_transaction_waits() -> None:
    bench = bench_of()
    a, b = commands(bench.begun())
    bench.reply(a, Status.YES)
    assert sent(wound(bench, a)) == []
    assert [one.execution for one in prepares(wait(bench, b))] == [FIRST + 1] * 2


def test_a_wound_changes_nothing_once_the_decision_is_sent() -> None:
    bench = bench_of()
    a, b = commands(bench.begun())
    wait(bench, b)
    bench.reply(a, Status.YES)
    bench.reply(b, Status.YES)
    assert sent(wound(bench, a)) == sent(wait(bench, b)) == []
    assert told(bench, a) == [("PREPARE", 0)]


def test_votes_waits_and_wounds_of_an_earlier_execution_are_ignored() -> None:
    bench = bench_of()
    a, b, released = deadlocked(bench)
    new_a, new_b = prepares(released)
    assert codes(bench.reply(a, Status.YES)) == codes(bench.reply(b, Status.NO, "STALE")) == []
    assert codes(bench.reply(new_b, Status.YES)) == []
    wait(bench, new_a)
    assert sent(wound(bench, b)) == []


def test_a_reply_of_an_earlier_execution_does_not_settle_a_command() -> None:
    prepare = Command(
        HOLDER, "a", Kind.PREPARE, attempt=1, epoch=1, operation="a", execution=FIRST + 1
    )
    vote = Reply(HOLDER, "a", Kind.PREPARE, attempt=1, status=Status.YES, execution=FIRST)
    assert not ServiceChannel.settles(vote, prepare)
    assert ServiceChannel.settles(replace(vote, execution=FIRST + 1), prepare)


def test_a_lock_row_that_a_restart_has_left_behind_is_released_on_inquiry() -> None:
    bench = bench_of()
    a, _, _ = deadlocked(bench)
    assert told(bench, a) == [("ROLLBACK", FIRST)]


def test_a_restart_keeps_compensating_steps_and_builds_requests_from_new_results() -> None:
    reads = step("b", "a", request=lambda context: dict(context.results))
    bench = bench_of(saga(step("c"), step("a", "c"), reads))
    (c,) = commands(bench.begun())
    (a,) = commands(bench.reply(c, Status.YES, result=encode_plain(1)))
    (b,) = commands(bench.reply(a, Status.YES, result=encode_plain("old")))
    wait(bench, b)
    (a,) = prepares(wound(bench, a))
    (b,) = commands(bench.reply(a, Status.YES, result=encode_plain("new")))
    assert decode_plain(b.request) == {"a": "new", "c": 1}
    assert codes(bench.reply(b, Status.YES)) == [("Decided", "")]


def test_a_compensating_step_after_a_lock_waits_for_all_locking_steps() -> None:
    bench = bench_of(saga(step("a"), step("b"), step("c", "a")))
    a, b = commands(bench.begun())
    assert sent(bench.reply(a, Status.YES)) == []
    assert sent(bench.reply(b, Status.YES)) == [("c", "PREPARE", 1)]


def test_reversed_rollbacks_keep_their_order_but_locks_are_released_at_once() -> None:
    steps = step("c"), step("a", "c"), step("d", "a")
    bench = bench_of(saga(*steps, rollback_order=RollbackOrder.REVERSED))
    (c,) = commands(bench.begun())
    (a,) = commands(bench.reply(c, Status.YES))
    (d,) = commands(bench.reply(a, Status.YES))
    undo_a, undo_d = commands(bench.stored(bench.reply(d, Status.NO, "E_UNAVAILABLE")))
    assert undo_a.step == "a"
    assert undo_d.step == "d"
    assert sent(bench.reply(undo_a, Status.ACK)) == []
    assert sent(bench.reply(undo_d, Status.ACK)) == [("c", "ROLLBACK", 1)]


def test_locks_from_before_a_crash_stay_unless_their_transaction_waits() -> None:
    bench = bench_of(adopted=[stored_transaction()])
    a, b = commands(bench.adopted)
    assert a.execution == first_execution(2) > FIRST
    old = replace(a, execution=FIRST)
    assert told(bench, old) == [("PREPARE", 0)]
    wait(bench, b)
    assert told(bench, old) == [("ROLLBACK", FIRST)]
    assert told(bench, a) == [("PREPARE", 0)]


@pytest.mark.parametrize("stored", [{"version": 7}, {"predates_loss": True}])
def test_a_parked_transaction_gives_up_its_locks(stored: dict[str, Any]) -> None:
    bench = bench_of(adopted=[stored_transaction(**stored)], external={("B", "b")})
    row = Command(
        stored_transaction().begun.transaction, "a", Kind.PREPARE, attempt=1, epoch=2, operation="a"
    )
    assert told(bench, replace(row, execution=FIRST)) == [("ROLLBACK", FIRST)]


def test_an_inquiry_about_a_decided_transaction_names_the_execution_that_commits() -> None:
    bench = bench_of()
    a, _, released = deadlocked(bench)
    for prepare in prepares(released):
        deciding = bench.reply(prepare, Status.YES)
    bench.stored(deciding)
    assert told(bench, a) == told(bench, replace(a, step="gone")) == [("COMMIT", FIRST + 1)]


@pytest.mark.parametrize(
    ("decision", "fields", "expected"),
    [
        (Decision.ABORT, {}, ("ROLLBACK", ALL_EXECUTIONS)),
        (Decision.COMMIT, {"execution": FIRST + 3, "commits": ["b"]}, ("COMMIT", FIRST + 3)),
        (Decision.COMMIT, {"commits": []}, ("ROLLBACK", FIRST)),
    ],
)
def test_a_lock_row_of_an_ended_transaction_follows_the_decided_execution(
    decision: Decision, fields: dict[str, Any], expected: tuple[str, int]
) -> None:
    stored = stored_transaction(1, decision, ended=True)
    stored = replace(stored, decided=replace(stored.decided, **fields))
    asked = Inquiry(stored.begun.transaction, "a", epoch=1, execution=FIRST)
    command = bench_of().core.answer_loaded(asked, stored, 0)
    assert (command.kind.name, command.execution) == expected


def test_for_a_purged_transaction_only_lock_rows_are_rolled_back() -> None:
    core = bench_of().core
    asked = Inquiry(stored_transaction().begun.transaction, "a", epoch=1, execution=FIRST)
    assert core.answer_loaded(asked, None, 901).kind is Kind.ROLLBACK
    assert core.answer_loaded(asked, None, 900) is None
    assert core.answer_loaded(replace(asked, execution=0), None, 901) is None


def test_a_deadline_error_names_the_locked_key_and_its_holder() -> None:
    bench = bench_of(saga(step("c"), step("a"), deadline_ms=500))
    wait(bench, commands(bench.begun())[1])
    (decided,) = bench.tick(500).records
    assert decided.code == "E_TIMEOUT"
    assert decided.step == "a"
    assert decided.message.endswith(f"key 'account/7' is locked by transaction {HOLDER}")


def test_locks_are_held_for_a_minute_at_most() -> None:
    bench = bench_of(saga(step("a"), step("c", "a"), deadline_ms=3_600_000))
    (a,) = commands(bench.begun())
    bench.tick(900)
    bench.reply(a, Status.YES)
    wound(bench, a)
    assert bench.tick(LOCK_MS_MAX - 20).records == []
    (decided,) = bench.tick(20).records
    assert decided.code == "E_TIMEOUT"
    assert decided.message == (
        f"transaction {a.transaction} held locks at A, such as key 'account/1' of step 'a', "
        "for 60000 ms while step 'c' waited for C"
    )


def test_the_lock_time_limit_also_applies_to_locks_from_before_a_crash() -> None:
    stored = stored_transaction()
    stored = replace(stored, begun=replace(stored.begun, deadline_ms=10**7, duration_ms=10**7))
    bench = bench_of(saga(step("c"), step("a", "c")), [stored])
    bench.core.wound(
        [Inquiry(stored.begun.transaction, "a", epoch=2, execution=FIRST)], bench.now_ms
    )
    assert codes(bench.tick(LOCK_MS_MAX)) == [("Decided", "E_TIMEOUT")]


@pytest.mark.parametrize("version", [1, 7])
def test_a_commit_that_is_queued_after_a_restart_keeps_its_locks(version: int) -> None:
    stored = [stored_transaction(n, Decision.COMMIT, version=version) for n in range(200)]
    bench = bench_of(adopted=stored)
    asked = Inquiry(stored[-1].begun.transaction, "a", epoch=2, execution=FIRST, wound=True)
    bench.core.wound([asked], bench.now_ms)
    assert bench.core.inquire([asked]) == ([], [])
    assert ("Decided", "E_TIMEOUT") not in codes(bench.tick(LOCK_MS_MAX))


def test_a_suspect_that_waits_for_its_trial_gives_up_its_locks() -> None:
    stored = stored_transaction(recoveries=5)
    (command,), _ = bench_of(adopted=[stored]).core.inquire(
        [Inquiry(stored.begun.transaction, "a", epoch=2, execution=FIRST)]
    )
    assert command.kind == Kind.ROLLBACK
    assert command.execution == FIRST
