"""Keeps the databases as they were at each moment at which the deployment could be lost."""

from __future__ import annotations

from collections.abc import Sized
from functools import partial

from raytx.actors.runtime.databases.protocol.jobs import Vote
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.stores.database_model import Moment
from simulation.databases.server import Contents


def hand_over(kept_contents: dict[str, Contents], restored: SimulatedCluster) -> None:
    for name, server in restored.databases.items():
        server.contents, server.era = kept_contents[name], 1
        server.ever_committed = {one.vote: one.receipt.number for one in server.contents.commits}
        contents, votes = server.contents, frozenset(server.ever_committed)
        kept = {
            Vote(receipt.transaction, receipt.execution) for receipt in contents.receipts.values()
        }
        contents.expired = votes - kept
        contents.unlogged = frozenset(
            vote for vote in votes if vote.transaction not in restored.decisions
        )


def moments_from_now(cluster: SimulatedCluster, requests: Sized) -> list[Moment]:
    """Return a list that grows whenever a vote is made or finished."""
    moments = []

    def keep(*_: object) -> None:
        contents = {name: one.contents.copy() for name, one in cluster.databases.items()}
        moments.append(Moment(cluster.wall_ms, len(requests), partial(hand_over, contents)))

    keep()
    for server in cluster.databases.values():
        server.observers.append(keep)
    return moments
