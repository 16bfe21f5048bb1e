"""The check of the change feed's follower finds every kind of broken history."""

import time
from types import SimpleNamespace

import pytest

from polling import WAIT_S
from raytx.loadgen.chaos import follower as follower_module
from raytx.loadgen.chaos.follower import FeedFollower, Seen, feed_problems, read_seen


def seen(ids: str) -> list[Seen]:
    return [Seen(str(number), one.lower(), one.islower()) for number, one in enumerate(ids)]


@pytest.mark.parametrize(
    ("ids", "problems"),
    [
        ("abc", []),
        ("ac", ["1 transactions were never seen, such as b"]),
        ("ab", ["1 transactions were never seen, such as c"]),
        ("abbc", ["1 transactions were seen more than once, such as b"]),
        ("abxc", ["1 transactions were seen, but are not commits, such as x"]),
        ("aBc", ["1 transactions lacked results, such as b"]),
        ("acb", ["the commits were not seen in the log's order"]),
    ],
)
def test_a_broken_history_is_found(ids: str, problems: list[str]) -> None:
    assert list(feed_problems(seen(ids), "abc")) == problems


def test_a_cut_line_and_a_change_that_was_taken_back_are_not_seen(tmp_path) -> None:
    path = tmp_path / "changes.txt"
    path.write_text("0 a 1\n1 x 1\nundo\n1 b 0\n2 c")
    assert read_seen(path) == (seen("aB"), 1)


def test_no_follower_runs_during_a_blackout(tmp_path, monkeypatch) -> None:
    def next_process(previous):
        deadline_s = time.monotonic() + WAIT_S
        while follower._process is previous:
            assert time.monotonic() < deadline_s
            time.sleep(0.001)
        return follower._process

    monkeypatch.setattr(follower_module, "LIFE_S", (0.01, 0.01))
    follower = FeedFollower(SimpleNamespace(data=str(tmp_path)), tmp_path, seed=1)
    follower.start()
    try:
        next_process(None)
        with follower.without_power():
            dead = follower._process
            assert dead.poll() is not None
            time.sleep(0.1)
            assert follower._process is dead
        next_process(dead)
    finally:
        follower.close()
