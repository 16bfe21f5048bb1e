"""The log's actor class, run in this process without Ray."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from typing import TYPE_CHECKING, Any

import msgspec
import pytest

from raytx.definitions.settings import Settings
from raytx.errors import DefiniteError, IndefiniteError
from raytx.orchestrator.transaction_log import actor as actor_module
from raytx.orchestrator.transaction_log.actor import LogSpec, TransactionLog
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.sqlite.schema import create_log
from raytx.wire.ids import make_id
from raytx.wire.log_messages import (
    AppendReply,
    AppendRequest,
    AppendStatus,
    EpochRecord,
    LoadRequest,
    TakeReply,
    TakeRequest,
)
from raytx.wire.messages import FlowWait
from raytx.wire.records import Begun, Decided, Decision, Record, Staged, StoredTransaction, encode
from unit.waiting import WAIT_S

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

NOW = 1_700_000_000_000
TXN = make_id(NOW, 7, 1, 1)
BEGUN = Begun(
    TXN,
    "k",
    b"a" * 16,
    "order",
    version=1,
    input=b"input",
    began_ms=NOW,
    deadline_ms=NOW + 30_000,
    duration_ms=30_000,
)


def spec(data_dir: Path) -> LogSpec:
    return LogSpec(str(data_dir), "raytx-test", "run", Settings(retention_ms=10**9).pack())


@pytest.fixture
async def log(tmp_path: Path) -> AsyncIterator[TransactionLog]:
    create_log(tmp_path / "log" / "log.sqlite")
    actor = TransactionLog(spec(tmp_path))
    yield actor
    await asyncio.wait({actor._recovering})
    if actor._purging is not None:
        actor._purging.cancel()
        actor._writer.close()
    actor._readers.shutdown()


async def begin(log: TransactionLog) -> AppendReply:
    take = msgspec.msgpack.decode(
        await log.take(
            encode(
                TakeRequest(
                    schema=1,
                    shard=0,
                    incarnation="first",
                    partitions=[7],
                    pid=1,
                    deployment_run="run",
                )
            )
        ),
        type=TakeReply,
    )
    assert take.epochs == [1]
    request = AppendRequest(
        schema=1, shard=0, incarnation="first", sequence=1, records=[EpochRecord(1, BEGUN)]
    )
    return msgspec.msgpack.decode(await log.append(encode(request)), type=AppendReply)


async def status(log: TransactionLog) -> dict[str, Any]:
    found: dict[str, Any] = msgspec.msgpack.decode(await log.status())
    return found


async def test_calls_wait_until_the_log_is_serving(log: TransactionLog) -> None:
    assert (await status(log))["state"] == "recovering"
    assert [result.status for result in (await begin(log)).results] == [AppendStatus.STORED]
    found = await status(log)
    assert found["role"] == "log"
    assert found["name"] == "log"
    assert found["state"] == "serving"
    assert found["epoch"] == 1
    assert found["restarts"] == 0


async def test_stored_records_can_be_read(log: TransactionLog) -> None:
    await begin(log)
    (stored,) = msgspec.msgpack.decode(
        await log.load(encode(LoadRequest([], [TXN]))), type=list[StoredTransaction]
    )
    assert stored.begun == BEGUN
    assert await log.load(encode(LoadRequest(["k"], []))) == await log.load(
        encode(LoadRequest([], [TXN]))
    )
    assert msgspec.msgpack.decode(await log.load(encode(LoadRequest(["other"], ["f" * 32])))) == []


async def test_only_the_id_is_loaded_for_an_undecided_sleeper_on_request(
    log: TransactionLog,
) -> None:
    async def load_after(sequence: int, record: Record) -> StoredTransaction | str:
        await log.append(
            encode(
                AppendRequest(
                    schema=1,
                    shard=0,
                    incarnation="first",
                    sequence=sequence,
                    records=[EpochRecord(1, record)],
                )
            )
        )
        answer = await log.load(encode(LoadRequest([], [TXN], sleepers_by_id=True)))
        (found,) = msgspec.msgpack.decode(answer, type=list[StoredTransaction | str])
        return found

    await log.take(
        encode(
            TakeRequest(
                schema=1, shard=0, incarnation="first", partitions=[7], pid=1, deployment_run="run"
            )
        )
    )
    flow = msgspec.structs.replace(BEGUN, is_flow=True)
    assert (await load_after(1, flow)).begun == flow
    wait = FlowWait("review", item="", since_ms=NOW, until_ms=NOW + 1_000)
    assert (
        await load_after(2, Staged(TXN, number=0, at_ms=NOW, answers=[], steps=[], wait=wait))
        == TXN
    )
    cancel = Decided(TXN, Decision.ABORT, NOW)
    assert (await load_after(3, cancel)).decided == cancel


async def test_appends_wait_for_at_most_one_step_of_a_purge(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = threading.Event()
    gate = threading.Semaphore(0)
    limits = []

    def purge(_store: LogStore, _now_ms: int, limit: int, _needed: object) -> int:
        limits.append(limit)
        started.set()
        gate.acquire(timeout=WAIT_S)
        # The fake purge stops eventually, so a purge that blocks others fails the test instead of
        # hanging it.
        return limit if len(limits) < 4 else 0

    monkeypatch.setattr(LogStore, "purge", purge)
    monkeypatch.setattr(actor_module, "PURGE_EVERY_S", 0.0)
    create_log(tmp_path / "log" / "log.sqlite")
    log = TransactionLog(spec(tmp_path))
    await asyncio.to_thread(started.wait, WAIT_S)
    report = asyncio.create_task(
        log.register_store(msgspec.msgpack.encode({"name": "payment", "uuid": "u", "sequence": 5}))
    )
    await asyncio.sleep(0)
    gate.release()
    assert await report == b""
    assert limits == [actor_module.PURGE_LIMIT] * len(limits)
    assert len(limits) <= 2
    assert log._purging is not None
    log._purging.cancel()
    gate.release(2)
    log._writer.close()
    log._readers.shutdown()


async def test_the_log_reports_the_owners_of_partitions(log: TransactionLog) -> None:
    await begin(log)
    assert msgspec.msgpack.decode(await log.owner(7)) == {
        "shard": 0,
        "epoch": 1,
        "incarnation": "first",
    }
    assert msgspec.msgpack.decode(await log.owner(8)) == {
        "shard": -1,
        "epoch": 0,
        "incarnation": "",
    }


async def test_services_report_their_databases(log: TransactionLog) -> None:
    def report(sequence: int) -> bytes:
        return msgspec.msgpack.encode({"name": "payment", "uuid": "u", "sequence": sequence})

    assert await log.register_store(report(5)) == b""
    assert b"older copy" in await log.register_store(report(4))


@pytest.mark.parametrize(
    "payload",
    [
        encode(AppendRequest(schema=99, shard=0, incarnation="first", sequence=1, records=[])),
        encode(
            AppendRequest(
                schema=1,
                shard=0,
                incarnation="first",
                sequence=1,
                records=[
                    EpochRecord(
                        1,
                        Begun(
                            "short",
                            "k",
                            fingerprint=b"",
                            flow="",
                            version=0,
                            input=b"",
                            began_ms=0,
                            deadline_ms=0,
                            duration_ms=0,
                        ),
                    )
                ],
            )
        ),
    ],
)
async def test_a_malformed_append_does_not_affect_other_callers(
    log: TransactionLog, payload: bytes, occurred
) -> None:
    with pytest.raises(DefiniteError, match="E_INVALID_INPUT"):
        await log.append(payload)
    with pytest.raises(msgspec.DecodeError):
        await log.append(b"\xc1")
    assert len((await begin(log)).results) == 1
    occurred("corrupt_message")


async def test_a_refused_database_is_reported_and_other_calls_fail(tmp_path: Path) -> None:
    actor = TransactionLog(spec(tmp_path))
    with pytest.raises(IndefiniteError, match=r"E_STORE_REFUSED.*it is missing"):
        await actor.load(encode(LoadRequest([], [TXN])))
    found = await status(actor)
    assert found["state"] == "refused"
    assert "log.sqlite: it is missing" in found["detail"]
    actor._readers.shutdown()


async def test_a_log_that_cannot_start_serving_exits(
    log: TransactionLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended = asyncio.get_running_loop().create_future()

    def broken(_) -> None:
        raise MemoryError

    monkeypatch.setattr("os._exit", ended.set_result)
    monkeypatch.setattr("raytx.runtime.actor.tune_garbage_collector", broken)
    assert await asyncio.wait_for(ended, WAIT_S) == 1
    with contextlib.suppress(MemoryError):
        await log._recovering
    log._writer.close()


async def test_a_log_of_another_deployment_is_refused(tmp_path: Path) -> None:
    create_log(tmp_path / "log" / "log.sqlite")
    (tmp_path / "created.json").write_text('{"schema": 1, "log": "ffff", "services": {}}')
    actor = TransactionLog(spec(tmp_path))
    with pytest.raises(IndefiniteError, match="a different database"):
        await actor.owner(7)
    actor._readers.shutdown()


async def test_a_late_append_from_an_earlier_start_is_refused(log) -> None:
    """The new start may have other code, and none of its shards has taken the partition yet."""
    await begin(log)
    log._store.run = "next"
    commit = EpochRecord(1, Decided(TXN, Decision.COMMIT, at_ms=NOW))
    late = AppendRequest(schema=1, shard=0, incarnation="first", sequence=2, records=[commit])
    with pytest.raises(IndefiniteError, match="replaced"):
        await log.append(encode(late))

    # A shard whose take the log has lost must still learn that it is fenced.
    unknown = msgspec.structs.replace(late, incarnation="second")
    reply = msgspec.msgpack.decode(await log.append(encode(unknown)), type=AppendReply)
    assert [result.status for result in reply.results] == [AppendStatus.FENCED]
