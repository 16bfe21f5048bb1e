"""Chains at one service while their shard recovers from a crash."""

from __future__ import annotations

from raytx.orchestrator.wire.messages import first_execution
from unit.actors.scripted_services import txn
from unit.actors.test_chains import chained, rig_with


def test_a_voided_entry_without_steps_does_not_become_a_waiter() -> None:
    rig, before, after = rig_with("put a 0"), first_execution(1), first_execution(2)
    rig.send(chained(1, "get a", execution=before), chained(2, "put a 1", execution=before))
    # The second entry keeps the locks of its old execution, but its new step fails.
    assert rig.send(chained(2, "add b x", execution=after, epoch=2)) == [(2, "E_SERVICE_ERROR")]
    assert rig.send(chained(1, "get a", execution=after, epoch=2)) == [(1, "yes", 0)]
    assert rig.runner.contests.waits(10) == []
    assert list(rig.runner.locks.entries) == [txn(1)]
