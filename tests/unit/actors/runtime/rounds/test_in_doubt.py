"""Tests when a service inquires about the decisions for its prepared steps."""

from itertools import pairwise

import pytest

from raytx.actors.runtime.rounds.in_doubt import InDoubtTracker

KEY = ("t1", "reserve")


def test_a_step_is_due_after_a_long_time_without_messages():
    doubts = InDoubtTracker(5_000)
    doubts.refresh(KEY, 0)
    assert doubts.due(4_999, 10) == []
    assert doubts.due(5_000, 10) == [KEY]


def test_a_new_message_restarts_the_timer_of_a_step():
    doubts = InDoubtTracker(5_000)
    doubts.refresh(KEY, 0)
    doubts.refresh(KEY, 3_000)
    assert doubts.due(7_000, 10) == []
    assert doubts.due(8_000, 10) == [KEY]


def test_inquiries_repeat_forever_with_a_growing_delay():
    doubts = InDoubtTracker(1_000)
    doubts.refresh(KEY, 0)
    asked = [now for now in range(0, 600_000, 100) if doubts.due(now, 10)]
    gaps = [later - earlier for earlier, later in pairwise(asked)]
    assert len(asked) > 8
    assert gaps[0] >= 500
    assert 30_000 <= max(gaps) <= 61_000
    assert gaps[-1] >= 30_000


def test_settled_rows_are_forgotten():
    doubts = InDoubtTracker(1_000)
    doubts.refresh(KEY, 0)
    doubts.remove(KEY)
    doubts.refresh(("t2", "reserve"), 0)
    assert doubts.due(1_000, 10) == [("t2", "reserve")]
    doubts.remove(("t2", "reserve"))
    assert len(doubts) == 0
    assert doubts.due(10**9, 10) == []


def test_a_restart_spreads_the_inquiries_over_time():
    doubts = InDoubtTracker(5_000)
    doubts.add_recovered([(f"t{n}", "s") for n in range(200)], 0)
    assert doubts.due(5_000, 1_000) == []
    early = doubts.due(7_500, 1_000)
    late = doubts.due(10_001, 1_000)
    assert len(early) > 50
    assert len(late) > 50
    assert len({*early, *late}) == 200


def test_due_returns_at_most_the_requested_number():
    doubts = InDoubtTracker(1)
    for number in range(10):
        doubts.refresh((f"t{number}", "s"), 0)
    assert len(doubts.due(100, 4)) == 4
    assert len(doubts.due(101, 100)) >= 6


def test_a_waiting_step_is_in_doubt_only_once_its_shard_falls_silent() -> None:
    tracker = InDoubtTracker(100)
    keys = [("t1", "a"), ("t2", "a")]
    for key in keys:
        tracker.refresh(key, 0)
    assert tracker.answered(tracker.due(100, 10), {keys[0]}) == keys[1:]
    assert tracker.in_doubt == 1
    assert tracker.answered(tracker.due(100_000, 10), set()) == keys
    assert tracker.in_doubt == 2


def test_repeated_inquiries_do_not_crowd_out_a_first_one() -> None:
    tracker = InDoubtTracker(100)
    old = ("a" * 32, "pay")
    new = ("b" * 32, "pay")
    tracker.refresh(old, 0)
    tracker.refresh(new, 1)
    assert [tracker.due(now_ms, 1) for now_ms in (200, 2_000)] == [[old], [new]]


@pytest.mark.parametrize("is_refreshed", [False, True])
@pytest.mark.parametrize("remove", [InDoubtTracker.remove, InDoubtTracker.remove_unless_refreshed])
def test_nothing_remains_of_a_step_that_ends_before_an_inquiry_is_answered(remove, is_refreshed):
    doubts = InDoubtTracker(5_000)
    doubts.refresh(KEY, 0)
    doubts.asking(doubts.due(5_000, 10))
    if is_refreshed:
        doubts.refresh(KEY, 5_001)
        doubts.remove(KEY)
    remove(doubts, KEY)
    assert vars(doubts) == vars(InDoubtTracker(5_000))


def test_a_suspended_step_is_due_only_after_it_has_resumed():
    doubts = InDoubtTracker(5_000)
    doubts.refresh(KEY, 0)
    doubts.suspend(KEY)
    assert doubts.due(60_000, 10) == []
    doubts.resume(KEY, 60_000)
    doubts.resume(("t2", "never suspended"), 60_000)
    assert doubts.due(64_999, 10) == []
    assert doubts.due(65_000, 10) == [KEY]
