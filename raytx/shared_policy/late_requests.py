"""When a finished rollback is repeated, because its unanswered prepare may still arrive.

A request should take effect within `call_ms_max`, and the step stays open for that long. But no
timeout stops a thread, a subprocess or a proxy. So the service repeats the rollback by itself after
the step has finished, with pauses that double, and for the last time after ten minutes. Nothing
waits for these calls. The times are in Unix ms.
"""

from typing import Final, NamedTuple

# How long raytx allows for a request that has outlived its call.
LATE_MS_MAX: Final = 600_000
PAUSE_MS_MIN: Final = 5_000
# A repeat that keeps failing is given up a day after it was due.
OVERDUE_MS: Final = 86_400_000
# raytx may have been down for that day, so each process first tries for about an hour and a half.
TRIES_MIN: Final = 10
RETRY_MS_MAX: Final = 3_600_000


class LateRollback(NamedTuple):
    """When a step was rolled back, and when its rollback must be repeated."""

    finished_ms: int
    due_ms: int


def first_repeat(now_ms: int, call_ms_max: int) -> LateRollback:
    return LateRollback(now_ms, now_ms + max(call_ms_max, PAUSE_MS_MIN))


def next_repeat(done: LateRollback, now_ms: int, call_ms_max: int) -> LateRollback | None:
    """Return the repeat that follows a successful one, or None if that was the last."""
    last_ms = done.finished_ms + LATE_MS_MAX
    if done.due_ms >= last_ms:
        return None
    pause_ms = max(now_ms, done.due_ms) - done.finished_ms + max(call_ms_max, PAUSE_MS_MIN)
    return done._replace(due_ms=min(max(now_ms, done.due_ms) + pause_ms, last_ms))


def is_overdue(repeat: LateRollback, now_ms: int) -> bool:
    return now_ms >= repeat.due_ms + OVERDUE_MS


def is_given_up(repeat: LateRollback, tries: int, now_ms: int) -> bool:
    """Whether to give up a repeat that this process has tried in vain."""
    return tries >= TRIES_MIN and is_overdue(repeat, now_ms)


def retry_ms(tries: int) -> int:
    """Return how long to wait for the success of a repeat's latest try."""
    return min(PAUSE_MS_MIN << tries - 1, RETRY_MS_MAX)
