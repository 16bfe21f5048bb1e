"""The simulator's lost writes, and the checks that depend on them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raytx.actors.shop.examples import sample_order
from raytx.storage.memory.tables import JournalEntry
from raytx.testing import Options, given
from raytx.testing.simulation.clusters.cluster import LOSS_SCOPES, SimulatedCluster
from raytx.testing.simulation.schedule import Run, at_rest
from raytx.testing.simulation.seeded_random import SeededRandom
from raytx.testing.simulation.stores.storage import empty_journals
from raytx.testing.simulation.world import ViolationError
from raytx.wire.ids import PARTITIONS
from samples import sample
from seeded.bugs import BUGS
from seeded.catch import hunt, simulator
from seeded.patching import Bug, Edit
from simulation import generated
from simulation.saga_shops import isolated as app
from simulation.seed_search import find_bug

BY_NAME = {bug.name: bug for bug in BUGS}
LOSSES = Options(transactions=4, spread_ms=200, losses=0.15)
SEEDS = range(12)


@pytest.mark.parametrize(
    ("scope", "name"),
    [
        ("service", "a service replies before its sync"),
        ("machine", "a service replies before its sync"),
        ("server", "a service replies before its sync"),
        ("machine", "the log answers before its sync"),
    ],
)
def test_each_kind_of_loss_exposes_a_missing_sync(monkeypatch, scope, name) -> None:
    monkeypatch.setattr("raytx.testing.simulation.clusters.cluster.LOSS_SCOPES", [scope])
    caught = hunt(BY_NAME[name], SEEDS, LOSSES)
    assert caught.by
    assert simulator(caught.bug.workload).run(caught.seed, LOSSES).violation is None


@pytest.mark.parametrize("scope", sorted(set(LOSS_SCOPES)))
def test_lost_commits_are_redone(monkeypatch, scope) -> None:
    monkeypatch.setattr("raytx.testing.simulation.clusters.cluster.LOSS_SCOPES", [scope])
    runs = (simulator("locking order").run(seed, LOSSES) for seed in sample(SEEDS[:4], long=SEEDS))
    assert [run.violation for run in runs if run.violation] == []
    assert hunt(BY_NAME["a service serves before it redoes its commits"], SEEDS, LOSSES).by


@pytest.mark.parametrize(
    "edits",
    [
        [
            Edit(
                "raytx.storage.sqlite.checkpoint:WriteAheadLog.sync",
                "self._file.sync_data()",
                "pass",
            )
        ],
        [
            Edit(
                "raytx.storage.sqlite.database:OwnedDatabase.commit",
                "self._unsynced += 1",
                "self._unsynced += 1; self._mark.write(sequence)",
            )
        ],
    ],
    ids=["the log is not synced", "the mark counts unsynced commits"],
)
def test_losses_on_the_simulated_disk_expose_mistakes_of_the_sqlite_engine(edits) -> None:
    on_disk = generated.simulator(on_disk=True)

    def run(seed: int) -> Run:
        return on_disk.run(seed, replace(LOSSES, losses=0.4, first_example=100 * seed))

    find_bug(Bug("", "", tuple(edits)).applied(), run)


def test_a_log_that_cannot_be_replayed_is_a_finding() -> None:
    cluster = SimulatedCluster(empty_journals(app), Options(), SeededRandom(0))
    cluster.boot()
    cluster.start("log")
    cluster.run_until(cluster.now_ms + 20)
    cluster.stores.log_journal.commit(JournalEntry(purged=(["never begun"], [])))
    with pytest.raises(ViolationError, match="'never begun' had been deleted"):
        at_rest(cluster)
    cluster.stop()


def test_a_service_stores_the_epochs_of_all_partitions_with_its_first_vote() -> None:
    cluster = given(app).submitted("place_order", sample_order(0)).expect("COMMITTED")._cluster
    changes = [
        entry.changes for entry in cluster.stores.journals["shipping"].entries if entry.changes
    ]
    assert [len(one.epochs) for one in changes if one.epochs] == [PARTITIONS]
