"""A failover loses a started transaction together with the record of its start, or neither."""

import pytest
from msgspec.structs import replace

from raytx.orchestrator.transaction_log.lost_work import LastLoss
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.memory.journal import Journal
from raytx.storage.memory.log_tables import MemoryLogTables
from raytx.storage.place import Loss
from raytx.wire.batches import BATCH_FLOW, BATCH_SERVICE
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.messages import Parent, Tick
from raytx.wire.records import Begun, Record, StoredTransaction, TransactionState
from unit.orchestrator.transaction_log.log_bench import COMMIT, DAY, NOW, begun, decided, statuses

PARENT = make_id(NOW, 7, 1, 1)


def append_as_new_shard(journal: Journal, epoch: int, *records: Record) -> list[str]:
    log = LogStore(MemoryLogTables(journal, "run"), "run", 7 * DAY)
    log.take(
        TakeRequest(
            schema=1,
            shard=0,
            incarnation=str(epoch),
            partitions=[7],
            pid=1,
            deployment_run="run",
            schedules={"nightly": "rule"},
        ),
        NOW,
    )
    group = [EpochRecord(epoch, record) for record in records]
    (reply,) = log.append(
        [AppendRequest(schema=1, shard=0, incarnation=str(epoch), sequence=1, records=group)], NOW
    )
    return statuses(reply.results)


@pytest.mark.parametrize("origin", [Parent(PARENT, "start"), Tick("nightly", NOW + 1)])
def test_a_start_or_tick_is_repeated_only_if_its_transaction_was_lost(origin) -> None:
    def start(journal: Journal, epoch: int) -> list[str]:
        child = replace(begun(make_id(NOW + 1, 7, epoch, 2), "child"), origin=origin)
        return append_as_new_shard(journal, epoch, child)

    primary = Journal("log")
    parent = replace(begun(PARENT, "parent"), is_flow=True)
    append_as_new_shard(primary, 1, parent, decided(PARENT, COMMIT))
    lagging = Journal("log", primary.entries)
    assert start(primary, 2) == ["STORED"]
    assert start(Journal("log", primary.entries), 3) == ["ALREADY_SENT"]
    assert start(lagging, 2) == ["STORED"]


def child_of(parent: StoredTransaction, step: str) -> Begun:
    loss = LastLoss(2, NOW + 10, (Loss(NOW + 10, NOW + 5, 0, 0, is_counted=False),))
    child = replace(begun(make_id(NOW + 20, 7, 2, 2), "child"), origin=Parent(PARENT, step))
    return loss.doubt_of(parent).passed_to(child)


@pytest.mark.parametrize(("decided_ms", "is_new"), [(NOW + 1, False), (NOW + 11, True)])
def test_only_a_parent_that_commits_after_the_loss_may_change_an_input(decided_ms, is_new) -> None:
    commit = replace(decided(PARENT, COMMIT), at_ms=decided_ms)
    parent = StoredTransaction(begun(PARENT, "parent"), TransactionState.COMMITTING, commit)
    assert child_of(parent, "start").may_have_new_input is is_new


@pytest.mark.parametrize(
    ("due_ms", "step", "is_new"),
    [(0, BATCH_SERVICE, False), (0, "then", True), (NOW + 5, BATCH_SERVICE, True)],
    ids=["a child", "the counts", "a batch that has begun again"],
)
def test_a_batch_from_the_restored_log_gives_its_children_the_same_input(due_ms, step, is_new):
    batch = replace(
        begun(PARENT, "batch"), flow=BATCH_FLOW, origin=Parent("", "start"), due_ms=due_ms
    )
    parent = StoredTransaction(batch, TransactionState.PREPARING)
    assert child_of(parent, step).may_have_new_input is is_new
