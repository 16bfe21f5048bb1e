"""After a restart open transactions are resumed in batches, however many there are."""

from __future__ import annotations

import pytest
from pydantic import BaseModel

from raytx.orchestrator.core.coordinator import Coordinator
from raytx.orchestrator.core.effects import Effects, ReplyTo
from raytx.orchestrator.core.recovery import ACTIVE_MAX, ACTIVE_MS, BATCH_MAX, INTERVAL_MS
from raytx.orchestrator.definitions.saga import Saga, Step, encode_plain
from raytx.orchestrator.wire.ids import make_id
from raytx.orchestrator.wire.messages import Command, Kind, OutcomeStatus, Reply, Status
from raytx.orchestrator.wire.records import (
    AppendResult,
    AppendStatus,
    Begun,
    Decided,
    Decision,
    Ended,
    StoredTransaction,
    TransactionState,
)

NOW_MS = 1_000_000
DURATION_MS = 30_000
SERVICES = ("s", "t")


class Input(BaseModel):
    amount: int = 1


SAGA = Saga(
    name="sample",
    input=Input,
    steps=[
        Step(name=service, service=service, request=lambda _: {}, compensation="undo")
        for service in SERVICES
    ],
)
INPUT = encode_plain({})


def stored(
    number: int, *, decided: Decision | None = None, deadline_ms: int = NOW_MS + DURATION_MS, **more
):
    identity = make_id(NOW_MS - 10_000 + number % 5_000, 5, 1, number)
    begun = Begun(identity, f"k{number}", b"", "sample", 1, INPUT, NOW_MS, deadline_ms, DURATION_MS)
    if decided is None:
        return StoredTransaction(begun, TransactionState.PREPARING, **more)
    state = TransactionState.COMMITTING if decided is Decision.COMMIT else TransactionState.ABORTING
    return StoredTransaction(begun, state, Decided(identity, decided, NOW_MS), **more)


class Deployment:
    """A core whose log and services answer on the next tick, except services that are down."""

    def __init__(self, down: frozenset[str] = frozenset()) -> None:
        self.core = Coordinator({("sample", 1): SAGA}, open_max=10)
        self.down = down
        self.now_ms = NOW_MS
        self.commands_by_turn: list[int] = []
        self.decided: dict[str, Decided] = {}
        self.adopted = 0
        self.ended: dict[str, int] = {}
        self.first_sent_ms: dict[str, int] = {}

    def adopt(self, open_: list[StoredTransaction]) -> None:
        self.adopted = len(open_)
        self.decided = {s.begun.transaction: s.decided for s in open_ if s.decided is not None}
        self.pending = self.core.take_partitions({5: 2}, open_, self.now_ms)

    def turn(self) -> None:
        effects, self.pending, self.now_ms = self.pending, Effects(), self.now_ms + INTERVAL_MS
        commands = [
            command for service in effects.commands for command in effects.commands[service]
        ]
        self.commands_by_turn.append(len(commands))
        for command in commands:
            self.first_sent_ms.setdefault(command.transaction, self.now_ms)
        replies = [
            answer(c)
            for service, sent in effects.commands.items()
            if service not in self.down
            for c in sent
        ]
        self.pending.include(self.core.receive(replies, self.now_ms))
        self.pending.include(
            self.core.appended([(r, self.store(r)) for r in effects.records], self.now_ms)
        )
        self.pending.include(self.core.tick(self.now_ms))

    def store(self, record) -> AppendResult:
        if isinstance(record, Decided):
            return AppendResult(
                AppendStatus.STORED, self.decided.setdefault(record.transaction, record)
            )
        if isinstance(record, Ended):
            self.ended[record.transaction] = self.now_ms
        return AppendResult(AppendStatus.STORED)

    def run(self, until_ms: int) -> None:
        while len(self.ended) < self.adopted and self.now_ms < until_ms:
            self.turn()
        self.turn()


def answer(command: Command) -> Reply:
    status = Status.YES if command.kind is Kind.PREPARE else Status.ACK
    return Reply(command.transaction, command.step, command.kind, command.attempt, status)


@pytest.mark.slow
def test_a_hundred_thousand_open_transactions_are_resumed_in_batches_and_all_end(occurred) -> None:
    world = Deployment()
    commit, abort = Decision.COMMIT, Decision.ABORT
    resumed = [stored(n) for n in range(40_000)]
    late = [stored(n, deadline_ms=NOW_MS - 5) for n in range(40_000, 60_000)]
    committing = [stored(n, decided=commit) for n in range(60_000, 90_000)]
    aborting = [stored(n, decided=abort) for n in range(90_000, 100_000)]
    world.adopt([*resumed, *late, *committing, *aborting])
    world.run(NOW_MS + 60_000)
    assert len(world.ended) == 100_000
    assert world.core.open_count == 0
    # The batches take 16.6 s in total.
    assert world.now_ms - NOW_MS <= 100_000 / BATCH_MAX * INTERVAL_MS + 1_000
    # This covers the resumed batch and the commands that follow from it.
    assert max(world.commands_by_turn) <= 3 * len(SERVICES) * BATCH_MAX
    committed = {txn for txn, decided in world.decided.items() if decided.decision is commit}
    assert committed == {one.begun.transaction for one in (*resumed, *committing)}
    codes = {world.decided[one.begun.transaction].code for one in late}
    assert codes == {"E_TIMEOUT"}
    occurred("many_timers_due")


