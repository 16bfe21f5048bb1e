"""The pauses between a finished step's rollbacks double, and the last comes after ten minutes."""

import pytest

from raytx.shared_policy.late_requests import first_repeat, is_given_up, next_repeat


@pytest.mark.parametrize(
    ("call_ms_max", "expected_s"),
    [
        (100, [5, 15, 35, 75, 155, 315, 600]),
        (20_000, [20, 60, 140, 300, 600]),
        (60_000, [60, 180, 420, 600]),
    ],
)
def test_the_times_of_the_repeats(call_ms_max, expected_s):
    times_s = []
    repeat = first_repeat(0, call_ms_max)
    while repeat:
        times_s.append(repeat.due_ms // 1_000)
        repeat = next_repeat(repeat, repeat.due_ms, call_ms_max)
    assert times_s == expected_s


def test_a_repeat_that_began_early_and_answered_late_is_not_the_last():
    assert next_repeat(first_repeat(0, 100), 900_000, 100).due_ms == 600_000


def test_a_repeat_is_given_up_after_a_day_even_if_no_process_runs_for_that_long():
    repeat = first_repeat(0, 100)
    assert not is_given_up(repeat, 100, repeat.due_ms + 86_399_999)
    assert not is_given_up(repeat, 9, repeat.due_ms + 86_400_000)
    assert is_given_up(repeat, 10, repeat.due_ms + 86_400_000)
