"""Keeps the databases as they were at each moment at which the deployment could be lost."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from raytx.actors.runtime.databases.protocol.barriers import Stage, owner_of
from raytx.actors.runtime.databases.protocol.jobs import Vote
from raytx.orchestrator.wire.messages import Kind
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.operations.payments import ProviderRequest
from raytx.testing.simulation.stores.database_model import Moment
from simulation.databases.server import Contents


def hand_over(
    kept_contents: dict[str, Contents], paid: set[str], restored: SimulatedCluster
) -> None:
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
        _note_direct_steps(contents, paid, restored)


def _note_direct_steps(contents: Contents, paid: set[str], restored: SimulatedCluster) -> None:
    """A caller may repeat an order that has committed here, or that no provider has served."""
    for barrier in {one.receipt.identity: one.receipt for one in contents.direct}.values():
        vote = Vote(owner_of(barrier), 0)
        is_safe = barrier.execution == Stage.COMMITTED or vote.transaction not in paid
        if barrier.identity not in contents.receipts:
            contents.expired |= {vote}
        elif is_safe and vote.transaction not in restored.decisions:
            contents.unlogged |= {vote}


def moments_from_now(
    cluster: SimulatedCluster, requests: Sequence[ProviderRequest]
) -> list[Moment]:
    """Return a list that grows whenever a vote is made or finished."""
    moments = []

    def keep(*_: object) -> None:
        contents = {name: one.contents.copy() for name, one in cluster.databases.items()}
        paid = {one.call.transaction for one in requests if one.kind is Kind.COMMIT}
        moments.append(Moment(cluster.wall_ms, len(requests), partial(hand_over, contents, paid)))

    keep()
    for server in cluster.databases.values():
        server.observers.append(keep)
    return moments
