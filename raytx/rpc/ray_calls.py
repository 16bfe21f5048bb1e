"""Calls to the actors of a deployment from a process that is connected to its Ray cluster.

A call may have been executed even if it raises ActorDiedError or ActorUnavailableError, or if its
connection breaks. See `raytx.rpc.transport`.
"""

import asyncio
from collections import Counter
from typing import Any

import ray
from ray.exceptions import RayError

from raytx.definitions.settings import Transport
from raytx.errors import unreachable_error
from raytx.rpc.connection import SocketTransport
from raytx.rpc.transport import CALL_S_MAX, LOG_ACTOR, ActorConnections, ActorPort, SharedCall
from raytx.wire.runs import of_start


class RayPort:
    """Calls one method of a named actor, and looks the actor up again after every failure.

    A call's outcome counts as unknown after `timeout_s`. If `timeout_s` is None, the called actor
    sets the time limit.
    """

    def __init__(
        self, namespace: str, actor: str, method: str, timeout_s: float | None = CALL_S_MAX
    ) -> None:
        self._actor = actor
        self._method = method
        self.timeout_s = timeout_s
        self._bound: Any = None
        # Look the actor up in a thread, because `get_actor` blocks while it asks the cluster's
        # head.
        self._lookup = SharedCall(
            lambda: asyncio.to_thread(
                ray.get_actor, actor, namespace=namespace_of(actor, namespace)
            )
        )

    def __repr__(self) -> str:
        return f"RayPort({self._actor}.{self._method})"

    async def call(self, payload: Any) -> bytes:
        try:
            if self._bound is None:
                self._bound = getattr(await self._lookup.result(), self._method)
            # `asyncio.timeout` is cheaper than `wait_for`, which creates a task.
            async with asyncio.timeout(self.timeout_s):
                return bytes(await self._bound.remote(payload))
        except (RayError, ValueError, TimeoutError, ConnectionError) as error:
            self._bound = None
            raise unreachable_error(
                f"{self._actor} did not answer ({type(error).__name__})"
            ) from None


class RayTransport:
    def __init__(self, namespace: str) -> None:
        self._namespace = namespace
        self._ports: dict[tuple[str, str], RayPort] = {}

    def __call__(self, actor: str, method: str) -> RayPort:
        if (actor, method) not in self._ports:
            self._ports[actor, method] = RayPort(self._namespace, actor, method)
        return self._ports[actor, method]

    def renewed(self) -> RayTransport:
        return self

    def progress(self) -> None:
        """Report nothing: Ray looks after its own connections."""

    def close(self) -> None:
        """Do nothing: these ports keep no connection."""


class RelayTransport:
    """The ports of a gateway that carries all calls of its clients."""

    def __init__(self, namespace: str, transport: Transport) -> None:
        self._frequent = port_maker(namespace, transport)
        self._rare = RayTransport(namespace)

    def __call__(self, actor: str, method: str) -> ActorPort:
        is_frequent = method in ("exchange", "validate", "query", "position")
        return self._frequent(actor, method) if is_frequent else self._rare(actor, method)

    def close(self) -> None:
        self._frequent.close()


def namespace_of(actor: str, namespace: str) -> str:
    """Return the namespace of a run's actor. The log stays in its namespace during a reload."""
    return of_start(namespace) if actor == LOG_ACTOR else namespace


def port_maker(
    namespace: str, transport: Transport, refused: Counter[str] | None = None
) -> ActorConnections:
    through_ray = RayTransport(namespace)
    return SocketTransport(through_ray, refused) if transport is Transport.DIRECT else through_ray
