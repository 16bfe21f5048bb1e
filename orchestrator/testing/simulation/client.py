"""Simulated callers on the production `Connection`: they submit, cancel and act as operators."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from raytx.orchestrator.client.connection import Connection, Request
from raytx.orchestrator.client.handle import Handle
from raytx.orchestrator.core.messages import (
    ActKind,
    ActRequest,
    CancelRequest,
    LookupRequest,
    OutcomeMessage,
    OutcomeStatus,
    SubmitRequest,
)
from raytx.orchestrator.core.records import Act, encode
from raytx.orchestrator.errors import DefiniteError, IndefiniteError
from raytx.orchestrator.rpc.transport import call_until_answered, shard_actor
from raytx.orchestrator.testing.simulation.process import Ports, SimulatedProcess
from raytx.orchestrator.testing.simulation.workload import Answer

ASK_AGAIN_S = 0.7


class SimulatedClient(SimulatedProcess):
    """One process with several callers.

    Attributes:
        waiting: how many of them have no answer yet.
    """

    waiting = 0

    def boot(self) -> None:
        self.connection = Connection(
            self.cluster.shards,
            lambda shard: Ports(self)(shard_actor(shard), "exchange"),
            loop=self.loop,
            name=self.name,
            waiting_max=self._waiting_max,
        )

    @property
    def _waiting_max(self) -> int:
        return self.cluster.shards * self.cluster.options.open_max

    def follow(self) -> None:
        """Follow the deployment to its new run, as after a reload."""
        self.loop.run(self.connection.move, self.cluster.shards, self._waiting_max)

    def drain(self, lease_ms: int) -> None:
        self.loop.run(self.loop.create_task, self._call_shards("drain", lease_ms))

    def dying(self, _when: str) -> None:
        if self.waiting:
            self.cluster.coverage.client_dying()

    def submit(self, saga: str, key: str, payload: bytes, deadline_ms: int) -> None:
        self.cluster.submits[key] += 1
        self._begin(lambda number: SubmitRequest(number, key, saga, payload, deadline_ms))

    def cancel(self, key: str) -> None:
        self._begin(lambda number: CancelRequest(number, key))

    def look_up(self, key: str) -> None:
        self._begin(lambda number: LookupRequest(number, key))

    def act(self, kind: ActKind, transaction: str, step: str, who: str, reason: str) -> None:
        at_ms = self.wall_ms()
        self._begin(lambda number: ActRequest(number, kind, transaction, who, reason, at_ms, step))

    def pause(self, act: Act) -> None:
        """Pause or resume as an operator: first in the log, then in every shard."""
        self.loop.run(self.loop.create_task, self._pause(act))

    async def _pause(self, act: Act) -> None:
        await call_until_answered(partial(self.call, "log", "pause", encode(act)), ASK_AGAIN_S)
        # A shard that misses this learns it with its next append
        await self._call_shards("learn", b"")

    async def _call_shards(self, method: str, payload: Any) -> None:
        for shard in range(self.cluster.shards):
            with suppress(IndefiniteError):
                await self.call(shard_actor(shard), method, payload)

    def _begin(self, make: Callable[[int], Request]) -> None:
        self.waiting += 1
        if self.cluster.calm is not None:
            self.cluster.calm.asked()
        self.loop.run(self._ask, make)

    def _ask(self, make: Callable[[int], Request]) -> None:
        wait_ms = self.cluster.options.wait_ms
        handle = self.connection.request("", make, lambda handle: handle, wait_ms=wait_ms)
        # On the loop, since a handle swallows the errors of its callbacks
        handle.add_done_callback(lambda done: self.loop.call_soon(self._settled, make, done))

    def _settled(self, make: Callable[[int], Request], handle: Handle) -> None:
        """Record the caller's answer; after an indefinite error it asks again."""
        request = make(handle.number)
        try:
            message = _as_message(handle)
        except IndefiniteError:
            self.cluster.submits[getattr(request, "key", "")] += 1
            self.loop.call_later(ASK_AGAIN_S, self._ask, make)
            return
        self.waiting -= 1
        if self.cluster.calm is not None:
            self.cluster.calm.answered()
        if isinstance(request, SubmitRequest):
            self.cluster.record_answer(Answer(request.key, request.input, message, cancel=False))
        elif isinstance(request, CancelRequest | LookupRequest):
            self.cluster.record_answer(Answer(request.key, b"", message, cancel=True))


def _as_message(handle: Handle) -> OutcomeMessage:
    try:
        told = handle.outcome()
    except DefiniteError as error:
        return OutcomeMessage(
            handle.number, "", OutcomeStatus.REJECTED, [], error.code, error.message
        )
    status = OutcomeStatus.__members__.get(told.status, OutcomeStatus.ACTED)
    return OutcomeMessage(
        handle.number,
        told.transaction,
        status,
        list(told.encoded),
        told.code,
        told.message,
        told.service,
        told.step,
    )
