"""Keeps the databases as they were at each moment at which the deployment could be lost."""

from __future__ import annotations

from collections.abc import Sized
from typing import NamedTuple

from raytx.actors.runtime.databases.jobs import Vote
from raytx.testing.simulation.cluster import SimulatedCluster
from raytx.testing.simulation.databases.server import Contents


class Moment(NamedTuple):
    """The contents of the databases, and the number of requests that the provider had got."""

    wall_ms: int
    requests: int
    contents: dict[str, Contents]

    def hand_to(self, restored: SimulatedCluster) -> None:
        for name, server in restored.databases.items():
            server.contents, server.era = self.contents[name], 1
            server.ever_committed = {
                one.vote: one.receipt.number for one in server.contents.commits
            }
            contents, votes = server.contents, frozenset(server.ever_committed)
            kept = {
                Vote(receipt.transaction, receipt.execution)
                for receipt in contents.receipts.values()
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
        moments.append(Moment(cluster.wall_ms, len(requests), contents))

    keep()
    for server in cluster.databases.values():
        server.observers.append(keep)
    return moments
