"""Sends a client's queries to the services, singly or as a snapshot."""

# ruff: noqa: SLF001 - `_QueryChannel` is a part of the sender

import asyncio
import itertools
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from operator import attrgetter
from typing import Any, NamedTuple

import msgspec
from pydantic import BaseModel

from raytx.actors.runtime.handlers.operation import Refused
from raytx.client.follow import RETRY_S_MAX, RETRY_S_MIN, backoff
from raytx.client.handle import QueryHandle, Snapshot, snapshot_of
from raytx.errors import (
    CATALOGUE,
    DefiniteError,
    ErrorCode,
    IndefiniteError,
    OverloadedError,
    RaytxError,
    unreachable_error,
)
from raytx.limits import ECHO_CHARS_MAX, clipped
from raytx.rpc.bundling import BundlingClient, Channel
from raytx.rpc.transport import ActorPort
from raytx.wire.messages import (
    SCHEMA_VERSION,
    Position,
    QueryBundle,
    QueryReply,
    QueryReplyBundle,
    QueryRequest,
)
from raytx.wire.records import encode

# The maximum number of unanswered queries per client.
WAITING_MAX = 10_000
RETRY_AFTER_MS = 100
# This timeout starts again whenever a service reports that it is migrating its state, so that a
# query waits through a deploy as a submit does. It is compared by identity, because a caller's own
# timeout is always kept.
QUERY_S_DEFAULT = 30.0

_REPLIES = msgspec.msgpack.Decoder(QueryReplyBundle)
_POSITIONS = msgspec.msgpack.Decoder(Position)
_NUMBER = attrgetter("number")


class SnapshotQuery(NamedTuple):
    service: str
    name: str
    # The request, encoded as msgpack.
    request: bytes
    # The model of the answer, or None if the caller wants plain data.
    model: type[BaseModel] | None = None

    def numbered(self, number: int) -> QueryRequest:
        return QueryRequest(number, self.name, self.request, self.model is not None)


class _Waiting(NamedTuple):
    handle: QueryHandle
    service: str
    timeout_s: float


@dataclass(slots=True)
class _Attempt:
    """The replies received at one log position, and the services that have not replied yet."""

    replies: dict[int, QueryReply] = field(default_factory=dict)
    silent: set[str] = field(default_factory=set)
    is_migrating: bool = False


