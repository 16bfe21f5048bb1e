"""Spaces out a service's external calls, and pauses them when the provider asks for it."""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from dataclasses import dataclass
from typing import Any, Final

from raytx.orchestrator.errors import ErrorCode, WrongValueError
from raytx.orchestrator.retry import RETRY_AFTER_MS_MAX

# The pause after a provider has rejected a call as one too many, without naming a delay.
PAUSE_MS_DEFAULT: Final = 1_000
# Calls stay this far below the limit, because the network brings some of them closer together.
HEADROOM: Final = 1.05
# After a late timer, calls may catch up by this much. Otherwise, a high rate could not be reached.
CATCH_UP_S: Final = 0.01
# After a pause, the rate starts low and grows by a factor each second. If all waiting calls began
# at once, the provider would reject most of them again.
RAMP_CALLS_PER_S, RAMP_FACTOR, RAMP_S = 10.0, 4.0, 5.0


@dataclass(frozen=True, slots=True)
class RateLimit:
    """A provider's limit, which a service declares as `rate_limit = RateLimit(calls_per_s=20)`.

    Args:
        calls_per_s: how many of the service's `async def` handlers and `ask_` methods may start per
            second. It may be a fraction, such as `100 / 60` for 100 calls a minute.

    Raises:
        DefiniteError: E_SERVICE_DEFINITION if the rate is not a positive number.
    """

    calls_per_s: float

    def __post_init__(self) -> None:
        rate: object = self.calls_per_s
        if isinstance(rate, bool) or not isinstance(rate, int | float) or not 0 < rate < math.inf:
            raise WrongValueError(
                ErrorCode.SERVICE_DEFINITION,
                f"`calls_per_s` must be a number above 0, such as 20 or 0.5; got {rate!r}",
                field="calls_per_s",
            )


class RateLimited(Exception):  # noqa: N818 - reads as the provider's answer, like `Refused`
    """Raise this in an async handler to pause all of its service's calls. The step is retried.

    Args:
        retry_after_ms: the length of the pause, up to an hour.

    Raises:
        ValueError: the delay is not a number of at least 0.
    """

    retry_after_ms: int = PAUSE_MS_DEFAULT

    def __init__(self, retry_after_ms: float = PAUSE_MS_DEFAULT) -> None:
        delay: object = retry_after_ms
        if not (isinstance(delay, int | float) and delay >= 0):
            raise ValueError(f"`retry_after_ms` must be a number of ms, at least 0; got {delay!r}")
        self.retry_after_ms = math.ceil(min(delay, RETRY_AFTER_MS_MAX))
        super().__init__(self.retry_after_ms)

    def __str__(self) -> str:
        return f"the provider asks for a pause of {self.retry_after_ms / 1_000:g} s"


class Turns:
    """Decides when each external call of a service may start; used from one event loop."""

    def __init__(self, limit: RateLimit | None) -> None:
        self._limit = limit
        self._urgent: OrderedDict[asyncio.Future[None], None] = OrderedDict()
        self._others: OrderedDict[asyncio.Future[None], None] = OrderedDict()
        # These are times on the loop's clock.
        self._next_s = self._paused_until_s = self._overloaded_until_s = -math.inf
        self._gave_up_s = -math.inf
        self._timer: asyncio.TimerHandle | None = None

    @property
    def has_queue(self) -> bool:
        return bool(self._urgent or self._others)

    async def take(self, *, is_urgent: bool) -> bool:
        """Wait until a call may start, and return whether it had to wait."""
        loop = asyncio.get_running_loop()
        since_s = loop.time()
        if since_s >= self._next_s and not self.has_queue:
            self._next_s = since_s + self._gap_s(since_s)
            return False
        queue, turn = self._urgent if is_urgent else self._others, loop.create_future()
        queue[turn] = None
        self._set_timer()
        try:
            await turn
        except asyncio.CancelledError:
            if turn is next(iter(self._others), None):
                self._note_giving_up(since_s, loop.time())
            queue.pop(turn, None)
            raise
        return True

    def pause(self, pause_ms: int) -> None:
        """Start no call for this long. A shorter pause does not end a longer one."""
        until_s = asyncio.get_running_loop().time() + pause_ms / 1_000
        self._paused_until_s = max(self._paused_until_s, until_s)
        self._next_s = max(self._next_s, until_s)

    def report(self) -> dict[str, Any]:
        """Return the declared rate (0 for none), and the time that is left of a pause."""
        paused_s = max(self._paused_until_s - asyncio.get_running_loop().time(), 0)
        rate = float(self._limit.calls_per_s) if self._limit else 0
        return {"calls_per_s": rate, "paused_ms": int(paused_s * 1_000)}

    def _note_giving_up(self, since_s: float, now_s: float) -> None:
        """Serve the newest calls first for a while if the oldest ones keep giving up.

        One may have been cancelled, but a second suggests that those behind it will time out.
        """
        if self._gave_up_s >= since_s:
            self._overloaded_until_s = now_s + (now_s - since_s)
        self._gave_up_s = now_s

    def _set_timer(self) -> None:
        if self._timer is None and self.has_queue:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_at(self._next_s, self._give_turns, self._next_s)

    def _give_turns(self, due_s: float) -> None:
        # A timer may fire early by the resolution of the clock.
        self._timer, now_s = None, max(asyncio.get_running_loop().time(), due_s)
        while self.has_queue and self._next_s <= now_s:
            is_newest_first = not self._urgent and now_s < self._overloaded_until_s
            turn, _ = (self._urgent or self._others).popitem(last=is_newest_first)
            if not turn.cancelled():
                turn.set_result(None)
                self._next_s = max(self._next_s, now_s - CATCH_UP_S) + self._gap_s(now_s)
        self._set_timer()

    def _gap_s(self, now_s: float) -> float:
        gap_s = HEADROOM / self._limit.calls_per_s if self._limit else 0.0
        if (resumed_s := now_s - self._paused_until_s) < RAMP_S:
            return max(gap_s, 1 / (RAMP_CALLS_PER_S * math.pow(RAMP_FACTOR, resumed_s)))
        return gap_s
