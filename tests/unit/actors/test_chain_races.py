"""Chains at one service while the service or their shard recovers from a crash."""

from __future__ import annotations

from msgspec.structs import replace

from raytx.orchestrator.wire.messages import first_execution
from unit.actors.scripted_services import brief, commit, rollback, txn
from unit.actors.test_chains import chained, rig_with


def test_a_voided_entry_without_steps_does_not_become_a_waiter() -> None:
    rig, before, after = rig_with("put a 0"), first_execution(1), first_execution(2)
    rig.send(chained(1, "get a", execution=before), chained(2, "put a 1", execution=before))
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
    rig.restart()
    # The votes had no conditions, so the shard may already have decided to commit.
    rig.send(chained(1, "put a 1", step="t", position=1))
    assert rig.send(commit(2), commit(2, "t"))[:2] == [(2, "ack"), (2, "ack")]
    assert rig.state == {"a": 2}


def test_a_restart_does_not_chain_an_entry_behind_the_writes_of_a_replaced_execution() -> None:
    rig, before, after = rig_with("put z 0"), first_execution(1), first_execution(2)
    rig.send(chained(1, "put a 1", execution=before))
    assert rig.send(chained(1, "add a x", execution=after, epoch=2)) == [(1, "E_SERVICE_ERROR")]
    (vote,) = rig.replies(chained(2, "len", "put b 2", execution=after, epoch=2))
    assert (brief(vote), list(vote.after)) == ((2, "yes", 1), [])
    rig.restart()
    # The vote had no conditions, so nothing that happens to the first entry may replace it.
    assert rig.send(replace(rollback(1), epoch=2)) == [(1, "ack")]
    assert rig.send(replace(commit(2, execution=after), epoch=2)) == [(2, "ack")]
    assert rig.state == {"b": 2, "z": 0}
