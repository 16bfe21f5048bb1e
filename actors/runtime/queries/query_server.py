"""Answers a service's queries between rounds, so that queries see only committed data."""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import NamedTuple

from raytx.actors.runtime.handler_state.holds import Holds
from raytx.actors.runtime.handler_state.state import QueryState, State
from raytx.actors.runtime.handlers.quarantine import MarkSlot, Quarantine, mark_of_query
from raytx.actors.runtime.queries.query import Query, find_query
from raytx.actors.runtime.queries.views import View
from raytx.actors.runtime.stored_state.store import Store
from raytx.app_code.cpu_limit import thread_limit
from raytx.app_code.user_code import location_of
from raytx.errors import DefiniteError, ErrorCode
from raytx.rpc.bundling import BUNDLE_BYTES_MAX
from raytx.storage.writer_thread import Writer
from raytx.wire.messages import Position, QueryReply, QueryRequest

# The maximum number of queued queries, across all clients.
WAITING_MAX = 10_000
RETRY_AFTER_MS = 100
# A query that needs more CPU time than this is interrupted, because it holds up the rounds.
QUERY_S_MAX = 1.0
# After queries have run for this long, a waiting round runs before the next query.
SLICE_S = 0.005
# A snapshot has more queries than a plain call, so it gets a longer time slice. Otherwise it might
# not finish while writes continue.
SNAPSHOT_SLICES = 4
# One call answers at most this many of a snapshot's queries, within about this time. The client
# then asks for the rest, so that a snapshot neither fills the queue nor exceeds the call's timeout.
PART_QUERIES_MAX = 1_000
PART_S_MAX = 1.0
# How long a snapshot's view is kept until the client asks for the next part.
VIEW_KEPT_S = 10.0

FULL = (ErrorCode.NOT_READY, "the answer is full")


class SnapshotAt(NamedTuple):
    """The position of a snapshot, and a function that builds the view in the writer's thread."""

    position: Position
    make_view: Callable[[], View]


@dataclass(slots=True)
class _Call:
    """The queries of one call, and the replies that are ready."""

    queries: Sequence[QueryRequest]
    snapshot: SnapshotAt | None
    done: asyncio.Future[None]
    # The loop time after which the call returns, even if only some of its replies are ready.
    until_s: float = inf
    view: View | None = None
    # The error code and message, if the view could not be built.
    refusal: tuple[str, str] | None = None
    replies: list[QueryReply] = field(default_factory=list)
    bytes: int = 0

    def is_answered(self, now_s: float) -> bool:
        count = len(self.replies)
        is_overdue = count > 0 and now_s >= self.until_s
        return count == len(self.queries) or is_overdue or self.refusal is not None


