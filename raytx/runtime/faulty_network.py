"""Loses the messages of a rehearsed network partition, on the side of the calling actor.

A loss is not reported. A call simply gets no answer, and fails at its usual time limit. Like a
stream, a connection has no gaps: once it has lost a message, it loses all later ones in that
direction, even after the partition has healed. The caller has to notice that, and connect again.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import Any, NamedTuple

from raytx.errors import IndefiniteError, unreachable_error
from raytx.rpc.shortcuts import Receive, Shortcut
from raytx.rpc.transport import CALL_S_MAX, ActorConnections, ActorPort
from raytx.runtime.timed_faults import TimedFaults
from raytx.wire.timed_faults import FaultKind, TimedFault


class _Direction(Enum):
    REQUEST = auto()
    REPLY = auto()


class FaultyNetwork:
    """Decides which messages between one actor and its peers are lost.

    Attributes:
        losses: how many messages have been lost. Connections use this count as their clock.
    """

    def __init__(self, faults: TimedFaults) -> None:
        self.losses = 0
        self._faults = faults
        self._last_loss: dict[tuple[str, _Direction], int] = {}

    def connections(self, inner: ActorConnections) -> ActorConnections:
        return _FaultyConnections(self, inner, self.losses)

    def shortcut(self, peer: str, inner: Shortcut) -> Shortcut:
        return _FaultyShortcut(self, peer, inner)

    def loses(self, peer: str, direction: _Direction, opened_at: int | None = None) -> bool:
        """Whether a message is lost now. `opened_at` is `losses` when its connection was made."""
        for fault in self._faults_between(peer):
            if fault.kind is FaultKind.PARTITION or direction is _Direction.REPLY:
                self._faults.note_strike(fault)
                self.losses += 1
                self._last_loss[peer, direction] = self.losses
                opened_at = 0
        return opened_at is not None and self._last_loss.get((peer, direction), 0) > opened_at

    def _faults_between(self, peer: str) -> Iterable[TimedFault]:
        ends = (self._faults.actor, peer)
        return (one for one in self._faults.on if one.kind.loses_messages and one.actor in ends)


@dataclass(slots=True)
class _FaultyConnections:
    network: FaultyNetwork
    inner: ActorConnections
    opened_at: int
    # The time limits of the calls in flight.
    limits: set[asyncio.Timeout] = field(default_factory=set)

    def __call__(self, actor: str, method: str) -> ActorPort:
        return _FaultyPort(self, actor, self.inner(actor, method))

    def renewed(self) -> ActorConnections:
        return self.network.connections(self.inner.renewed())

    def progress(self) -> object:
        return self.inner.progress()

    def close(self) -> None:
        self.inner.close()
        for limit in self.limits:
            if not limit.expired():
                limit.reschedule(0)


class _FaultyPort(NamedTuple):
    connections: _FaultyConnections
    peer: str
    inner: ActorPort

    async def call(self, payload: Any) -> bytes:
        limits = self.connections.limits
        loop = asyncio.get_running_loop()
        due_s = loop.time() + CALL_S_MAX
        limit = asyncio.timeout(None)
        try:
            async with limit:
                limits.add(limit)
                if (answer := await self._answer(payload)) is not None:
                    return answer
                if limit.when() is None:
                    limit.reschedule(due_s)
                never: asyncio.Future[bytes] = loop.create_future()
                return await never
        except TimeoutError:
            raise unreachable_error(f"{self.peer}: did not answer in time") from None
        finally:
            limits.discard(limit)

    async def _answer(self, payload: Any) -> bytes | None:
        """Return None if the request or its reply is lost, even a reply that is an error."""
        if self._loses(_Direction.REQUEST):
            return None
        try:
            answer = await self.inner.call(payload)
        except IndefiniteError:
            if self._loses(_Direction.REPLY):
                return None
            raise
        return None if self._loses(_Direction.REPLY) else answer

    def _loses(self, direction: _Direction) -> bool:
        return self.connections.network.loses(self.peer, direction, self.connections.opened_at)


class _FaultyShortcut(NamedTuple):
    """A loss here also breaks the ordinary call that the client keeps open beside the shortcut."""

    network: FaultyNetwork
    peer: str
    inner: Shortcut

    def is_open(self, session_id: str) -> bool:
        return self.inner.is_open(session_id)

    def send(self, payload: bytes, receive: Receive) -> None:
        if not self.network.loses(self.peer, _Direction.REQUEST):
            self.inner.send(payload, partial(self._answer, receive))

    def _answer(self, receive: Receive, answer: bytes) -> None:
        if not self.network.loses(self.peer, _Direction.REPLY):
            receive(answer)
