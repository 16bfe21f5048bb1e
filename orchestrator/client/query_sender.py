"""Sends the queries of a client to its deployment's services, many in one call."""

# ruff: noqa: SLF001 - `_QueryChannel` is a part of the sender

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Callable
from operator import attrgetter
from typing import NamedTuple

import msgspec

from raytx.orchestrator.client.handle import QueryHandle
from raytx.orchestrator.core.messages import (
    SCHEMA_VERSION,
    QueryBatch,
    QueryReply,
    QueryReplyBatch,
    QueryRequest,
)
from raytx.orchestrator.core.records import encode
from raytx.orchestrator.errors import (
    DefiniteError,
    ErrorCode,
    IndefiniteError,
    OverloadedError,
    RaytxError,
)
from raytx.orchestrator.rpc.batching import BatchingClient, Channel
from raytx.orchestrator.rpc.transport import ActorPort

# Queries of one client without an answer
WAITING_MAX = 10_000
RETRY_AFTER_MS = 100

_REPLIES = msgspec.msgpack.Decoder(QueryReplyBatch)
_NUMBER = attrgetter("number")


class _Waiting(NamedTuple):
    handle: QueryHandle
    service: str
    timeout_s: float


class QuerySender:
    """Retries each query until it is answered or times out; callable from any thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop, port: Callable[[str], ActorPort]) -> None:
        self._loop, self._port = loop, port
        self._numbers = itertools.count(1)
        self._waiting: dict[int, _Waiting] = {}
        self._queue: list[QueryRequest] = []
        self._lock = threading.Lock()
        self._woken = False
        self._failure = ""
        # The others are used on the event loop only
        self._clients: dict[str, BatchingClient[QueryRequest, QueryReply]] = {}
        self._timers: dict[int, asyncio.TimerHandle] = {}
        # Why the last call of a service had no answer
        self._problems: dict[str, str] = {}

    def ask(self, service: str, query: str, request: bytes, timeout_s: float) -> QueryHandle:
        """Send an encoded query; its handle raises E_UNREACHABLE after `timeout_s`."""
        handle, number = QueryHandle(), next(self._numbers)
        with self._lock:
            if self._failure:
                raise IndefiniteError(ErrorCode.UNREACHABLE, self._failure)
            if is_full := len(self._waiting) >= WAITING_MAX:
                wake = False
            else:
                self._waiting[number] = _Waiting(handle, service, timeout_s)
                self._queue.append(QueryRequest(number, query, request))
                wake, self._woken = not self._woken, True
        if is_full:
            text = f"{WAITING_MAX} queries of this client are still unanswered"
            handle.settle(None, OverloadedError(text, RETRY_AFTER_MS))
        elif wake:
            self._loop.call_soon_threadsafe(self._flush)
        return handle

    def fail(self, text: str) -> None:
        """Fail all pending and future queries."""
        with self._lock:
            self._failure = text
            waiting, self._waiting = self._waiting, {}
        for one in waiting.values():
            one.handle.settle(None, IndefiniteError(ErrorCode.UNREACHABLE, text))

    def leave_to_parent(self, error: RaytxError) -> None:
        for one in list(self._waiting.values()):
            one.handle.leave_to_parent(error)

    async def close(self) -> None:
        """Cancel the calls in flight; call it on the event loop."""
        for timer in self._timers.values():
            timer.cancel()
        for client in self._clients.values():
            await client.close()

    def _flush(self) -> None:
        with self._lock:
            queue, self._queue = self._queue, []
            self._woken = False
        by_service: dict[str, list[QueryRequest]] = {}
        for query in queue:
            waiting = self._waiting.get(query.number)
            if waiting is not None:
                by_service.setdefault(waiting.service, []).append(query)
                self._timers[query.number] = self._loop.call_later(
                    waiting.timeout_s, self._give_up, query.number
                )
        for service, queries in by_service.items():
            if service not in self._clients:
                self._clients[service] = BatchingClient(
                    self._port(service), _QueryChannel(self, service)
                )
            self._clients[service].send(queries)

    def _deliver(self, service: str, replies: list[QueryReply]) -> None:
        again: list[int] = []
        for reply in replies:
            if reply.code == ErrorCode.NOT_READY:
                self._problems[service] = reply.message
                again.append(reply.number)
                continue
            if (timer := self._timers.pop(reply.number, None)) is not None:
                timer.cancel()
            waiting = self._waiting.pop(reply.number, None)
            if waiting is not None:
                waiting.handle.settle(*_from_reply(reply))
        if again:
            self._clients[service].resend(again)
        else:
            self._problems.pop(service, None)

    def _give_up(self, number: int) -> None:
        self._timers.pop(number, None)
        waiting = self._waiting.pop(number, None)
        if waiting is None:
            return
        self._clients[waiting.service].forget(number)
        problem = self._problems.get(waiting.service, "")
        text = f"service {waiting.service!r} has not answered within {waiting.timeout_s:g} s"
        waiting.handle.settle(
            None, IndefiniteError(ErrorCode.UNREACHABLE, f"{text}{problem and f': {problem}'}")
        )


class _QueryChannel(Channel[QueryRequest, QueryReply]):
    key = _NUMBER

    def __init__(self, sender: QuerySender, service: str) -> None:
        self._sender, self._service = sender, service

    def encode(self, operations: list[QueryRequest]) -> bytes:
        return encode(QueryBatch(SCHEMA_VERSION, operations))

    def decode(self, answer: bytes) -> tuple[str, list[QueryReply], int]:
        return "", _REPLIES.decode(answer).replies, 0

    def deliver(self, results: list[QueryReply]) -> None:
        self._sender._deliver(self._service, results)

    def settles(self, result: QueryReply, _operation: QueryRequest) -> bool:
        return result.code != ErrorCode.NOT_READY

    def size(self, operation: QueryRequest) -> int:
        return len(operation.request)

    def lost(self, error: IndefiniteError) -> None:
        self._sender._problems[self._service] = error.message


def _from_reply(reply: QueryReply) -> tuple[bytes | None, RaytxError | None]:
    if reply.code == ErrorCode.OVERLOADED:
        return None, OverloadedError(reply.message, reply.retry_after_ms)
    if reply.code:
        return None, DefiniteError(reply.code, reply.message)
    return reply.answer, None