class QueryServer:
    """Runs queries as jobs of the store's writer, sharing the time among the waiting calls."""

    def __init__(
        self,
        service: str,
        queries: Mapping[str, Query],
        store: Store,
        writer: Writer,
        quarantine: Quarantine | None = None,
        *,
        holds: Callable[[], Holds | None] = lambda: None,
    ) -> None:
        self._service = service
        self._queries = queries
        self._holds = holds
        self._store = store
        self._writer = writer
        self._quarantine = quarantine
        self._calls: deque[_Call] = deque()
        # The views of snapshots whose remaining parts have not been requested yet, each with its
        # expiry timer. The key is (history, sequence).
        self._kept: dict[tuple[str, int], tuple[View, asyncio.TimerHandle]] = {}
        self._waiting = 0
        self._running = False

    async def answer(
        self, queries: Sequence[QueryRequest], snapshot: SnapshotAt | None = None
    ) -> list[QueryReply]:
        """Answer from the committed state, or from the view of a snapshot."""
        loop = asyncio.get_running_loop()
        if snapshot is None:
            return await self._queue(_Call(queries, snapshot=None, done=loop.create_future()))
        key = (snapshot.position.history, snapshot.position.sequence)
        part = queries[:PART_QUERIES_MAX]
        until_s = loop.time() + PART_S_MAX
        call = _Call(part, snapshot, loop.create_future(), until_s)
        if key in self._kept:
            call.view = self._kept[key][0]
        replies = await self._queue(call)
        if call.refusal is not None:
            self._drop_view(key)
            return refuse_all(queries, *call.refusal)
        replies += refuse_all(queries[len(replies) :], *FULL)
        if call.view is not None and replies and replies[-1].code == ErrorCode.NOT_READY:
            self._drop_view(key)
            self._kept[key] = call.view, loop.call_later(VIEW_KEPT_S, self._drop_view, key)
        return replies

    def _drop_view(self, key: tuple[str, int]) -> None:
        if kept := self._kept.pop(key, None):
            _, timer = kept
            timer.cancel()

    async def _queue(self, call: _Call) -> list[QueryReply]:
        if self._waiting + len(call.queries) > WAITING_MAX:
            message = f"{self._waiting} queries are already waiting for service {self._service!r}"
            return refuse_all(call.queries, ErrorCode.OVERLOADED, message, RETRY_AFTER_MS)
        self._waiting += len(call.queries)
        self._calls.append(call)
        if not self._running:
            self._start_job()
        try:
            await call.done
        finally:
            self._waiting -= len(call.queries)
        return call.replies

    def _start_job(self) -> None:
        # Always use the writer's thread, because a query may take a long time.
        self._running = True
        calls = list(self._calls)
        self._writer.run(partial(self._run, calls), self._finish_job, writes=False)

    def _run(self, calls: Sequence[_Call]) -> int:
        """Answer queries for one time slice, and return how many calls were served."""
        self._store.tables.confirm()
        began_s = time.perf_counter()
        for count, call in enumerate(calls, 1):
            if call.snapshot is None:
                self._answer_call(call, self._committed(), began_s + SLICE_S)
            else:
                self._answer_snapshot(call, call.snapshot, began_s + SNAPSHOT_SLICES * SLICE_S)
            if time.perf_counter() >= began_s + SLICE_S:
                return count
        return len(calls)

    def _answer_snapshot(self, call: _Call, snapshot: SnapshotAt, until_s: float) -> None:
        try:
            call.view = call.view or self._finished(snapshot.make_view())
            state = call.view.state()
        except DefiniteError as error:
            if error.code == ErrorCode.STORE_REFUSED:
                raise
            call.refusal = (error.code, error.message)
        else:
            self._answer_call(call, state, until_s)

    def _finished(self, view: View) -> View:
        """Run a view's commits and rollbacks first, so that no query is blamed for a crash."""
        finished = thread_limit().run(QUERY_S_MAX, partial(view.finish, self._quarantine))
        if self._quarantine is not None:
            # The time limit may have interrupted a handler.
            self._quarantine.clear_marks([MarkSlot.ROUNDS])
            self._quarantine.clear_suspicion(view.finished)
        if finished is None:
            raise DefiniteError(
                ErrorCode.OVERLOADED,
                f"service {self._service!r} took too long to commit or roll back its "
                f"{len(view.holds)} open steps for a snapshot: try again later, or use a plain "
                "query",
            )
        return view

    def _answer_call(self, call: _Call, state: QueryState, until_s: float) -> None:
        for query in call.queries[len(call.replies) :]:
            reply = self._reply(query, state, is_full=call.bytes >= BUNDLE_BYTES_MAX)
            call.bytes += len(reply.answer)
            call.replies.append(reply)
            if time.perf_counter() >= until_s:
                break
        state.end()

    def _committed(self) -> QueryState:
        store = self._store
        return QueryState(
            store.value_for_query, store.sorted_keys, store.scan_for_query, self._holds()
        )

    def _finish_job(self, served: int) -> None:
        self._running = False
        now_s = asyncio.get_running_loop().time()
        self._calls.rotate(-served)
        for call in self._calls:
            if call.is_answered(now_s) and not call.done.done():
                call.done.set_result(None)
        # Drop the calls that are done, including those whose connection has broken.
        self._calls = deque(call for call in self._calls if not call.done.done())
        if self._calls:
            self._start_job()

    def _reply(self, query: QueryRequest, state: State, *, is_full: bool) -> QueryReply:
        if is_full:
            return QueryReply(query.number, b"", *FULL)
        if self._quarantine is None:
            return self._ask_in_time(query, state)
        mark = mark_of_query(query)
        if why := self._quarantine.refusal(mark):
            return QueryReply(query.number, code=ErrorCode.QUARANTINED, message=why)
        reply = self._quarantine.run(MarkSlot.ROUNDS, mark, self._ask_in_time, query, state)
        self._quarantine.clear_suspicion([mark])
        return reply

    def _ask_in_time(self, query: QueryRequest, state: State) -> QueryReply:
        reply = thread_limit().run(
            QUERY_S_MAX, partial(reply_to, query, self._queries, self._service, state)
        )
        return reply or self._too_long(query)

    def _too_long(self, query: QueryRequest) -> QueryReply:
        found = self._queries.get(query.query)
        where = location_of(found.run) if found else ""
        return QueryReply(
            query.number,
            code=ErrorCode.SERVICE_ERROR,
            message=f"query_{query.query} took longer than {QUERY_S_MAX:g} s{where}: "
            "a query blocks transactions while it runs, so make it read only a few known keys",
        )


def reply_to(
    query: QueryRequest, queries: Mapping[str, Query], service: str, state: State
) -> QueryReply:
    try:
        found = find_query(queries, service, query.query)
        return QueryReply(query.number, found.reply(state, query.request, is_typed=query.is_typed))
    except DefiniteError as error:
        return QueryReply(
            query.number,
            code=error.code,
            message=error.message,
            field=error.field,
            is_missing=error.is_missing,
        )


def refuse_snapshot(queries: Sequence[QueryRequest], service: str, why: str) -> list[QueryReply]:
    message = f"service {service!r} cannot be part of a snapshot: {why}; use a plain query"
    return refuse_all(queries, ErrorCode.INVALID_INPUT, message)


def refuse_all(
    queries: Sequence[QueryRequest], code: str, message: str, retry_after_ms: int = 0
) -> list[QueryReply]:
    return [
        QueryReply(query.number, code=code, message=message, retry_after_ms=retry_after_ms)
        for query in queries
    ]
