"""The simulated follower of the change feed and the exporter, with planted bugs."""

from unittest.mock import patch

import pytest

from raytx.actors.runtime.queries import settled_state
from raytx.client.changes import Change, Changes
from raytx.errors import ErrorCode
from raytx.orchestrator.transaction_log import commits, positions
from simulation.planted import assert_found, small_schedules
from simulation.seed_search import pass_until


def _always_expired(_positions, position):
    raise positions.expired_error(position, position)


@pytest.mark.parametrize(
    ("owner", "name", "wrong", "text"),
    [
        (Changes, "position", property(lambda feed: str(feed._read_to)), "has left out"),
        (Changes, "position", "0", "repeats"),
        (Change, "input", None, "instead of"),
        (commits, "_logged_results", lambda _: {}, "instead of"),
        (commits, "_count_ready", lambda _, found: len(found), "lacks results"),
        (Change, "erased", True, "nobody has erased"),
        (positions.Positions, "check", _always_expired, "has expired, but none has"),
    ],
)
def test_a_wrong_feed_is_found(owner, name, wrong, text) -> None:
    assert_found(patch.object(owner, name, wrong), text, feed_reads=3)


def test_a_position_that_does_not_survive_a_restart_is_found() -> None:
    def at(self, sequence):
        return positions.FeedPosition(sequence, self._branches[-1].name if self._branches else "0")

    bug = patch.object(positions.Positions, "at", at)
    assert_found(bug, "although it was durable", feed_reads=6, deployments=1, spread_ms=500)


@pytest.mark.parametrize("name", ["unapplied_votes", "load_lock_rows", "_holds"])
def test_an_export_that_ignores_open_steps_is_found(name) -> None:
    assert_found(patch.object(settled_state, name, lambda *_: []), "the export at", exports=2)


def test_a_follower_whose_position_has_expired_goes_on_from_an_export() -> None:
    schedules = small_schedules(feed_reads=1, retention_ms=1_000, spread_ms=5_000, phase_ms=100)
    run = pass_until(
        schedules, lambda run: any(who == ErrorCode.POSITION_EXPIRED for _, _, who in run.trace)
    )
    assert schedules(run.seed).digest == run.digest
