"""Woken flows that wait for a sleeper's hold do not keep that sleeper from waking."""

from contextlib import closing
from dataclasses import replace
from datetime import timedelta

import pytest
from pydantic import BaseModel

from raytx import App, Flow, Subflow, Tx
from raytx.testing import Simulator, Workload
from raytx.wire.ids import partition_of_key
from simulation.club_cluster import Driven
from simulation.held_shop import Counters

OPEN_MAX = 4


class Visit(BaseModel):
    holds_s: int = 0


async def enter(tx: Tx, visit: Visit) -> None:
    await tx.step("door.write", "key")


async def guest(tx: Tx, visit: Visit) -> None:
    if visit.holds_s:
        await tx.step("door.write", "key")
        await tx.sleep(timedelta(seconds=visit.holds_s))
    else:
        await tx.sleep(timedelta(seconds=1))
        await tx.step(entering.prepare, visit)


door = Counters("door")
entering = Subflow(do=Flow(name="enter", input=Visit, run=enter, services=[door]), undo=None)
_GUEST = Flow(
    name="guest",
    input=Visit,
    run=guest,
    services=[door, entering],
    deadline_ms=500,
    example=lambda _: Visit(),
)
app = App([door, entering], [_GUEST, *entering.raytx_flows])


@pytest.mark.parametrize(("shards", "holder_shard"), [(1, 0), (2, 0), (2, 1)])
def test_a_holder_wakes_although_its_waiters_fill_the_quota(shards, holder_shard):
    cluster = Driven(Simulator(Workload(app, "guest")).books, [], [], {}, shards)
    cluster.options = replace(cluster.options, open_max=OPEN_MAX)
    names = [f"guest{number}" for number in range(12)]
    holder = next(name for name in names if partition_of_key(name) % 2 == holder_shard)
    with closing(cluster.stores):
        cluster.boot()
        cluster.submit("guest", Visit(holds_s=10), holder)
        for name in names:
            cluster.run_for(100)
            if name != holder:
                cluster.submit("guest", Visit(), name)
        cluster.run_for(7_000)
        assert not any(cluster.stored(name).decided for name in names)
        # The quota is full, and the exemption has woken nobody early.
        assert cluster.stored(holder).sleeper
        assert sum(bool(cluster.stored(name).sleeper) for name in names) > len(names) // 2
        cluster.run_for(30_000)
        ends = [cluster.stored(name).decided for name in names]
        assert [end and end.code for end in ends] == [""] * len(names)
        assert cluster.stores.read_state("door") == {"key": len(names)}
        cluster.stop()
