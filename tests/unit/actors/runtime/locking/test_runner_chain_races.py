"""Chains at one service while the service or their shard recovers from a crash."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raytx.wire.messages import Status, first_execution
from unit.actors.runtime.locking.locking_rig import chained, rig_with
from unit.actors.scripted_services import brief, commit, prepare, rollback, txn


def test_a_voided_entry_without_steps_does_not_become_a_waiter() -> None:
    rig = rig_with("put a 0")
    before = first_execution(1)
    after = first_execution(2)
    rig.send(chained(1, "get a", execution=before), chained(2, "put a 1", execution=before))
    rig.upgrade()
    # The second entry keeps the locks of its old execution, but its new step fails.
    assert rig.send(chained(2, "add b x", execution=after, epoch=2)) == [(2, "E_SERVICE_ERROR")]
    assert rig.send(chained(1, "get a", execution=after, epoch=2)) == [(1, "yes", 0)]
    assert rig.runner.contests.waits(10) == []
    assert list(rig.runner.locks.entries) == [txn(1)]


def test_a_restart_does_not_chain_an_entry_by_a_write_that_its_next_step_has_undone() -> None:
    rig = rig_with("put a 0")
    rig.send(chained(1, "len"))
    steps = chained(2, "del a"), chained(2, "put a 2", step="t", position=1)
    assert not any(vote.after for vote in rig.replies(*steps))
    rig.upgrade()
    # The votes had no conditions, so the shard may already have decided to commit.
    rig.send(chained(1, "put a 1", step="t", position=1))
    assert rig.send(commit(2), commit(2, "t"))[:2] == [(2, "ack"), (2, "ack")]
    assert rig.state == {"a": 2}


def test_a_restart_does_not_chain_an_entry_behind_the_writes_of_a_replaced_execution() -> None:
    rig = rig_with("put z 0")
    before = first_execution(1)
    after = first_execution(2)
    rig.send(prepare(1, "put a 1", execution=before))
    assert rig.send(chained(1, "add a x", execution=after, epoch=2)) == [(1, "E_SERVICE_ERROR")]
    # A scan waits for the replaced insert until a restart forgets that insert.
    rig.upgrade()
    (vote,) = rig.replies(chained(2, "len", "put b 2", execution=after, epoch=2))
    assert brief(vote) == (2, "yes", 1)
    assert list(vote.after) == []
    rig.upgrade()
    # The vote had no conditions, so nothing that happens to the first entry may replace it.
    assert rig.send(replace(rollback(1), epoch=2)) == [(1, "ack")]
    assert rig.send(replace(commit(2, execution=after), epoch=2)) == [(2, "ack")]
    assert rig.state == {"b": 2, "z": 0}


@pytest.mark.parametrize(
    ("change", "scan"), [("put a/2 1", "scan a/"), ("put a/2 1", "len"), ("del a/1", "len")]
)
@pytest.mark.parametrize("scanner", [1, 3], ids=["older", "younger"])
def test_a_scan_waits_for_the_insert_or_deletion_of_a_replaced_execution(
    change: str, scan: str, scanner: int
) -> None:
    rig = rig_with("put a/1 0", "put n 0")
    after = {"execution": first_execution(2), "epoch": 2}
    second = {"step": "t", "position": 1}
    rig.send(prepare(2, "get n"), prepare(2, change, **second))
    assert rig.send(chained(2, "get n", **after)) == [(2, "yes", 0)]
    assert rig.send(chained(scanner, scan, **after)) == [(scanner, "waits", change.split()[1], 2)]
    # If the entry had to give up its locks, this write would change the result of its first step.
    rig.send(chained(0, "put n 1", **after))
    assert rig.send(chained(2, change, **second, **after)) == [(2, "yes")]


def test_a_new_execution_repeats_its_scan_although_an_older_insert_waits_for_the_range() -> None:
    rig = rig_with("put a/1 0")
    after = {"execution": first_execution(2), "epoch": 2}
    assert rig.send(prepare(2, "scan a/")) == [(2, "yes", {"a/1": 0})]
    assert rig.send(chained(1, "put a/2 1", **after)) == [(1, "waits", "a/2", 2)]
    assert rig.send(chained(2, "scan a/", **after)) == [(2, "yes", {"a/1": 0})]


def test_every_prepare_of_a_doubted_entry_is_answered() -> None:
    rig = rig_with("put a 0")
    second = {"step": "t", "position": 1, "is_speculative": True}
    replies = rig.replies(chained(1, "get a"), chained(1, "del b", **second))
    assert {one.step: one.status for one in replies} == {"s": Status.WORKING, "t": Status.DOUBTED}
