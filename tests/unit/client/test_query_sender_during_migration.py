"""Queries and snapshots wait out a state migration, unless their caller has set a timeout."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from raytx.actors.runtime.under_test.virtual_time_loop import VirtualTimeLoop
from raytx.client.query_sender import QUERY_S_DEFAULT, QuerySender, SnapshotQuery, SnapshotReader
from raytx.errors import ErrorCode, IndefiniteError
from raytx.wire.messages import SCHEMA_VERSION, Position, QueryBundle, QueryReply, QueryReplyBundle

QUERY = SnapshotQuery("till", "total", b"")
encode = msgspec.msgpack.encode


class SlowService:
    """Is not ready for 100 s, and then answers 7."""

    def __init__(self, *, is_migrating: bool) -> None:
        self._is_migrating = is_migrating
        self._refusals_left = 10

    async def call(self, payload: bytes) -> bytes:
        (query,) = msgspec.msgpack.decode(payload, type=QueryBundle).queries
        reply = QueryReply(query.number, encode(7))
        if self._refusals_left:
            self._refusals_left -= 1
            await asyncio.sleep(10)
            reply = QueryReply(
                query.number, code=ErrorCode.NOT_READY, is_migrating=self._is_migrating
            )
        return encode(QueryReplyBundle(SCHEMA_VERSION, [reply]))


class Log:
    async def call(self, _payload: bytes) -> bytes:
        return encode(Position(1, "", []))


async def query(service: SlowService, timeout_s: float) -> int:
    sender = QuerySender(asyncio.get_running_loop(), lambda _: service)
    handle = sender.ask(QUERY, timeout_s)
    await asyncio.sleep(200)
    await sender.close()
    return handle.answer()


async def snapshot(service: SlowService, timeout_s: float) -> int:
    read = await SnapshotReader(Log(), lambda _: service).read({"total": QUERY}, timeout_s)
    return read["total"]


@pytest.mark.parametrize("ask", [query, snapshot])
def test_only_the_default_timeout_waits_and_only_for_a_migration(ask) -> None:
    def run(timeout_s: float, *, is_migrating: bool) -> int:
        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
            return runner.run(ask(SlowService(is_migrating=is_migrating), timeout_s))

    assert run(QUERY_S_DEFAULT, is_migrating=True) == 7
    for timeout_s, is_migrating in ((30, True), (QUERY_S_DEFAULT, False)):
        with pytest.raises(IndefiniteError, match="within 30 s"):
            run(timeout_s, is_migrating=is_migrating)