def test_decided_transactions_are_resumed_first_then_by_deadline() -> None:
    world = Deployment()
    late = [stored(n) for n in range(300)]
    soon = [stored(n, deadline_ms=NOW_MS + 20_000) for n in range(300, 600)]
    decided = [stored(n, decided=Decision.COMMIT) for n in range(600, 900)]
    world.adopt([*late, *soon, *decided])
    world.run(NOW_MS + 60_000)
    first, second, third = (
        [world.first_sent_ms[s.begun.transaction] for s in group] for group in (decided, soon, late)
    )
    assert max(first) <= min(second)
    assert max(second) <= min(third)


def test_concurrent_recoveries_are_limited_and_a_stalled_recovery_frees_its_slot() -> None:
    world = Deployment(down=frozenset({"t"}))
    world.adopt([stored(n) for n in range(3 * ACTIVE_MAX)])
    while world.now_ms < NOW_MS + ACTIVE_MS:
        world.turn()
    assert len(world.first_sent_ms) == ACTIVE_MAX
    while world.now_ms < NOW_MS + 4 * ACTIVE_MS:
        world.turn()
    assert len(world.first_sent_ms) == 3 * ACTIVE_MAX


def test_a_queued_transaction_whose_deadline_passes_is_not_prepared() -> None:
    world = Deployment()
    doomed = stored(1, deadline_ms=NOW_MS + 10)
    world.adopt([*(stored(n, decided=Decision.ABORT) for n in range(2, BATCH_MAX + 2)), doomed])
    world.run(NOW_MS + 60_000)
    assert world.decided[doomed.begun.transaction].code == "E_TIMEOUT"


def test_a_cancel_of_a_queued_transaction_aborts_it_when_it_is_resumed() -> None:
    world = Deployment()
    last = stored(0)
    world.adopt([*(stored(n, decided=Decision.COMMIT) for n in range(1, BATCH_MAX + 1)), last])
    effects = world.core.cancel(ReplyTo("client", 1), "k0", "", world.now_ms)
    assert not effects.records
    world.run(NOW_MS + 60_000)
    assert world.decided[last.begun.transaction].code == "E_CANCELLED"


def test_a_cancelled_transaction_that_committed_still_has_its_input() -> None:
    """The log answers a proposed ABORT with its COMMIT; the performs then need the input."""
    tell = Step(
        name="tell",
        service="s",
        request=lambda ctx: {"amount": ctx.input.amount},
        after=["t"],
        after_commit=True,
    )
    saga = Saga(name="sample", input=Input, steps=[*SAGA.steps, tell])
    world = Deployment()
    world.core = Coordinator({("sample", 1): saga}, open_max=10)
    before = 5 * BATCH_MAX
    last = stored(before + 1, decided=Decision.COMMIT, deadline_ms=NOW_MS + 25_000)
    world.adopt(
        [last, *(stored(n, decided=Decision.COMMIT, deadline_ms=NOW_MS) for n in range(before))]
    )
    world.pending.include(world.core.cancel(ReplyTo("client", 1), last.begun.key, "", world.now_ms))
    told: list[OutcomeStatus] = []
    notices: list[str] = []
    while world.core.open_count and world.now_ms < NOW_MS + 10_000:
        told += [outcome.status for _, outcome in world.pending.outcomes]
        notices += [notice.event for notice in world.pending.log_events]
        world.turn()
    assert "parked" not in notices
    assert told == [OutcomeStatus.COMMITTED]


def test_no_decision_is_proposed_for_a_suspect_before_its_trial() -> None:
    core = Coordinator({("sample", 1): SAGA}, open_max=10, quarantine_after=2)
    suspects = [stored(1, recoveries=2), stored(2, decided=Decision.COMMIT, recoveries=2)]
    (mark,) = core.take_partitions({5: 2}, suspects, NOW_MS).records
    for key in ("k1", "k2"):
        assert not core.cancel(ReplyTo("client", 1), key, "", NOW_MS).records
    (decided,) = core.appended([(mark, AppendResult(AppendStatus.STORED))], NOW_MS).records
    assert (decided.transaction, decided.code) == (mark.transaction, "E_CANCELLED")
