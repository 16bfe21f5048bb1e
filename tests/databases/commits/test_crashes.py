"""A step that ends its service's process is quarantined, and the other orders commit."""

import pytest

from databases.banks import transfer
from polling import WAIT_S
from raytx.actors.runtime.databases.lanes.lane import DatabaseLane
from raytx.actors.runtime.handlers.suspects import CRASHES_MAX

pytestmark = [pytest.mark.each_dialect, pytest.mark.each_level, pytest.mark.gate_on_postgres]


def test_only_the_guilty_step_is_refused(rig, monkeypatch):
    def crash_in_run(lane, job):
        if job.command.operation == "run":
            crashes.append(job.command.step)
            # In-process, an error outside the handler is the only way to end an actor.
            raise MemoryError
        return run(lane, job)

    async def bad(tx):
        await tx.step("east.add", (9, 1))
        await tx.step("east.run", ["SELECT 1"])

    crashes = []
    run = DatabaseLane._run
    monkeypatch.setattr(DatabaseLane, "_run", crash_in_run)
    handles = [rig.submit(bad), *(rig.submit(transfer, 1, account) for account in range(4))]
    codes = [handle.outcome(WAIT_S).code for handle in handles]
    assert codes == ["E_QUARANTINED", "", "", "", ""]
    # A service records its steps only once it has crashed.
    assert len(crashes) == 1 + CRASHES_MAX
