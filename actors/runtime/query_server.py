"""Answers a service's queries between its batches, so that they see only committed data."""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from raytx.actors.runtime.quarantine import Lane, Quarantine, mark_of_query
from raytx.actors.runtime.query import Query, find_query
from raytx.actors.runtime.state import QueryState, State
from raytx.actors.runtime.store import Store
from raytx.actors.runtime.views import View
from raytx.orchestrator.core.messages import QueryReply, QueryRequest
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.rpc.batching import BATCH_BYTES_MAX
from raytx.orchestrator.storage.writer_thread import Writer
from raytx.orchestrator.time_limit import TimeLimit
from raytx.orchestrator.user_code import location_of

# Queries of all clients that may be queued
WAITING_MAX = 10_000
RETRY_AFTER_MS = 100
# A query that takes longer is ended, since a batch waits for it
QUERY_S_MAX = 1.0
# After this time, a batch that waits goes before the next query
TURN_S = 0.005


@dataclass(slots=True)
class _Call:
    """The queries of one call, and the replies that are ready; a snapshot has `make_view`."""

    queries: Sequence[QueryRequest]
    make_view: Callable[[], View] | None
    done: asyncio.Future[None]
    replies: list[QueryReply] = field(default_factory=list)
    bytes: int = 0


class QueryServer:
    """Runs queries in jobs of the store's writer; all that wait run in one job."""

    def __init__(
        self,
        service: str,
        queries: Mapping[str, Query],
        store: Store,
        writer: Writer,
        quarantine: Quarantine | None = None,
    ) -> None:
        self._service, self._queries = service, queries
        self._store, self._writer, self._quarantine = store, writer, quarantine
        self._calls: deque[_Call] = deque()
        self._waiting = 0
        self._running = False
        self._limit = TimeLimit(QUERY_S_MAX)
        self._timer: asyncio.TimerHandle | None = None

    async def answer(
        self, queries: Sequence[QueryRequest], make_view: Callable[[], View] | None = None
    ) -> list[QueryReply]:
        """Answer from the committed state, or from a view, which is made in the writer."""
        if self._waiting + len(queries) > WAITING_MAX:
            message = f"{self._waiting} queries wait for service {self._service!r}"
            return refuse_all(queries, ErrorCode.OVERLOADED, message, RETRY_AFTER_MS)
        call = _Call(queries, make_view, asyncio.get_running_loop().create_future())
        self._waiting += len(queries)
        self._calls.append(call)
        if not self._running:
            self._start_job()
        try:
            await call.done
        finally:
            self._waiting -= len(queries)
        return call.replies

    def _start_job(self) -> None:
        # In the thread always: a query may take long
        self._running = True
        self._limit_time(self._limit.check())
        calls = list(self._calls)
        self._writer.run(partial(self._run, calls), self._finish_job, writes=False)

    def _limit_time(self, after_s: float) -> None:
        """Check after this delay whether the running query has exceeded its time limit."""
        self._timer = asyncio.get_running_loop().call_later(
            after_s, lambda: self._limit_time(self._limit.check())
        )

    def _run(self, calls: Sequence[_Call]) -> None:
        self._store.tables.confirm()
        until_s = time.perf_counter() + TURN_S
        for call in calls:
            if call.make_view is None:
                self._answer_call(call, self._committed(), until_s)
            else:
                self._answer_snapshot(call, call.make_view)
            if time.perf_counter() >= until_s:
                return

    def _answer_snapshot(self, call: _Call, make_view: Callable[[], View]) -> None:
        """A view does not outlive a batch, so its queries keep the writer longer than others."""
        until_s = time.perf_counter() + QUERY_S_MAX
        try:
            state = self._state_of(make_view())
        except DefiniteError as error:
            if error.code == ErrorCode.STORE_REFUSED:
                raise
            call.replies = refuse_all(call.queries, error.code, error.message)
        else:
            self._answer_call(call, state, until_s)

    def _state_of(self, view: View) -> State:
        """Run a view's handlers before any query, which is not to blame if they hang or crash."""
        state = self._limit.run(partial(view.state, self._quarantine))
        if self._quarantine is not None:
            # The time limit may have interrupted a handler
            self._quarantine.clear_marks([Lane.BATCHES])
            self._quarantine.acquit(view.finished)
        if state is None:
            raise DefiniteError(
                ErrorCode.OVERLOADED,
                f"service {self._service!r} took too long to commit or roll back its "
                f"{len(view.holds)} open steps for a snapshot: try again later, or use a plain "
                "query",
            )
        return state

    def _answer_call(self, call: _Call, state: State, until_s: float) -> None:
        for query in call.queries[len(call.replies) :]:
            reply = self._reply(query, state, is_full=call.bytes >= BATCH_BYTES_MAX)
            call.bytes += len(reply.answer)
            call.replies.append(reply)
            if time.perf_counter() >= until_s:
                return

    def _committed(self) -> State:
        store = self._store
        return QueryState(store.value_for_query, store.sorted_keys, store.scan_for_query)

    def _finish_job(self, _: None) -> None:
        self._running = False
        if self._timer is not None:
            self._timer.cancel()
        left = [call for call in self._calls if len(call.replies) < len(call.queries)]
        for call in self._calls:
            if len(call.replies) == len(call.queries) and not call.done.done():
                call.done.set_result(None)
        # Nobody waits for a call whose connection broke
        self._calls = deque(call for call in left if not call.done.done())
        if self._calls:
            self._start_job()

    def _reply(self, query: QueryRequest, state: State, *, is_full: bool) -> QueryReply:
        if is_full:
            return QueryReply(query.number, code=ErrorCode.NOT_READY, message="the answer is full")
        if self._quarantine is None:
            return self._ask_in_time(query, state)
        mark = mark_of_query(query)
        if why := self._quarantine.refusal(mark):
            return QueryReply(query.number, code=ErrorCode.QUARANTINED, message=why)
        reply = self._quarantine.run(Lane.BATCHES, mark, self._ask_in_time, query, state)
        self._quarantine.acquit([mark])
        return reply

    def _ask_in_time(self, query: QueryRequest, state: State) -> QueryReply:
        return self._limit.run(partial(self._ask, query, state)) or self._too_long(query)

    def _ask(self, query: QueryRequest, state: State) -> QueryReply:
        try:
            found = find_query(self._queries, self._service, query.query)
            return QueryReply(query.number, found.reply(state, query.request))
        except DefiniteError as error:
            return QueryReply(query.number, code=error.code, message=error.message)

    def _too_long(self, query: QueryRequest) -> QueryReply:
        found = self._queries.get(query.query)
        where = location_of(found.run) if found else ""
        return QueryReply(
            query.number,
            code=ErrorCode.SERVICE_ERROR,
            message=f"query_{query.query} took longer than {self._limit.seconds:g} s{where}: "
            "transactions wait meanwhile, so let it look up a few keys that it knows",
        )


def refuse_all(
    queries: Sequence[QueryRequest], code: str, message: str, retry_after_ms: int = 0
) -> list[QueryReply]:
    return [QueryReply(query.number, b"", code, message, retry_after_ms) for query in queries]