class QuerySender:
    """Retries each query until it is answered or times out; callable from any thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop, port: Callable[[str], ActorPort]) -> None:
        self._loop = loop
        self._port = port
        self._numbers = itertools.count(1)
        self._waiting: dict[int, _Waiting] = {}
        self._queue: list[QueryRequest] = []
        self._lock = threading.Lock()
        self._woken = False
        self._failure = ""
        # The remaining attributes are used only on the event loop.
        self._clients: dict[str, BundlingClient[QueryRequest, QueryReply]] = {}
        self._timers: dict[int, asyncio.TimerHandle] = {}
        # For each service, the reason why the last call to that service got no answer.
        self._problems: dict[str, str] = {}

    @property
    def is_idle(self) -> bool:
        return not self._waiting

    def ask(self, query: SnapshotQuery, timeout_s: float) -> QueryHandle:
        """Send an encoded query. The returned handle raises E_UNREACHABLE after `timeout_s`."""
        handle: QueryHandle = QueryHandle(query.model)
        number = next(self._numbers)
        with self._lock:
            if self._failure:
                raise unreachable_error(self._failure)
            is_full = len(self._waiting) >= WAITING_MAX
            if is_full:
                wake = False
            else:
                self._waiting[number] = _Waiting(handle, query.service, timeout_s)
                self._queue.append(query.numbered(number))
                wake = not self._woken
                self._woken = True
        if is_full:
            text = f"this client already has {WAITING_MAX} unanswered queries"
            handle.settle(None, OverloadedError(text, RETRY_AFTER_MS))
        elif wake:
            self._loop.call_soon_threadsafe(self._flush)
        return handle

    def fail(self, text: str) -> None:
        with self._lock:
            self._failure = text
            waiting = self._waiting
            self._waiting = {}
        for pending in waiting.values():
            pending.handle.settle(None, unreachable_error(text))

    def leave_to_parent(self, error: RaytxError) -> None:
        for waiting in list(self._waiting.values()):
            waiting.handle.leave_to_parent(error)

    async def close(self) -> None:
        """Cancel the calls in flight. This method must be called on the event loop."""
        for timer in self._timers.values():
            timer.cancel()
        for client in self._clients.values():
            await client.close()

    def _flush(self) -> None:
        with self._lock:
            queue = self._queue
            self._queue = []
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
                self._clients[service] = BundlingClient(
                    self._port(service), _QueryChannel(self, service)
                )
            self._clients[service].send(queries)

    def _deliver(self, service: str, replies: list[QueryReply]) -> None:
        again: list[int] = []
        for reply in replies:
            if reply.code == ErrorCode.NOT_READY:
                self._problems[service] = reply.message
                again.append(reply.number)
                if reply.is_migrating:
                    self._restart_default_timeout(reply.number)
                continue
            if (timer := self._timers.pop(reply.number, None)) is not None:
                timer.cancel()
            waiting = self._waiting.pop(reply.number, None)
            if waiting is not None:
                waiting.handle.settle(reply.answer, _error_of(reply) if reply.code else None)
        if again:
            self._clients[service].resend(again)
        else:
            self._problems.pop(service, None)

    def _restart_default_timeout(self, number: int) -> None:
        waiting = self._waiting.get(number)
        # Compare by identity: a caller's own timeout of equal length is never extended.
        if waiting is not None and waiting.timeout_s is QUERY_S_DEFAULT:
            self._timers[number].cancel()
            self._timers[number] = self._loop.call_later(QUERY_S_DEFAULT, self._give_up, number)

    def _give_up(self, number: int) -> None:
        self._timers.pop(number, None)
        waiting = self._waiting.pop(number, None)
        if waiting is None:
            return
        self._clients[waiting.service].forget(number)
        problem = self._problems.get(waiting.service, "")
        text = f"service {waiting.service!r} has not answered within {waiting.timeout_s:g} s"
        if problem:
            text += f": {problem}"
        waiting.handle.settle(None, unreachable_error(text))


class SnapshotReader:
    """Runs queries at several services at one position of the log, on the event loop."""

    def __init__(self, position_port: ActorPort, port: Callable[[str], ActorPort]) -> None:
        self._position_port = position_port
        self._port = cache(port)

    async def read(self, queries: Mapping[str, SnapshotQuery], timeout_s: float) -> Snapshot:
        """Read a snapshot, retrying at a new log position until every service can answer at it."""
        problem = "the transaction log or a service is not responding"
        attempt = _Attempt()
        # A service starts its undo log only at the first snapshot request, so a second attempt is
        # routine and needs no delay.
        delays = itertools.chain([0.0], backoff(RETRY_S_MIN, RETRY_S_MAX))
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s) as timeout:
                while True:
                    try:
                        return await self._attempt(queries, attempt)
                    except IndefiniteError as error:
                        # Compare by identity; see `QUERY_S_DEFAULT`.
                        if attempt.is_migrating and timeout_s is QUERY_S_DEFAULT:
                            timeout.reschedule(asyncio.get_running_loop().time() + timeout_s)
                        problem = error.message
                        attempt = _Attempt()
                    await asyncio.sleep(next(delays))
        if attempt.replies and not attempt.silent:
            raise DefiniteError(
                ErrorCode.TOO_LARGE,
                f"queries: {len(attempt.replies)} of {len(queries)} were answered within "
                f"{timeout_s:g} s: ask for fewer at once, or raise timeout_s",
                field="queries",
            )
        raise unreachable_error(f"no snapshot within {timeout_s:g} s: {problem}")

    async def _attempt(self, queries: Mapping[str, SnapshotQuery], attempt: _Attempt) -> Snapshot:
        position = _POSITIONS.decode(await self._position_port.call(b""))
        by_service: dict[str, list[QueryRequest]] = {}
        for number, query in enumerate(queries.values()):
            by_service.setdefault(query.service, []).append(query.numbered(number))
        attempt.silent.update(by_service)
        calls = [
            asyncio.ensure_future(self._ask(service, requests, position, attempt))
            for service, requests in by_service.items()
        ]
        try:
            await asyncio.gather(*calls)
        finally:
            for call in calls:
                call.cancel()
        # A reply can be missing only after an error, and that error is raised here.
        labels = list(queries)
        answers = {
            labels[number]: _in_snapshot(labels[number], reply)
            for number, reply in sorted(attempt.replies.items())
        }
        models = {label: query.model for label, query in queries.items()}
        return snapshot_of(position.sequence, answers, models)

    async def _ask(
        self, service: str, requests: list[QueryRequest], position: Position, attempt: _Attempt
    ) -> None:
        """Collect a service's replies, and ask again for those that did not fit into one answer."""
        while requests:
            payload = encode(QueryBundle(SCHEMA_VERSION, requests, position))
            found = _REPLIES.decode(await self._port(service).call(payload)).replies
            ready = {reply.number: reply for reply in found if reply.code != ErrorCode.NOT_READY}
            # The attempt fails if no reply is ready, or if one has expired.
            expired = [reply for reply in found if reply.code == ErrorCode.EXPIRED]
            failed = expired if ready else found
            if failed:
                attempt.is_migrating = failed[0].is_migrating
                raise unreachable_error(failed[0].message)
            attempt.replies.update(ready)
            attempt.silent.discard(service)
            if any(reply.code in CATALOGUE for reply in ready.values()):
                return
            requests = [request for request in requests if request.number not in ready]


def _in_snapshot(label: str, reply: QueryReply) -> Any:
    """Return a query's encoded answer or its refusal; an error fails the whole snapshot."""
    if not reply.code:
        return reply.answer
    if reply.code not in CATALOGUE:
        return Refused(reply.code, reply.message)
    raise _error_of(reply, f"query {clipped(label, ECHO_CHARS_MAX)!r}: ")


def _error_of(reply: QueryReply, prefix: str = "") -> DefiniteError:
    if reply.code == ErrorCode.OVERLOADED:
        return OverloadedError(prefix + reply.message, reply.retry_after_ms or RETRY_AFTER_MS)
    return DefiniteError(
        reply.code, prefix + reply.message, field=reply.field, is_missing=reply.is_missing
    )


class _QueryChannel(Channel[QueryRequest, QueryReply]):
    key = _NUMBER

    def __init__(self, sender: QuerySender, service: str) -> None:
        self._sender = sender
        self._service = service

    def encode(self, operations: list[QueryRequest]) -> bytes:
        return encode(QueryBundle(SCHEMA_VERSION, operations))

    def decode(self, answer: bytes) -> tuple[str, list[QueryReply], int]:
        # The answer has neither a session id nor a count of sent results.
        return "", _REPLIES.decode(answer).replies, 0

    def deliver(self, results: list[QueryReply]) -> None:
        self._sender._deliver(self._service, results)

    def settles(self, result: QueryReply, _operation: QueryRequest) -> bool:
        return result.code != ErrorCode.NOT_READY

    def size(self, operation: QueryRequest) -> int:
        return len(operation.request)

    def lost(self, error: IndefiniteError) -> None:
        self._sender._problems[self._service] = error.message
