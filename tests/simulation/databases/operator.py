"""Does the work that the manual leaves to the operator of services with their own databases."""

from __future__ import annotations

from raytx.actors.runtime.databases.protocol.jobs import Receipt
from raytx.actors.runtime.under_test.fault_injection import SIMULATED_FAILURE
from raytx.errors import ErrorCode
from raytx.storage.memory.log_tables import LogContents
from raytx.testing.simulation.callers.operator import WHO, WHY
from raytx.wire.messages import ActKind
from simulation.databases.server import Server
from simulation.databases.service import SimulatedDatabaseService
from simulation.engine.layered import SimulatedCluster
from simulation.engine.observers.situations import Situation

# The services get time to act first, so that their mistakes show.
LOOK_EVERY_MS = 3_500
_PLANNED_MISTAKES = ("cannot wait after", "block cannot be undone", "has already written")


def attend_databases(cluster: SimulatedCluster) -> None:
    """Deal with lost commits, votes in doubt and flows that cannot go on, until the run ends."""
    cluster.after(LOOK_EVERY_MS, None, lambda: _look(cluster))


def _look(cluster: SimulatedCluster) -> None:
    attend_databases(cluster)
    log = cluster.served_log()
    if log is None or cluster.client is None or not cluster.log.owns_store:
        return
    for server in cluster.databases.values():
        _accept_loss(cluster, server)
        _settle_in_doubt(cluster, server, log)
    lost = {
        vote.transaction
        for server in cluster.databases.values()
        for vote in server.lost | server.contents.expired
    }
    is_restored = any(server.era for server in cluster.databases.values())
    for txn, stored in log.held().items():
        for one in stored.parked:
            # A flow that has waited is parked if it violates a constraint.
            is_planned = SIMULATED_FAILURE in one.message
            # Three lost workers in a row quarantine a prepare, which only a deploy would release.
            is_planned |= bool(cluster.worker_roles) and ErrorCode.QUARANTINED in one.message
            is_error = one.code in (ErrorCode.SERVICE_ERROR, ErrorCode.SERVICE_DEFINITION)
            has_failed = is_error and not one.step and is_planned
            # After a restore, a query may give a direct step another request than the lost run had.
            has_lost_request = is_restored and "run it with a different request" in one.message
            if one.code == ErrorCode.VIOLATION and (txn in lost or has_lost_request):
                _act(cluster, ActKind.RESOLVE, txn, one.step)
            elif one.code == ErrorCode.QUARANTINED and one.step and cluster.worker_roles:
                # The same losses quarantine a commit or rollback, which a retry releases.
                _act(cluster, ActKind.RETRY, txn, "")
            elif has_failed or any(text in one.message for text in _PLANNED_MISTAKES):
                _act(cluster, ActKind.CANCEL, txn, "")


def _accept_loss(cluster: SimulatedCluster, server: Server) -> None:
    service = cluster.roles.get(server.name)
    # Without a real loss nobody helps, so a false alarm keeps the service from working.
    if not (cluster.options.database_restores and isinstance(service, SimulatedDatabaseService)):
        return
    if service.serving and service.core.has_lost_receipts:
        cluster.note("operator", f"accepts the loss in {server.name}")
        server.contents.receipts[""] = Receipt(
            identity="", transaction="", execution=0, number=service.core.mark, steps=b""
        )


def _settle_in_doubt(cluster: SimulatedCluster, server: Server, log: LogContents) -> None:
    blockers = [one for ahead in server.waits().values() for one in ahead]
    for vote, prepared in list(server.contents.votes.items()):
        is_lost = prepared.era < server.era
        stored = log.transactions.get(vote.transaction)
        if stored is None and (is_lost or vote.transaction in cluster.ended):
            cluster.note("operator", f"settles {vote} in {server.name}")
            cluster.reach(Situation.VOTE_UNKNOWN)
        # A sleeper's vote that blocks nobody is left until the flow wakes, which tests more.
        elif stored is not None and stored.sleeper and is_lost and vote in blockers:
            cluster.note("operator", f"settles the sleeper's {vote} in {server.name}")
        else:
            continue
        commits = any(vote in one.ever_committed for one in cluster.databases.values())
        server.settled.add(vote)
        server.finish(vote, commits=commits)


def _act(cluster: SimulatedCluster, kind: ActKind, transaction: str, step: str) -> None:
    cluster.run_as(cluster.client, cluster.client.act, kind, transaction, step, WHO, WHY)
