"""The simulator's lost writes, and the checks that depend on them."""

from __future__ import annotations

import pytest

from raytx.actors.shop.serializable import app
from raytx.orchestrator.storage.memory.tables import Turn
from raytx.testing import Options
from raytx.testing.simulation.cluster import SimulatedCluster
from raytx.testing.simulation.schedule import at_rest
from raytx.testing.simulation.seeded_random import SeededRandom
from raytx.testing.simulation.storage import empty_journals
from raytx.testing.simulation.world import ViolationError


def test_a_log_that_cannot_be_replayed_is_a_finding() -> None:
    cluster = SimulatedCluster(empty_journals(app), Options(), SeededRandom(0))
    cluster.boot()
    cluster.start("log")
    cluster.run_until(cluster.now_ms + 20)
    cluster.stores.log_journal.commit(Turn(purged=(["never begun"], [])))
    with pytest.raises(ViolationError, match="'never begun' had been deleted"):
        at_rest(cluster)
    cluster.stop()
