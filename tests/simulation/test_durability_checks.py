"""The checks of what must be durable, and of the order of a process's writes."""

from unittest.mock import patch

from raytx.actors.runtime.locking.runner import SerializableRunner
from raytx.orchestrator.wire.messages import Command
from simulation.planted import is_found


def test_a_service_that_serves_without_a_carried_commit_is_found() -> None:
    bug = patch.object(SerializableRunner, "commits_of", lambda *_: [])
    assert is_found(bug, "serves without the commit", losses=0.15)


def test_a_vote_that_is_stored_before_begun_is_found() -> None:
    bug = patch.object(Command, "stores_vote", property(lambda _: True))
    assert is_found(bug, "whose Begun is not durable")
