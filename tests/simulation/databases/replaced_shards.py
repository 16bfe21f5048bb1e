"""Replaces a shard while it uses a database that commits last, where no log stops the old one."""

from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.wire.ids import partition_of

FROZEN_MS = (0, 100, 1_500, 4_000)


def replace_shard_sometimes(cluster: SimulatedCluster, transaction: str) -> None:
    if not (
        cluster.faulty and cluster.rng.hits("shard at a decider", cluster.options.zombies / 20)
    ):
        return
    role = f"shard-{partition_of(transaction) % cluster.shards}"
    frozen_ms = cluster.rng.pick("shard at a decider is frozen", FROZEN_MS)

    def replace() -> None:
        if (shard := cluster.roles.get(role)) is not None and role not in cluster.zombies:
            if frozen_ms:
                cluster.freeze(shard, frozen_ms)
            cluster.start(role)

    cluster.after(0, None, lambda: cluster.while_faulty(replace))
