"""A loop in which no simulated time passes fails the schedule, instead of hanging it."""

import asyncio
from contextlib import closing
from functools import partial

import pytest

from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.fault_options import Options
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.seeded_random import SeededRandom
from raytx.testing.simulation.stores.storage import empty_journals
from raytx.testing.simulation.world import ViolationError
from two_banks import app

LIMIT = 1_000


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr("raytx.testing.simulation.processes.event_loop.CALLBACKS_MAX", LIMIT)
    monkeypatch.setattr("raytx.testing.simulation.clusters.scheduler.EVENTS_PER_MS_MAX", LIMIT)
    cluster = SimulatedCluster(empty_journals(app), Options(), SeededRandom(0))
    with closing(cluster.stores):
        cluster.boot()
        yield cluster
        for process in cluster.processes.values():
            process.stop()


def expired_timer():
    loop = asyncio.get_running_loop()
    expired = loop.create_future()
    loop.call_later(0, expired.set_result, None)
    return expired


def poll_for_a_while(cluster, pause, count):
    async def poll():
        for _ in range(count):
            await pause()

    shard = cluster.roles["shard-0"]
    task = shard.loop.create_task(poll())
    shard.after(1, partial(shard.loop.run, task.done))
    cluster.run_until(cluster.now_ms + count + 10)
    return task


@pytest.mark.parametrize(
    ("pause", "named"),
    [(partial(asyncio.sleep, 0), r"\.poll"), (expired_timer, "set_result")],
    ids=["callbacks", "events"],
)
def test_a_loop_in_which_no_time_passes_is_a_violation(cluster, pause, named):
    assert poll_for_a_while(cluster, pause, LIMIT // 2).done()
    with pytest.raises(ViolationError, match=f"shard-0/1.*no time passes.*{named}") as raised:
        poll_for_a_while(cluster, pause, 2 * LIMIT)
    assert raised.value.guarantee is Guarantee.LIVE


def test_a_loop_may_be_long_if_time_passes(cluster):
    assert poll_for_a_while(cluster, partial(asyncio.sleep, 0.001), 2 * LIMIT).done()
