"""Tells a login that a pooler has queued from a slow one, and a refused password from a limit."""

import pytest

from raytx.actors.runtime.databases.lanes.logins import PROOF_S, QUEUED_S_MAX, Logins
from raytx.retry import REMIND_MS


class LoginsRig:
    def __init__(self):
        self.now_s = 0.0
        self.logins = Logins(lambda: self.now_s)

    def log_in(self, takes_s=0.0, refusal="", *, is_full=False):
        self.logins.note_begin("other")
        self.now_s += takes_s
        if refusal:
            self.logins.note_failure("other", refusal, is_full=is_full)
        else:
            self.logins.note_success("other")

    def queued_after(self, wait_s):
        self.now_s += wait_s
        return self.logins.find_queued()


@pytest.mark.parametrize(("usual_s", "patience_s"), [(0, 1), (2, 6), (30, 8)])
def test_the_patience_follows_the_last_login(usual_s, patience_s):
    rig = LoginsRig()
    rig.log_in(usual_s)
    rig.logins.note_begin("lane")
    assert rig.queued_after(patience_s - 0.25) == []
    assert rig.queued_after(0.25) == ["lane"]
    assert rig.queued_after(1) == []


def test_the_patience_ends_before_the_attempt_of_the_waiting_step():
    rig = LoginsRig()
    rig.log_in(60)
    rig.logins.note_begin("lane")
    assert rig.queued_after(REMIND_MS / 1_000 - 1) == ["lane"]


def test_a_pooler_is_only_busy_while_other_logins_succeed():
    rig = LoginsRig()
    rig.logins.note_begin("lane")
    for _ in range(20):
        rig.log_in(0.25)
        assert rig.queued_after(0.5) == []
    assert rig.queued_after(0.5) == ["lane"]


def test_a_queued_login_fails_for_lack_of_room_and_cannot_block_others_for_good():
    rig = LoginsRig()
    rig.logins.note_begin("lane")
    rig.queued_after(1)
    assert rig.logins.has_queued
    rig.now_s += QUEUED_S_MAX
    assert not rig.logins.has_queued
    assert rig.logins.note_failure("lane", "timeout expired", is_full=False)
    assert rig.logins.refusal == ""


def test_only_a_recent_login_shows_that_a_connection_can_be_replaced():
    rig = LoginsRig()
    rig.log_in()
    assert rig.logins.can_replace
    rig.now_s += PROOF_S
    assert not rig.logins.can_replace
    rig.log_in(refusal="too many connections", is_full=True)
    assert rig.logins.can_replace
    rig.log_in(refusal="the password has expired")
    assert not rig.logins.can_replace


def test_a_refused_login_is_repeated_less_and_less_often_until_it_succeeds():
    rig = LoginsRig()
    rig.log_in(refusal="no")
    tries_s = []
    while rig.now_s < 40:
        rig.now_s += 1
        if rig.logins.is_retry_due:
            tries_s.append(rig.now_s)
            rig.log_in(refusal="no")
    assert tries_s == [1, 2, 4, 8, 16, 26, 36]
    rig.log_in()
    assert (rig.logins.refusal, rig.logins.is_retry_due) == ("", False)
