"""Calls to the actors of a deployment from a process that is connected to its Ray cluster.

After ActorDiedError or ActorUnavailableError a call may have been executed, and so may one whose
connection broke: see `raytx.orchestrator.rpc.transport`.
"""

import asyncio
from collections import Counter
from functools import partial
from typing import Any

import ray
from ray.exceptions import RayError

from raytx.orchestrator.core.settings import Transport
from raytx.orchestrator.errors import unreachable_error
from raytx.orchestrator.rpc.connection import SocketTransport
from raytx.orchestrator.rpc.transport import CALL_S_MAX, MakePort


class RayPort:
    """Calls one method of a named actor, which is looked up again after every failure.

    After `timeout_s` the outcome counts as unknown; with None, the other side sets the limit.
    """

    def __init__(
        self, namespace: str, actor: str, method: str, timeout_s: float | None = CALL_S_MAX
    ) -> None:
        self._namespace = namespace
        self._actor = actor
        self._method = method
        self.timeout_s = timeout_s
        self._bound: Any = None
        self._lookup: asyncio.Future[Any] | None = None

    def __repr__(self) -> str:
        return f"RayPort({self._actor}.{self._method})"

    async def call(self, payload: Any) -> bytes:
        try:
            if self._bound is None:
                self._bound = await self._resolve()
            # Cheaper than wait_for, which creates a task
            async with asyncio.timeout(self.timeout_s):
                return bytes(await self._bound.remote(payload))
        except (RayError, ValueError, TimeoutError, ConnectionError) as error:
            self._bound = None
            raise unreachable_error(
                f"{self._actor} did not answer ({type(error).__name__})"
            ) from None

    async def _resolve(self) -> Any:
        # get_actor blocks while it asks the cluster's head, so it runs in a thread, once for all
        # calls that wait for it
        if self._lookup is None:
            find = partial(ray.get_actor, self._actor, namespace=self._namespace)
            self._lookup = asyncio.get_running_loop().run_in_executor(None, find)
            self._lookup.add_done_callback(self._looked_up)
        return getattr(await asyncio.shield(self._lookup), self._method)

    def _looked_up(self, _lookup: asyncio.Future[Any]) -> None:
        self._lookup = None


class RayTransport:
    def __init__(self, namespace: str) -> None:
        self._namespace = namespace

    def __call__(self, actor: str, method: str) -> RayPort:
        return RayPort(self._namespace, actor, method)

    def close(self) -> None:
        """Do nothing: these ports keep no connection."""


def port_maker(
    namespace: str, transport: Transport, refused: Counter[str] | None = None
) -> MakePort:
    through_ray = RayTransport(namespace)
    return SocketTransport(through_ray, refused) if transport is Transport.DIRECT else through_ray
