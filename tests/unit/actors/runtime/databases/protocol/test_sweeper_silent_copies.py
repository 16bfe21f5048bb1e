"""A shard takes WORKING without a lock for the end of a wait, and then ignores wounds."""

import pytest

from raytx.wire.messages import A_CONNECTION
from unit.actors.runtime.databases.core_rig import OLD, YOUNG, DatabaseCoreRig


@pytest.mark.parametrize("copies", [1, 2, 3])
def test_every_report_on_a_queued_step_names_its_wait(copies):
    rig = DatabaseCoreRig(lanes=1)
    rig.step(OLD)
    for _ in range(copies):
        rig.send(YOUNG)
    rig.replies.clear()
    for _ in range(20):
        rig.tick(50)
    assert {reply.lock and reply.lock.key for reply in rig.replies} == {A_CONNECTION}
