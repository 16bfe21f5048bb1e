"""Mistakes that the simulator reports before further faults turn them into harm."""

from unittest.mock import patch

from raytx.actors.runtime.store import Retention
from raytx.orchestrator.client.connection import Connection
from raytx.orchestrator.rpc.transport import RemoteOwners
from simulation.planted import is_found


def test_a_retention_that_gives_up_a_redoable_commit_is_found() -> None:
    assert is_found(patch.object(Retention, "has_expired", lambda *_: True), "lists for a redo")


def test_a_definite_refusal_of_a_submit_that_was_sent_twice_is_found() -> None:
    never = property(lambda _: set(), lambda *_: None)
    bug = patch.object(Connection, "_in_doubt", never, create=True)
    assert is_found(bug, "a copy of its submit", lose=0.3, open_max=1, spread_ms=300)


def test_inquiries_that_never_look_up_the_owner_again_are_found() -> None:
    async def first_shard(*_):
        return 0

    bug = patch.object(RemoteOwners, "_known_shard_of", first_shard)
    assert is_found(bug, "keeps asking a shard", shards=3, transactions=6)
