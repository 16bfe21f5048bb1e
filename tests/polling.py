"""Waits for a change that no event announces, such as one in another process."""

import asyncio
import time

# Only a failing test waits this long, so the limit can suit the slowest machine. On two cores that
# other tests keep busy, a replica starts about seven times slower than the 30 s it needs alone.
TIMEOUT_S = 300
_PAUSE_S_MAX = 0.1
_ANY_TRUE_VALUE = object()


def until(read, expected=_ANY_TRUE_VALUE, *, timeout_s=TIMEOUT_S):
    """Call `read` until it returns `expected`, or by default any true value; return that value."""
    wait = _Wait(expected, timeout_s)
    while not wait.is_over(value := read()):
        time.sleep(max(wait.pause_s(), 0.005))
    return value


async def async_until(read, expected=_ANY_TRUE_VALUE, *, timeout_s=TIMEOUT_S):
    """Like `until`, but lets the event loop's other tasks run."""
    wait = _Wait(expected, timeout_s)
    while not wait.is_over(value := read()):
        await asyncio.sleep(wait.pause_s())
    return value


class _Wait:
    def __init__(self, expected, timeout_s):
        self._expected, self._timeout_s, self._began_s = expected, timeout_s, time.monotonic()
        self._reads = 0

    def is_over(self, value):
        self._reads += 1
        wants_any = self._expected is _ANY_TRUE_VALUE
        if value if wants_any else value == self._expected:
            return True
        if time.monotonic() - self._began_s >= self._timeout_s:
            wanted = "a true value" if wants_any else repr(self._expected)
            raise AssertionError(
                f"waited {self._timeout_s} s for {wanted}; the last value was {value!r}"
            )
        return False

    def pause_s(self):
        """Poll less often as the wait grows."""
        return min(0.001 + self._reads * 0.000_5, _PAUSE_S_MAX)
