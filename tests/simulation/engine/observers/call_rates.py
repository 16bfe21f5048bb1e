"""Checks that a service's process starts its external calls neither too early nor too late."""

from __future__ import annotations

import math
from collections import Counter, deque
from typing import NamedTuple

from raytx.actors.runtime.providers.async_calls import CALLS_AT_ONCE_MAX
from raytx.actors.runtime.providers.rate_limits import RateLimit

Step = tuple[str, str]
# The longest gap between two calls just after a pause, and the tolerance of any gap.
RAMP_GAP_MS = 100
SLACK = 1.1
# Work without a caller gets about every tenth permit while orders with a caller wait too.
SHARE_MIN = 5
SHARE_MAX = 20
# How often a step may pause a service whose other calls partly succeed, and partly are rejected.
PAUSES_MAX = 3
# While this many steps are being rejected, a service may pause without having declared a limit. Its
# calls are then slowed down for a while longer.
SEVERAL_STEPS = 3
SLOW_START_MS = 5_000


class CallRates:
    """Counts calls as the strictest provider would, in a sliding window, and tracks its pauses.

    Attributes:
        paused_until_ms: the end of the pauses that may delay all calls.
        suspected_until_ms: until when the service may assume an undeclared limit on all calls.
    """

    def __init__(self, limit: RateLimit | None) -> None:
        self._is_declared = limit is not None
        self._calls_max = math.ceil(limit.calls_per_s) if limit else 1
        self._window_ms = 1_000 * self._calls_max / limit.calls_per_s if limit else 0.0
        self.gap_ms = SLACK * max(self._window_ms / self._calls_max, RAMP_GAP_MS)
        self._starts_ms: deque[int] = deque(maxlen=self._calls_max)
        self._pauses_ms: list[tuple[int, int]] = []
        self.paused_until_ms = 0
        self.suspected_until_ms = 0
        self._answers = 0
        self._latest: Step | None = None
        # For each rejected step: its rejections, the answers before the first, and its delay's end.
        self._rejected: dict[Step, tuple[int, int, int]] = {}

    def note_answer(self, step: Step) -> None:
        self._answers += 1
        self._rejected.pop(step, None)

    def note_rejection(self, step: Step, now_ms: int, delay_ms: int, *, is_for_all: bool) -> None:
        """Record a 429, or with `is_for_all` a `RateLimited`."""
        times, answers, _ = self._rejected.get(step, (0, self._answers, 0))
        self._rejected[step] = times + 1, answers, now_ms + delay_ms
        if len(self._rejected) >= SEVERAL_STEPS and not (is_for_all or self._is_declared):
            until_ms = now_ms + delay_ms + SLOW_START_MS
            self.suspected_until_ms = max(self.suspected_until_ms, until_ms)
        is_among_others = step != self._latest and times < PAUSES_MAX
        self._latest = step
        if (is_for_all or self._is_declared) and (is_among_others or answers == self._answers):
            self._pauses_ms.append((now_ms, now_ms + delay_ms))
            self.paused_until_ms = max(self.paused_until_ms, now_ms + delay_ms)

    def note_call(self, step: Step, now_ms: int) -> str:
        """Record the start of a call; return why it is too early, or ""."""
        is_full = len(self._starts_ms) == self._calls_max
        span_ms = now_ms - self._starts_ms[0] if is_full else math.inf
        self._starts_ms.append(now_ms)
        if span_ms < self._window_ms:
            return f"exceeded its rate limit with {self._calls_max + 1} calls in {span_ms} ms"
        if any(from_ms < now_ms < until_ms for from_ms, until_ms in self._pauses_ms):
            return "called its provider during a pause that the provider had asked for"
        _, _, retry_at_ms = self._rejected.get(step, (0, 0, 0))
        if now_ms < retry_at_ms:
            return f"repeated the call of {' '.join(step)} before its Retry-After"
        return ""


class _Waiter(NamedTuple):
    since_ms: int
    has_caller: bool
    # The permits that were given before the wait began.
    permits: Counter[bool]


class ServedCalls:
    """Checks the wait of each prepare or perform whose step the provider has never rejected."""

    def __init__(self, rates: CallRates) -> None:
        self._rates = rates
        self._rejected: set[Step] = set()
        self._waiters: dict[Step, _Waiter] = {}
        # The permits of prepares and performs, by whether they have a caller.
        self._permits: Counter[bool] = Counter()
        # When the latest permit was given, and when calls last may have lacked a slot.
        self._permit_ms = -1
        self._crowded_ms = -1

    def note_rejection(self, step: Step) -> None:
        self._rejected.add(step)

    def note_running(self, calls: int, now_ms: int) -> None:
        """Record how many calls are running. From 3/4 of the slots on, some may have to wait."""
        if calls >= CALLS_AT_ONCE_MAX * 3 // 4:
            self._crowded_ms = now_ms

    def note_wait(self, step: Step, now_ms: int, *, has_caller: bool) -> None:
        if step not in self._rejected:
            self._waiters[step] = _Waiter(now_ms, has_caller, self._permits.copy())

    def end_wait(self, step: Step, now_ms: int, continued_ms: int) -> str:
        """Record that any call stops waiting, with or without a permit; return what is wrong."""
        wrong = self._idleness(now_ms, continued_ms)
        waiter = self._waiters.pop(step, None)
        if wrong or waiter is None or self._is_excused(waiter):
            return wrong
        name = " ".join(step)
        permits = self._permits - waiter.permits
        if waiter.has_caller and permits[False] > 1 + permits[True] // SHARE_MIN:
            return (
                f"let {name}, whose caller waits, queue behind {permits[False]} calls without one"
            )
        if not waiter.has_caller and permits[True] > SHARE_MAX * (1 + permits[False]):
            return f"starved {name}, which has no caller, with {permits[True]} other calls"
        return ""

    def note_permit(self, step: Step, now_ms: int, *, has_caller: bool | None) -> None:
        """Record a permit. `has_caller` is None for a commit or rollback."""
        self._permit_ms = now_ms
        if has_caller or (has_caller is not None and step not in self._rejected):
            self._permits[has_caller] += 1

    def _is_excused(self, waiter: _Waiter) -> bool:
        return max(self._crowded_ms, self._rates.suspected_until_ms - 1) >= waiter.since_ms

    def _idleness(self, now_ms: int, continued_ms: int) -> str:
        step, oldest = next(iter(self._waiters.items()), ((), None))
        if oldest is None or self._is_excused(oldest):
            return ""
        free_ms = max(oldest.since_ms, self._permit_ms, self._rates.paused_until_ms, continued_ms)
        if now_ms - free_ms <= self._rates.gap_ms:
            return ""
        return f"delayed the call of {' '.join(step)} for {now_ms - free_ms} ms without a reason"
