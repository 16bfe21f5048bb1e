"""Gives each service threads of its own, on an event loop that several services share."""

import socket
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any, Final

from raytx.lending.concurrency.daemon_pool import DaemonPool


class ServicePools:
    """The pools of one service. Their threads start when needed, and end with this object."""

    def __init__(self) -> None:
        self._pools: dict[tuple[str, bool], ThreadPoolExecutor] = {}

    def pool_for(self, name: str, *, is_lookup: bool) -> ThreadPoolExecutor:
        """A shared client may look a name up for another service, so lookups have their own."""
        key = name, is_lookup
        if key not in self._pools:
            self._pools[key] = ThreadPoolExecutor(thread_name_prefix=name)
        return self._pools[key]


# The pools of the service for which the current code runs.
POOLS: Final[ContextVar[ServicePools | None]] = ContextVar("service_pools", default=None)


class ServiceExecutor(ThreadPoolExecutor):
    """A loop's default executor, for `asyncio.to_thread` and name lookups. `name` names threads."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self._name = name
        self._for_others = ServicePools()

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        pools = POOLS.get() or self._for_others
        is_lookup = function in (socket.getaddrinfo, socket.getnameinfo)
        try:
            return pools.pool_for(self._name, is_lookup=is_lookup).submit(function, *args, **kwargs)
        except RuntimeError:
            # Python shuts its pools down when the main thread returns, although others go on.
            return DaemonPool(self._name).submit(function, *args, **kwargs)
