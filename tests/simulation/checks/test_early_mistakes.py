"""Mistakes that the simulator reports before further faults turn them into harm."""

import threading
from unittest.mock import patch

from raytx.actors.runtime.locking import runner
from raytx.actors.runtime.rounds import erasure
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.locks import LockTable
from raytx.client.connection import Connection
from raytx.rpc.transport import RemoteOwners
from simulation.engine.observers.erasures import Erasures
from simulation.hunt import FOCUSED_ON_DISK_EVERY, run_case
from simulation.planted import assert_found
from simulation.seed_search import find_bug


def test_a_retention_that_gives_up_a_redoable_commit_is_found() -> None:
    assert_found(patch.object(Retention, "has_expired", lambda *_: True), "lists for a redo")


def test_a_definite_refusal_of_a_submit_that_was_sent_twice_is_found() -> None:
    never = property(lambda _: set(), lambda *_: None)
    bug = patch.object(Connection, "_in_doubt", never, create=True)
    assert_found(bug, "a copy of its submit", lose=0.3, open_max=1, spread_ms=300)


def test_a_step_that_is_trusted_on_a_void_vote_is_found() -> None:
    bug = patch.object(runner, "_may_be_outdated", lambda *_: False)
    assert_found(bug, "has voided an earlier vote", transactions=8)


def test_an_erasure_that_leaves_a_vote_in_memory_is_found() -> None:
    bug = patch.object(erasure, "_advance", lambda *_: "")
    find_bug(bug, lambda number: run_case(FOCUSED_ON_DISK_EVERY * number), "in memory after")


def test_inquiries_that_never_look_up_the_owner_again_are_found() -> None:
    async def first_shard(*_):
        return 0

    bug = patch.object(RemoteOwners, "_known_shard_of", first_shard)
    assert_found(bug, "keeps asking a shard", shards=3, transactions=6)


def test_a_backup_inherits_the_erasures_but_not_the_requests_for_them() -> None:
    """A request refers to the running tasks of the cluster that is backed up."""
    erasures = Erasures()
    request = threading.Lock()
    erasures.asked(request, LockTable(lambda _: None), ["order"])
    erasures.promised.add("order")
    inherited = erasures.copy()
    erasures.promised.add("later")
    assert inherited.promised == {"order"}
