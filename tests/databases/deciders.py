"""Makes the eastern bank of a `BanksRig` commit last, and harms its commits."""

import threading
from contextlib import contextmanager
from unittest.mock import patch

from databases.banks import sql
from polling import WAIT_S, until
from raytx.actors.runtime.databases.lanes.lane import DatabaseLane
from raytx.actors.runtime.databases.protocol import jobs
from raytx.orchestrator.core.commit.delegation import Delegation

# Only a seal that decides has this entry in its receipt.
DECIDING_SEAL = b"(decision)".hex().encode()
LOST = jobs.Failure(jobs.FailureCause.LOST, "E_UNAVAILABLE", "the connection was cut")


def rows_of(rig, condition):
    return sql(rig.urls[0], f"SELECT count(*) FROM raytx_receipts WHERE {condition}")


def tombstones(rig):
    return rows_of(rig, "identity LIKE '(tombstone)%'")


@contextmanager
def instead_of_first_commit(replacement):
    """Pass the first deciding seal to a function, together with one that really runs it."""
    real = DatabaseLane.do
    seen = []

    def do(lane, job):
        if isinstance(job, jobs.Seal) and job.decides and not seen:
            seen.append(job)
            return replacement(lane, lambda: real(lane, job))
        return real(lane, job)

    with patch.object(DatabaseLane, "do", do):
        yield seen


def lose_answer(lane, commit):
    commit()
    lane.close()
    return LOST


def lose_commit(lane, _commit):
    lane.close()
    return LOST


@contextmanager
def in_doubt(ops, function, *, commits):
    """Kill raytx at an order's last commit, and yield the order's id.

    Either the database has committed, or the COMMIT is kept back until the end of the block.
    """
    reached = threading.Event()
    released = threading.Event()
    results = []

    def run(_lane, commit):
        if commits:
            return commit()
        reached.set()
        released.wait(WAIT_S)
        results.append(commit())
        return results[0]

    with (
        instead_of_first_commit(run),
        patch.object(Delegation, "_on_committed", lambda *_: reached.set()),
    ):
        handle = ops.rig.submit(function, key="order")
        assert reached.wait(WAIT_S)
        ops.rig.client.abandon(handle)
        ops.kill()
    try:
        yield ops.stored().begun.transaction
    finally:
        released.set()
    if not commits:
        until(lambda: results)
        assert isinstance(results[0], jobs.Failure)
