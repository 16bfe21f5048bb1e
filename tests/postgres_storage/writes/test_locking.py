"""The locks, holds and quantities of a serializable service on PostgreSQL."""

from contextlib import closing

import pytest

from conformance.engines import PostgresEngine
from unit.actors.runtime.locking import locking_stories
from unit.actors.runtime.locking.locking_rig import LockingRig
from unit.actors.scripted_services import commit, rollback

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture
def rig(postgres):
    with closing(PostgresEngine(postgres.url)) as engine:
        made = LockingRig(engine)
        yield made
        made.store.close()


def test_a_hold_is_invisible_survives_a_restart_and_commits_once(rig):
    locking_stories.a_hold_is_invisible_survives_a_restart_and_commits_once(rig)


def test_an_undo_discards_changes_but_keeps_their_locks(rig):
    locking_stories.an_undo_discards_changes_but_keeps_their_locks(rig)


def test_takes_and_adds_commute_and_survive_a_restart(rig):
    locking_stories.takes_and_adds_commute_and_survive_a_restart(rig)


def test_locks_survive_a_restart_and_a_commit_runs_no_handler(rig):
    locking_stories.locks_survive_a_restart_and_a_commit_runs_no_handler(rig)


@pytest.mark.parametrize(("finish", "state"), [(commit, {"a": 2}), (rollback, {"a": 1})])
def test_a_first_finish_is_applied_and_its_repeat_is_acknowledged(rig, finish, state):
    locking_stories.a_first_finish_is_applied_and_its_repeat_is_acknowledged(rig, finish, state)
