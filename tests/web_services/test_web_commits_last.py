"""A web service votes, and a database with `commits_last` decides."""

import pytest

from databases.banks import Bank
from databases.deciders import in_doubt
from databases.incidents import purchase
from polling import WAIT_S


@pytest.mark.parametrize("commits", [True, False])
def test_its_vote_follows_the_decider_through_a_kill_at_the_commit(rig, ops, commits):
    rig.east = Bank("east", rig.urls[0])
    rig.east.commits_last = True
    with in_doubt(ops, purchase, commits=commits):
        assert rig.balances() == [90 if commits else 100, 100]
        assert rig.prepared() == [0, 1]
        assert rig.client.lookup(key="order").applied().answer(WAIT_S).value == [110, 90]
    assert rig.balances() == [90, 110]
    assert rig.prepared() == [0, 0]
    assert ops.violations() == []
    assert rig.cards.calls == ["prepare card", "commit card"]
    assert rig.east.calls == (1 if commits else 2)
