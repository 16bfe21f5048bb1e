"""How long a flow waits for the rollbacks of its abandoned steps, and when they are taken up again.

Such a rollback is never given up. But an outage of one service must not stop a flow that has a
fallback, so each wait is short.
"""

from typing import Final

from raytx.wire.messages import FlowWait

# How long a flow waits for rollbacks before it sleeps, or sends a step ahead of them.
WAIT_MS_MAX: Final = 1_000
# It spends at most one in this many parts of its remaining time on that, or it would time out.
WAIT_PARTS: Final = 2
# A sleeper's rollbacks are first checked this long after its wait has begun.
FIRST_CHECK_MS: Final = 1_000
# Each later pause lasts one in this many parts of the time so far, within the limits below.
CHECK_PARTS: Final = 10
CHECK_MS_MIN: Final = 5_000
CHECK_MS_MAX: Final = 300_000


def end_of_wait_ms(now_ms: int, limit_ms: int) -> int:
    """`limit_ms` is the flow's deadline, or the timeout of the step that waits."""
    return now_ms + max(min(WAIT_MS_MAX, (limit_ms - now_ms) // WAIT_PARTS), 1)


def first_check_ms(wait: FlowWait, asleep_ms: int) -> int:
    return min(asleep_ms + FIRST_CHECK_MS, wait.until_ms)


def next_check_ms(wait: FlowWait, wall_ms: int) -> int:
    """A shard retries the rollbacks by itself, so later checks only make up for its crash."""
    pause_ms = (wall_ms - wait.since_ms) // CHECK_PARTS
    return min(wall_ms + min(max(pause_ms, CHECK_MS_MIN), CHECK_MS_MAX), wait.until_ms)
