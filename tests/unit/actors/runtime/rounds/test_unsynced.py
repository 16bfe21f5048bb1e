"""Which rounds of a serializable service skip their sync, on every engine."""

from __future__ import annotations

from contextlib import closing
from functools import partial

import pytest

from conformance.engines import MemoryEngine, SqliteEngine
from raytx.actors.runtime.rounds.erasure import erase
from raytx.actors.runtime.rounds.unsynced import UNSYNCED_MESSAGES_MAX, commits_to_redo
from raytx.storage.tables import SupersededError
from raytx.storage.writer_thread import Writer
from raytx.wire.erasure import EraseRequest
from raytx.wire.messages import Caution, Committing, Position, first_execution
from unit.actors.runtime.locking.locking_rig import LockingRig
from unit.actors.runtime.locking.locking_stories import (
    a_first_finish_is_applied_and_its_repeat_is_acknowledged,
    first,
)
from unit.actors.scripted_services import commit, prepare, rollback, txn


@pytest.fixture
def rig():
    return LockingRig(MemoryEngine())


def lose_power(rig):
    assert rig.engine._service.lose_unsynced(0)
    rig.open()


@pytest.mark.parametrize(("finish", "state"), [(commit, {"a": 2}), (rollback, {"a": 1})])
def test_a_first_finish_is_applied_and_its_repeat_is_acknowledged(any_rig, finish, state):
    a_first_finish_is_applied_and_its_repeat_is_acknowledged(any_rig, finish, state)


def test_a_vote_in_the_round_syncs_its_commits_too(rig):
    rig.send(prepare(1, "put a 1"))
    assert rig.send(first(commit(1)), prepare(2, "get a")) == [(1, "ack"), (2, "yes", 1)]
    assert rig.store.tables.is_synced


def test_a_commit_that_lets_a_waiter_vote_is_synced(rig):
    rig.send(prepare(1, "put a 1"))
    assert rig.send(prepare(2, "get a")) == [(2, "waits", "a", 1)]
    assert rig.send(first(commit(1))) == [(1, "ack"), (2, "yes", 1)]


def test_a_new_epoch_is_synced(rig):
    rig.send(prepare(1, "put a 1"))
    assert rig.send(first(commit(1), epoch=2)) == [(1, "ack")]


def test_a_rollback_with_an_entry_behind_it_is_synced(rig):
    rig.send(prepare(1, "get a", caution=Caution.NONE), prepare(2, "put a 1", caution=Caution.NONE))
    rig.upgrade()
    assert rig.send(first(rollback(1)))[0] == (1, "ack")


@pytest.mark.parametrize(("more", "answer"), [(0, "applied"), (1, "ack")])
def test_a_large_round_is_synced(rig, more, answer):
    numbers = range(UNSYNCED_MESSAGES_MAX + more)
    rig.send(*(prepare(number, f"put k{number} 1") for number in numbers))
    replies = rig.send(*(first(commit(number)) for number in numbers))
    assert replies == [(number, answer) for number in numbers]


def test_a_replaced_service_cannot_acknowledge(rig):
    rig.send(prepare(1, "put a 1"))
    rig.send(first(commit(1)))
    rig.engine.open_service()
    with pytest.raises(SupersededError):
        rig.send(commit(1))


def test_a_lost_chain_is_redone_in_order_and_an_undecided_entry_keeps_its_locks(rig):
    rig.send(*(prepare(number, "add a 1", caution=Caution.NONE) for number in (1, 2, 3)))
    rig.upgrade()
    assert rig.send(first(commit(1)), first(commit(2))) == [(1, "applied"), (2, "applied")]
    lose_power(rig)
    assert rig.state == {}
    held = rig.runner.still_open(reversed(rig.runner.open_keys(10))).values()
    committing = [Committing(txn(1), 1, None), Committing(txn(2), 1, None)]
    rig.send(*commits_to_redo(held, Position(9, 0, committing)))
    assert rig.state == {"a": 2}
    assert rig.runner.open_keys(10) == [(txn(3), "s")]


def test_a_carried_vote_writes_nothing_but_the_new_epoch_of_its_shard(rig):
    rig.seed("put a 0")
    commits = sum(rig.store.tables.commit_ms.counts)
    (vote,) = rig.replies(prepare(1, "put a 1", caution=Caution.NONE))
    assert bool(vote.carried) is True
    assert sum(rig.store.tables.commit_ms.counts) == commits
    rig.send(prepare(2, "put b 1", caution=Caution.NONE, epoch=2))
    assert rig.store.epochs() == {3: 2}
    assert rig.store.tables.is_synced is True


def test_an_entry_stays_stored_when_the_next_shard_runs_it_again(rig):
    rig.send(prepare(1, "put a 1"))
    again = prepare(1, "put a 1", caution=Caution.NONE, epoch=2, execution=first_execution(2))
    (vote,) = rig.replies(again)
    assert vote.carried is None
    assert rig.store.lock_rows()[0].execution == first_execution(2)


async def test_an_erasure_waits_for_a_carried_vote_whose_rollback_would_store_it():
    engine = SqliteEngine()
    rig = LockingRig(engine)
    writer = Writer("test", pytest.fail)
    with closing(engine), closing(rig.store), closing(writer):
        rig.send(prepare(1, "put a 1", caution=Caution.NONE))
        erasing = partial(erase, rig.store, rig.runner.locks, writer, EraseRequest([txn(1)]))
        assert await erasing() == f"it has not released the locks of {txn(1)} yet"
        rig.send(rollback(1))
        assert await erasing() == ""


def test_announced_epochs_are_stored_with_the_first_one_that_a_message_raises(rig):
    rig.runner.announced = {3: 2, 4: 7}
    rig.send(prepare(1, "put a 1", caution=Caution.NONE, epoch=2))
    rig.restart()
    assert rig.store.epochs() == {3: 2, 4: 7}


def test_a_replaced_service_can_give_a_carried_vote_but_no_other_answer(rig):
    rig.seed("put a 0")
    rig.engine.open_service()
    (vote,) = rig.replies(prepare(1, "put b 1", caution=Caution.NONE))
    assert vote.carried
    # The ledger answers this prepare, and the successor may have changed the ledger.
    with pytest.raises(SupersededError):
        rig.send(prepare(0, "put a 0", caution=Caution.NONE))
