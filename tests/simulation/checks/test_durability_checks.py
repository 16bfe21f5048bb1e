"""The checks of what must be durable, and of the order of a process's writes."""

from unittest.mock import patch

from raytx.actors.runtime.locking.runner import SerializableRunner
from raytx.storage.writer_thread import Writer
from raytx.wire.messages import Command
from simulation.planted import assert_found


def test_a_service_that_serves_without_a_carried_commit_is_found() -> None:
    bug = patch.object(SerializableRunner, "commits_of", lambda *_: [])
    assert_found(bug, "serves without the commit", losses=0.15)


def test_a_vote_that_is_stored_before_begun_is_found() -> None:
    bug = patch.object(Command, "stores_vote", property(lambda _: True))
    assert_found(bug, "whose Begun is not durable")


def test_an_inline_write_that_is_not_deferred_is_found() -> None:
    def at_once(writer, start_next=Writer._start_next):
        job = writer._waiting[0] if writer._waiting else None
        if job and job.short and not job.syncs and writer._will_be_quick(job):
            writer._run_on_loop(writer._waiting.popleft())
        else:
            start_next(writer)

    assert_found(patch.object(Writer, "_start_next", at_once), "before its caller", inline=1.0)
