"""Delays the steps that a provider has rejected with a 429 or a `Retry-After`."""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from raytx.actors.runtime.handler_state.cache import LruCache
from raytx.actors.runtime.providers.call_errors import Delay
from raytx.actors.runtime.providers.call_queues import CallQueues
from raytx.actors.runtime.steps.ledger import Key
from raytx.retry import RetryPolicy

# A step waits this much longer than the provider has asked, so that the retries spread out.
BACKOFF: Final = RetryPolicy(backoff_ms=1_000, backoff_ms_max=60_000)
# After this many rejections, a step's calls no longer go first, or they could use up every permit.
# Nor does the step pause a service whose other calls succeed.
REJECTIONS_MAX: Final = 3
# The number of steps whose rejections are remembered.
STEPS_MAX: Final = 65_536


class _Rejected(NamedTuple):
    times: int
    # How many calls of the service had succeeded when the step was first rejected.
    answers: int
    # The loop time before which the step makes no call.
    due_s: float


class Rejections:
    """Decides who waits after a rejection: the rejected step, or the whole service.

    Many providers limit each merchant or recipient separately, so a rejection normally concerns
    only its step. It concerns all calls if the handler says so, or if the service declares one
    limit for all of them. Even then, a step that keeps being rejected stops pausing the others
    once one of them has succeeded. `SharedLimit` detects an undeclared limit on all calls.
    """

    def __init__(self, queues: CallQueues, *, has_limit: bool) -> None:
        self._queues = queues
        self._has_limit = has_limit
        self._steps: LruCache[Key, _Rejected] = LruCache(STEPS_MAX)
        self._answers = 0
        self._latest: Key | None = None
        # The loop time at which the last delay that the provider has asked for ends.
        self._delayed_until_s = 0.0

    def note_answer(self, key: Key) -> None:
        self._answers += 1
        self._steps.forget(key)

    def note(self, key: Key, delay: Delay, left_ms: int) -> int:
        """Record a rejection, and return the step's wait. `left_ms` is 0 without a deadline."""
        times, answers, _ = self._steps.get(key, _Rejected(times=0, answers=self._answers, due_s=0))
        # Under a limit for all calls, a step may be rejected twice too, but so are others between.
        is_repeat = key == self._latest or times >= REJECTIONS_MAX
        is_singled_out = is_repeat and answers < self._answers
        self._latest = key
        if (delay.is_for_all or self._has_limit) and not is_singled_out:
            self._queues.pause(delay.ms)
            # Other calls go first after the pause, to show whether only this step is limited.
            wait_ms = delay.ms + 1
        else:
            backoff_ms = BACKOFF.delay_ms(times + 1, "/".join(key))
            # The backoff alone must not make an order miss its deadline.
            spare_ms = max(left_ms - delay.ms, 0) // 2 + 1
            wait_ms = delay.ms + (backoff_ms % spare_ms if left_ms else backoff_ms)
        now_s = asyncio.get_running_loop().time()
        self._delayed_until_s = max(self._delayed_until_s, now_s + delay.ms / 1_000)
        self._steps.put(key, _Rejected(times + 1, answers, now_s + wait_ms / 1_000))
        return wait_ms

    def is_early(self, key: Key) -> bool:
        """Whether a step that was never rejected would now call during another step's delay.

        That delay may apply to all calls, so a rejection of this call is not the step's failure.
        Otherwise, a flow with few attempts would abort because of other flows' calls.
        """
        is_delayed = asyncio.get_running_loop().time() < self._delayed_until_s
        return is_delayed and not self.was_rejected(key)

    def wait_s(self, key: Key) -> float:
        """Return how long a step must still wait before its next call."""
        rejected = self._steps.peek(key, _NEVER_REJECTED)
        return max(rejected.due_s - asyncio.get_running_loop().time(), 0) if rejected.times else 0

    def was_rejected(self, key: Key) -> bool:
        return self._steps.peek(key, _NEVER_REJECTED).times > 0

    def is_persistent(self, key: Key) -> bool:
        return self._steps.peek(key, _NEVER_REJECTED).times >= REJECTIONS_MAX


_NEVER_REJECTED: Final = _Rejected(times=0, answers=0, due_s=0)
