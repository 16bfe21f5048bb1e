"""Waits for a change that no event announces, such as one in another process."""

import asyncio
import time

# The limit of every wait that should succeed. Only a failing test waits this long, so it can suit
# the slowest machine: on two busy cores, a replica that needs 30 s alone can take 200 s to start.
WAIT_S = 300
_PAUSE_S_MAX = 0.1
_REST_S_MAX = 0.25
_ANY_TRUE_VALUE = object()


def until(read, expected=_ANY_TRUE_VALUE, *, timeout_s=WAIT_S):
    """Call `read` until it returns `expected`, or by default any true value; return that value."""
    wait = _Wait(expected, timeout_s)
    while True:
        began_s = time.monotonic()
        if wait.is_over(value := read()):
            return value
        # A costly read, such as a command, must leave most of the time to the awaited work.
        rest_s = min(2 * (time.monotonic() - began_s), _REST_S_MAX)
        time.sleep(max(wait.pause_s(), rest_s, 0.005))


async def async_until(read, expected=_ANY_TRUE_VALUE, *, timeout_s=WAIT_S):
    """Like `until`, but lets the event loop's other tasks run."""
    wait = _Wait(expected, timeout_s)
    while not wait.is_over(value := read()):
        await asyncio.sleep(wait.pause_s())
    return value


class _Wait:
    def __init__(self, expected, timeout_s):
        self._expected = expected
        self._timeout_s = timeout_s
        self._began_s = time.monotonic()
        self._reads = 0

    def is_over(self, value):
        self._reads += 1
        wants_any = self._expected is _ANY_TRUE_VALUE
        is_met = value if wants_any else value == self._expected
        if is_met:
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
