"""Holds work back during a reload."""

import asyncio
from collections.abc import Callable


class Gate:
    """A gate that is closed under a lease, so that it opens by itself if its closer is killed."""

    def __init__(self, opened: Callable[[], None] = lambda: None) -> None:
        self.is_closed = False
        self._opened = opened
        self._is_open = asyncio.Event()
        self._lease: asyncio.TimerHandle | None = None

    def close(self) -> None:
        """Close the gate without a lease."""
        self.is_closed = True
        self._is_open.clear()

    def close_for(self, lease_ms: int) -> None:
        """Close the gate, or renew its lease; 0 opens it."""
        if self._lease is not None:
            self._lease.cancel()
        self.is_closed = lease_ms > 0
        if self.is_closed:
            self._is_open.clear()
            self._lease = asyncio.get_running_loop().call_later(lease_ms / 1_000, self.close_for, 0)
        else:
            self._is_open.set()
            self._opened()

    async def wait(self) -> None:
        while self.is_closed:
            await self._is_open.wait()
