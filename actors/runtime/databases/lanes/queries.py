"""Answers the queries of a `DatabaseService` side by side, each on a connection of its own."""

import asyncio
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import Any

from raytx.actors.runtime.databases.attributes import queries_max_of
from raytx.actors.runtime.queries.query import Query
from raytx.actors.runtime.queries.query_server import (
    FULL,
    RETRY_AFTER_MS,
    WAITING_MAX,
    refuse_all,
    reply_to,
)
from raytx.app_code.cpu_limit import WAIT_S_MAX, thread_limit
from raytx.app_code.user_code import location_of
from raytx.errors import ErrorCode
from raytx.rpc.bundling import BUNDLE_BYTES_MAX
from raytx.wire.messages import QueryReply, QueryRequest


class QueryPool:
    def __init__(self, service: Any, queries: Mapping[str, Query]) -> None:
        self._service = service.name
        self._queries = queries
        self._waiting = 0
        self._threads = ThreadPoolExecutor(queries_max_of(service), f"queries-{service.name}")
        self._share = queries_max_of(service)

    async def answer(self, queries: Sequence[QueryRequest]) -> list[QueryReply]:
        if self._waiting + len(queries) > WAITING_MAX:
            message = f"{self._waiting} queries are already waiting for service {self._service!r}"
            return refuse_all(queries, ErrorCode.OVERLOADED, message, RETRY_AFTER_MS)
        replies = refuse_all(queries, *FULL)
        pending = enumerate(queries)
        size = 0

        async def work() -> None:
            nonlocal size
            for at, query in pending:
                if size >= BUNDLE_BYTES_MAX:
                    return
                running = self._threads.submit(copy_context().run, self._reply, query)
                replies[at] = await asyncio.wrap_future(running)
                size += len(replies[at].answer)

        self._waiting += len(queries)
        try:
            # A large call queues only a few queries at a time, so that other calls are not held up.
            await asyncio.gather(*(work() for _ in queries[: self._share]))
        finally:
            self._waiting -= len(queries)
        return replies

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _reply(self, query: QueryRequest) -> QueryReply:
        no_state: Any = None
        ask = partial(reply_to, query, self._queries, self._service, no_state)
        # An endless query would keep its thread and its connection for good.
        if reply := thread_limit().run(WAIT_S_MAX, ask):
            return reply
        where = location_of(self._queries[query.query].run)
        message = f"query_{query.query} took longer than {WAIT_S_MAX:g} s{where}: make it read less"
        return QueryReply(query.number, code=ErrorCode.SERVICE_ERROR, message=message)
