"""Keeps the databases as they were at each moment at which the deployment could be lost."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from raytx.actors.runtime.databases.protocol.barriers import Stage, owner_of
from raytx.actors.runtime.databases.protocol.jobs import ExecutionId
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.stores.database_model import Moment
from raytx.wire.messages import Kind
from simulation.databases.direct_checks import stored_of
from simulation.databases.lanes import DELAYS_MS, gives_way
from simulation.databases.server import Contents, Prepared, Savepoint, Server
from simulation.engine.operations.orders import key_of
from simulation.engine.operations.payments import ProviderRequest


def hand_over(
    kept_contents: dict[str, Contents], paid: set[str], restored: SimulatedCluster
) -> None:
    for name, server in restored.databases.items():
        server.contents = kept_contents[name]
        server.era = 1
        server.ever_committed = {one.vote: one.receipt.number for one in server.contents.commits}
        contents = server.contents
        votes = frozenset(server.ever_committed)
        kept = {
            ExecutionId(receipt.transaction, receipt.execution)
            for receipt in contents.receipts.values()
        }
        contents.expired = votes - kept
        contents.unlogged = frozenset(
            vote for vote in votes if vote.transaction not in restored.decisions
        )
        _note_direct_steps(contents, paid, restored)


def _note_direct_steps(contents: Contents, paid: set[str], restored: SimulatedCluster) -> None:
    """A caller may repeat an order that has committed here, or that no provider has served."""
    for barrier in {one.receipt.identity: one.receipt for one in contents.direct}.values():
        vote = ExecutionId(owner_of(barrier), 0)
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

    def keep() -> None:
        contents = {name: one.contents.copy() for name, one in cluster.databases.items()}
        paid = {one.call.transaction for one in requests if one.kind is Kind.COMMIT}
        moments.append(Moment(cluster.wall_ms, len(requests), partial(hand_over, contents, paid)))

    def changed(server: Server, event: str, commit: Prepared) -> None:
        if event == "decide":
            before = moments[-1].hand_to
            late = partial(_hand_over_with_late_commit, before, server.name, commit)
            moments.append(Moment(cluster.wall_ms, len(requests), late))
        keep()

    keep()
    for server in cluster.databases.values():
        server.observers.append(changed)
    return moments


def _hand_over_with_late_commit(
    hand_to: Callable[[SimulatedCluster], None],
    name: str,
    commit: Prepared,
    restored: SimulatedCluster,
) -> None:
    """Let the COMMIT of a decider outlast the disaster, if the new shard knows of its flow."""
    hand_to(restored)
    server = restored.databases[name]
    stored = stored_of(restored, commit.vote.transaction)
    if stored is None or stored.sleeper:
        return
    db = server.begin(0)
    db.savepoints = [replace(one, locked=_rows_of(one)) for one in commit.savepoints]
    db.is_detached = True
    server.contents.keys[commit.vote.transaction] = key_of(restored, commit.vote.transaction)

    def land() -> None:
        server.end(db)
        row = server.contents.row_of(commit.vote.transaction)
        is_free = commit.receipt.identity not in server.contents.receipts
        if is_free and (row is None or gives_way(row, commit.receipt)):
            restored.note("database commits late", f"{name} {commit.vote}")
            server.apply(commit)

    restored.after(restored.rng.pick("lost run commits after", DELAYS_MS), None, land)


def _rows_of(savepoint: Savepoint) -> dict[str, int]:
    """The transaction has not inserted its receipt yet."""
    keys = ("receipt ", "txn ")
    return {row: value for row, value in savepoint.locked.items() if not row.startswith(keys)}
