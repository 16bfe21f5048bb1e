"""A snapshot with many queries is answered in parts from one state, while rounds continue."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from raytx.actors.runtime.queries import query_server, views
from raytx.definitions.definition import decode_plain, encode_plain
from raytx.errors import ErrorCode
from raytx.wire.messages import Position, QueryBundle, QueryReplyBundle, QueryRequest
from raytx.wire.records import encode
from unit.actors.runtime.isolation_rig import IsolationRig, start
from unit.actors.scripted_services import Script, Seen, Vault, commit, prepare
from unit.waiting import async_until

__all__ = ["start"]

BEFORE = [{"a": 1, "b": 1}]


async def ask(rig: IsolationRig, count: int, sequence: int = 1) -> list:
    queries = [QueryRequest(n, "run", encode_plain({"lines": ["scan"]})) for n in range(count)]
    answer = await rig.actor.query(encode(QueryBundle(1, queries, Position(sequence, "", []))))
    replies = msgspec.msgpack.decode(answer, type=QueryReplyBundle).replies
    return [one.code or decode_plain(one.answer)["values"] for one in replies]


async def write(rig: IsolationRig, number: int, *lines: str) -> None:
    """Commit at position `number`, and let the undo log forget all earlier positions."""
    await rig.send(prepare(number, *lines), stamp=number)
    rig.now_ms += views.UNDO_MS + 1
    await rig.send(commit(number), stamp=number)


@pytest.fixture
async def rig(start, monkeypatch) -> IsolationRig:
    monkeypatch.setattr(query_server, "PART_QUERIES_MAX", 2)
    monkeypatch.setattr(query_server, "PART_S_MAX", 3_600)
    made = await start(Vault())
    await made.read(0)
    await write(made, 1, "put a 1", "put b 1")
    return made


async def test_later_parts_of_a_snapshot_see_the_same_state_after_the_undo_log_advances(
    rig: IsolationRig,
) -> None:
    assert await ask(rig, 4) == [BEFORE, BEFORE, ErrorCode.NOT_READY, ErrorCode.NOT_READY]
    await write(rig, 2, "put a 2", "del b", "put c 2")
    await write(rig, 3, "put a 3")
    assert await ask(rig, 2) == [BEFORE, BEFORE]
    assert await ask(rig, 1, sequence=3) == [[{"a": 3, "c": 2}]]


async def test_the_view_of_a_disconnected_client_is_dropped(rig: IsolationRig, monkeypatch) -> None:
    monkeypatch.setattr(query_server, "VIEW_KEPT_S", 0)
    await ask(rig, 4)
    await write(rig, 2, "put a 2")
    await async_until(lambda: not rig.actor._stamps.undo.views)
    assert await ask(rig, 4) == [ErrorCode.EXPIRED] * 4


async def test_a_kept_view_expires_when_rounds_no_longer_update_it(rig: IsolationRig) -> None:
    await ask(rig, 4)
    rig.skipped_s = views.UNDO_IDLE_S + 1
    rig.log = Position(2, "", [])
    await write(rig, 2, "put a 2")
    assert await ask(rig, 2) == [ErrorCode.EXPIRED] * 2


async def test_a_snapshot_part_ends_at_its_time_limit(rig: IsolationRig, monkeypatch) -> None:
    monkeypatch.setattr(query_server, "SLICE_S", 0)
    monkeypatch.setattr(query_server, "PART_S_MAX", 0)
    assert await ask(rig, 2) == [BEFORE, ErrorCode.NOT_READY]


async def test_other_queries_are_interleaved_with_a_long_snapshot(
    rig: IsolationRig, monkeypatch
) -> None:
    monkeypatch.setattr(query_server, "SLICE_S", 0)
    monkeypatch.setattr(query_server, "PART_QUERIES_MAX", 50)
    long, short = (asyncio.create_task(ask(rig, count)) for count in (50, 1))
    done, _ = await asyncio.wait([long, short], return_when=asyncio.FIRST_COMPLETED)
    assert done == {short}
    assert await long == [BEFORE] * 50


async def test_a_step_cannot_read_through_the_state_of_an_earlier_query(start) -> None:
    class Keeping(Vault):
        def query_run(self, state, request: Script) -> Seen:
            self.kept = state
            return Seen(values=[])

        def transact_run(self, state, request: Script) -> Seen:
            return Seen(values=[self.kept.get("a")])

    rig = await start(Keeping())
    await rig.reply(None)
    assert await rig.send(prepare(1)) == [(1, ErrorCode.SERVICE_ERROR)]
