"""An event loop with simulated time: when nothing is ready, its clock jumps to the next timer."""

import asyncio
import selectors
import sys
from collections.abc import Coroutine
from typing import Any, TypeVar

from raytx.orchestrator.errors import OutsideCall

T = TypeVar("T")


# Audit events of the standard library that reach another process or machine
_OUTSIDE = frozenset(
    {"socket.connect", "socket.getaddrinfo", "socket.gethostbyname", "socket.sendto"}
)

_REMEDY = (
    "give the service a stand-in for what it asks, as an argument of its __init__, in an app for "
    "tests; `raytx test MODULE:SAGA --app MODULE:APP` takes that app"
)


def outside_call(address: object) -> OutsideCall:
    """Make the error that tells which address was called, and what to do instead."""
    return OutsideCall(
        f"connects to {address!r}, but time is simulated here and nothing outside is called: "
        f"{_REMEDY}"
    )


class _ConnectionsBlocked:
    """In its `with` block every attempt of this process to connect raises `OutsideCall`."""

    _active = _hooked = False

    def __enter__(self) -> None:
        # An audit hook cannot be removed
        if not self._hooked:
            sys.addaudithook(self._look)
            self._hooked = True
        self._active = True

    def __exit__(self, *_: object) -> None:
        self._active = False

    def _look(self, event: str, arguments: tuple[Any, ...]) -> None:
        if self._active and event in _OUTSIDE:
            raise outside_call(arguments[0] if event.startswith("socket.get") else arguments[1])


connections_blocked = _ConnectionsBlocked()


class _Skipping(selectors.DefaultSelector):
    """Checks for events without waiting, and adds up the time that it has skipped."""

    skipped_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None:
            # No timer is set, so only another thread can wake the loop
            return super().select(None)
        self.skipped_s += max(timeout, 0.0)
        return super().select(0)


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """Runs a coroutine to its end at once, however long it sleeps."""

    def __init__(self) -> None:
        self._clock = _Skipping()
        super().__init__(self._clock)

    def time(self) -> float:
        """Seconds skipped so far."""
        return self._clock.skipped_s

    def finish(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine to completion; raises `OutsideCall` if it opens a connection."""
        with connections_blocked:
            return self.run_until_complete(work)
