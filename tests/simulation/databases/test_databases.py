"""Each check on the services' own databases finds a planted bug, and passes without it."""

from unittest.mock import patch

import pytest
from msgspec.structs import replace

from raytx.actors.runtime.database_actor import DatabaseActor
from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.core import DatabaseCore
from raytx.actors.runtime.databases.protocol.entries import SqlEntry
from raytx.actors.runtime.databases.protocol.sweeper import Sweeper
from raytx.orchestrator.core.flows.progress import FlowProgress
from raytx.orchestrator.core.recovery.receipt_checks import ReceiptChecks
from raytx.testing import Options
from raytx.testing.simulation.schedule import Run
from raytx.wire.receipt_names import LostPeriod
from simulation.databases.lanes import SimulatedDatabase
from simulation.databases.server import Server
from simulation.engine.observers.situations import Situation
from simulation.engine.operations.restore import _RestoredCluster
from simulation.engine.processes.client import CheckedClient
from simulation.generated import BLOCK, FOCUSED
from simulation.generated_sql import simulator
from simulation.planted import instead, sql_before_begun
from simulation.seed_search import Schedules, find_bug, first_run, pass_until

SMALL = {"transactions": 3, "delay_ms": 10, "phase_ms": 500, "ticks": False}
LOG_RESTORED = {"restore_after_ms": 60_000}
DATABASE_RESTORED = {"database_restores": 1}


def schedules(**options) -> Schedules:
    def run(seed: int) -> Run:
        chosen = Options(first_example=FOCUSED.start + BLOCK * seed, **SMALL | options)
        return simulator().run(seed, chosen)

    return run


def _always(*, commits: bool):
    def end_of(real, txn, execution, **_):
        end = real(txn, execution, commits=False)
        return jobs.Finish(txn, commit=max(end.rollbacks, default=0)) if commits else end

    return instead(DatabaseCore, "_finish_job_for", end_of)


def _without_undo(real, entry, job, then):
    real(entry, jobs.Undo(1_000) if isinstance(job, jobs.Undo) else job, then)


def _as_if_open(real, inquiries):
    return real([replace(one, is_sealed=False, is_carried=True) for one in inquiries])


def _without_results(real, *arguments, **more):
    return replace(real(*arguments, **more), results=[])


def _acknowledging(*, is_missing: bool):
    return instead(
        DatabaseCore, "_acknowledge", lambda real, work, **_: real(work, is_missing=is_missing)
    )


_NO_RECEIPT_CHECKS = instead(ReceiptChecks, "is_needed")
BUGS = {
    "differs from the log": (instead(DatabaseCore, "start", _without_undo), {}),
    "breaks the log's order": (instead(Server, "holder_of"), {}),
    "got another result": (instead(FlowProgress, "committed", _without_results), {}),
    "rolls back the committed": (_always(commits=False), {}),
    "has not decided to commit": (_always(commits=True), {"database_errors": 0.1}),
    "Begun is not durable": (sql_before_begun(), {"slow_disk_ms": 400}),
    "has never committed": (_acknowledging(is_missing=False), DATABASE_RESTORED),
    "neither the prepared": (_acknowledging(is_missing=True), {}),
    "commits twice": (instead(SqlEntry, "replay"), LOG_RESTORED),
    "another database has committed": (_NO_RECEIPT_CHECKS, LOG_RESTORED),
    "which is ABORTED": (_NO_RECEIPT_CHECKS, LOG_RESTORED | {"decline": 0.2}),
    "repeat is ABORTED": (_NO_RECEIPT_CHECKS, LOG_RESTORED | {"decline": 0.2, "spread_ms": 400}),
    "has lost its decision": (
        instead(DatabaseActor, "_inquire", _as_if_open),
        LOG_RESTORED | {"spread_ms": 400},
    ),
    "in its database": (
        instead(Sweeper, "_end_strays"),
        {"database_errors": 0.1, "transactions": 1},
    ),
    "left to a timeout": (instead(Sweeper, "_on_waits"), {}),
    "a deadlock": (instead(Sweeper, "_wait_for_lanes"), {"connections_max": 1}),
}


@pytest.mark.parametrize("words", BUGS)
def test_a_planted_bug_is_found(words: str) -> None:
    bug, options = BUGS[words]
    find_bug(bug, schedules(**options), words)


def test_a_transaction_ends_once_an_operator_has_resolved_its_lost_vote() -> None:
    run = first_run(
        schedules(**DATABASE_RESTORED), lambda run: Situation.VOTE_LOST in run.reached.situations
    )
    assert run.violation is None
    assert Situation.RESOLVED in run.reached.situations


def test_every_purge_after_a_restore_spares_the_lost_period() -> None:
    purges = set()

    def purge(real, _retention, losses) -> None:
        purges.add((real.__self__._server.era, len(losses)))

    with instead(SimulatedDatabase, "_purge", purge):
        restores = schedules(**LOG_RESTORED, retention_ms=1_000)
        first_run(restores, lambda _: any(era for era, _ in purges))
    assert purges - {(0, 0)} == {(1, 1)}


def test_a_lost_key_does_not_expire_although_its_id_is_older_than_the_backup(monkeypatch) -> None:
    # Without the margin, a slow disk is enough to put the backup between an id and its Begun.
    monkeypatch.setattr("raytx.wire.receipt_names.CLOCK_SKEW_MS", 0)
    # The caller repeats the order only after the watermark has passed its id.
    late = instead(
        _RestoredCluster,
        "resubmit",
        lambda real, begun, **how: real.__self__.plan(10_000, lambda: real(begun, **how)),
    )
    restores = schedules(**LOG_RESTORED, retention_ms=1_000, slow_disk_ms=1_500, spread_ms=400)
    with late:
        find_bug(instead(LostPeriod, "proves", lambda real, *given: real(*given[:3])), restores)


def test_the_operator_does_not_wait_for_a_caller_who_follows_a_resubmitted_order() -> None:
    """That order may be parked, so the caller may be waiting for the operator."""
    follow = CheckedClient._follow
    act = CheckedClient.act
    following = []
    acts = []

    async def followed(client, handle):
        following.append(client)
        await follow(client, handle)
        following.remove(client)

    def acted(client, *arguments, **finding):
        is_resubmitted = hasattr(client.cluster, "resubmit") and client in following
        acts.append(is_resubmitted)
        act(client, *arguments, **finding)

    with patch.multiple(CheckedClient, _follow=followed, act=acted):
        restores = schedules(lookup=1.0, spread_ms=400, slow_disk_ms=400, **LOG_RESTORED)
        pass_until(restores, lambda _: any(acts))
