"""Keeps the databases as they were at each moment at which the deployment could be lost."""

from __future__ import annotations

from collections.abc import Sized
from typing import NamedTuple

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


def moments_from_now(cluster: SimulatedCluster, requests: Sized) -> list[Moment]:
    """Return a list that grows whenever a vote is made or finished.

    It stops at the first expired receipt that a restore would need: raytx promises nothing about a
    backup that is older than the retention period.
    """
    moments, ended = [], set(cluster.ended)

    def keep(*_: object) -> None:
        contents = {name: one.contents.copy() for name, one in cluster.databases.items()}
        if all(_has_receipts(one, ended) for one in contents.values()):
            moments.append(Moment(cluster.wall_ms, len(requests), contents))

    keep()
    for server in cluster.databases.values():
        server.observers.append(keep)
    return moments


def _has_receipts(contents: Contents, ended: set[str]) -> bool:
    needed = (one.receipt for one in contents.commits if one.vote.transaction not in ended)
    return all(contents.receipts.get(one.identity) is one for one in needed)
