"""The log limits its replies by bytes, however many large transactions a request names."""

from __future__ import annotations

import asyncio
from contextlib import closing
from types import SimpleNamespace

import pytest
from msgspec.msgpack import encode
from msgspec.structs import replace

from conformance.flow_log import WEEKS_MS, FlowLog, event, flow_begun, wait
from needs import on_postgres
from raytx.definitions.settings import Settings
from raytx.errors import IndefiniteError
from raytx.orchestrator.shard.log_append import Appender
from raytx.orchestrator.transaction_log import actor, store
from raytx.rpc.transport import RemoteLog
from raytx.storage.engines import place_at
from raytx.wire.log_messages import DueRequest, TakeRequest
from raytx.wire.records import Woken
from unit.orchestrator.transaction_log.log_bench import ABORT, NOW, decided, sole

# A reply of this size has room for two sleepers, but not for three.
BYTES_MAX = 50_000


@pytest.fixture(autouse=True)
def small_replies(monkeypatch):
    for module in (store, actor):
        monkeypatch.setattr(module, "REPLY_BYTES_MAX", BYTES_MAX)


@pytest.fixture(params=["memory", "sqlite", on_postgres("postgres")])
def log(request, engine):
    one = engine(request.param)
    found = FlowLog(lambda _: one.open_log())
    yield found
    found.store.close()


def large_sleepers(log: FlowLog) -> list[str]:
    ids = [log.id() for _ in range(5)]
    for txn in ids:
        begun = replace(flow_begun(txn), input=bytes(10_000))
        log.append(begun, event(txn, bytes(10_000), item="other"), wait(txn))
    return ids


def test_a_reply_lists_only_as_many_due_sleepers_as_fit(log) -> None:
    ids = large_sleepers(log)
    log.append(decided(ids[4], ABORT))
    due = log.store.due(DueRequest([7], NOW + WEEKS_MS, 10))
    assert [one.transaction for one in due] == [ids[4], ids[0]]


def test_a_sleeper_larger_than_the_reply_limit_wakes_alone(log, monkeypatch) -> None:
    ids = large_sleepers(log)
    monkeypatch.setattr(store, "REPLY_BYTES_MAX", 1)
    assert log.due(NOW + WEEKS_MS) == ids[:1]
    assert log.says(*(Woken(txn, 0, NOW + WEEKS_MS) for txn in ids)) == ["STORED"]


@pytest.mark.parametrize("kind", ["wake", "repeated key"])
async def test_an_append_is_answered_in_parts(log, kind) -> None:
    ids = large_sleepers(log)
    sizes = []
    results = asyncio.Queue()
    records = [
        Woken(txn, 0, NOW + WEEKS_MS) if kind == "wake" else replace(flow_begun(log.id()), key=txn)
        for txn in ids
    ]

    async def append(request):
        reply = sole(log.store.append([replace(request, sequence=100 + request.sequence)], NOW))
        sizes.append(len(encode(reply)))
        return reply

    Appender(
        SimpleNamespace(append=append),
        shard=0,
        incarnation="first",
        epochs={7: log.epoch},
        deliver=lambda found, _: [results.put_nowait(one) for one in found],
    ).add(records)
    answered = [await results.get() for _ in ids]
    assert [record for record, _ in answered] == records
    assert [result.stored.begun.transaction for _, result in answered] == ids
    assert max(sizes) < BYTES_MAX


async def test_open_transactions_are_loaded_in_parts(log, monkeypatch) -> None:
    monkeypatch.setattr(store, "TAKE_BYTES_MAX", BYTES_MAX)
    ids = large_sleepers(log)
    sizes = []
    rivals = ["rival"]
    for txn in ids:
        log.append(Woken(txn, 0, NOW + WEEKS_MS))

    async def take(payload):
        while sizes and rivals:
            log.take(rivals.pop())
        answer = encode(log.store.take(actor._TAKE.decode(payload), NOW))
        sizes.append(len(answer))
        return answer

    remote = RemoteLog(lambda *_: SimpleNamespace(call=take))
    request = TakeRequest(
        schema=1, shard=0, incarnation="second", partitions=[7], pid=1, deployment_run="run"
    )
    assert (await remote.take(request)).epochs == []
    assert log.store.owner(7).incarnation == "rival"
    # A late copy of the first request can win the partition back
    sizes[:] = []
    rivals[:] = ["second", "rival"]
    # The first part may be stale once another incarnation has owned the partition
    with pytest.raises(IndefiniteError, match="changed owner"):
        await remote.take(request)
    assert [one.begun.transaction for one in (await remote.take(request)).open] == ids
    assert max(sizes) < BYTES_MAX


async def test_a_large_load_request_is_answered_in_parts(tmp_path) -> None:
    place = place_at(tmp_path)
    sizes = []
    place.create_stores(())
    log = FlowLog(place.open_log)
    with closing(log.store):
        ids = large_sleepers(log)
    spec = actor.LogSpec(str(tmp_path), "", "run", Settings().pack())

    async def load(payload):
        answer = encode(actor.LogProcess().load(spec, actor._LOAD.decode(payload)))
        sizes.append(len(answer))
        return answer

    found = await RemoteLog(lambda *_: SimpleNamespace(call=load)).load(ids[:2], ids[2:])
    assert sorted(one.begun.transaction for one in found) == ids
    assert max(sizes) < BYTES_MAX
