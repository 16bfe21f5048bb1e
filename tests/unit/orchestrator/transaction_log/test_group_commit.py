"""Group commit, and the replies to callers when the disk is full or a group fails."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from raytx.errors import IndefiniteError
from raytx.orchestrator.transaction_log.group_commit import LogWriter
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage import writer_thread as writer_module
from raytx.storage.sqlite.schema import create_log
from raytx.storage.sqlite.tables import SqliteLogTables, store_error
from raytx.storage.tables import StoreError
from raytx.storage.writer_thread import SHORT_MAX
from raytx.wire.ids import make_id
from raytx.wire.log_messages import (
    AppendReply,
    AppendRequest,
    AppendStatus,
    EpochRecord,
    TakeRequest,
)
from raytx.wire.records import Begun
from unit.waiting import WAIT_S

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path


class GatedStore:
    """Stands in for `LogStore`: every append waits until the test releases it."""

    tables = SimpleNamespace(is_remote=False)

    def __init__(self) -> None:
        self.groups: list[list[int]] = []
        self.started = threading.Event()
        self.gate = threading.Semaphore(0)
        self.error: BaseException | None = None

    def append(self, requests: Sequence[AppendRequest], _now_ms: int) -> list[AppendReply]:
        self.groups.append([request.sequence for request in requests])
        self.started.set()
        assert self.gate.acquire(timeout=WAIT_S)
        if self.error is not None:
            raise self.error
        return [AppendReply(1, [], watermark_ms=request.sequence) for request in requests]

    def close(self) -> None:
        self.groups.append([])


def request(sequence: int) -> AppendRequest:
    return AppendRequest(schema=1, shard=0, incarnation="first", sequence=sequence, records=[])


def records(count: int) -> AppendRequest:
    begun = Begun(
        make_id(10**12, 7, 1, 1),
        "k",
        b"a" * 16,
        "order",
        version=1,
        input=b"",
        began_ms=10**12,
        deadline_ms=10**12,
        duration_ms=1,
    )
    return AppendRequest(
        schema=1, shard=0, incarnation="first", sequence=1, records=[EpochRecord(1, begun)] * count
    )


def sqlite_error(code: int) -> StoreError:
    error = sqlite3.OperationalError("disk trouble")
    error.sqlite_errorcode = code
    return store_error(error)


def full_store(path: Path) -> tuple[LogStore, AppendRequest]:
    """A log whose disk has no room for the next append."""
    create_log(path)
    store = LogStore(SqliteLogTables(path, "run", reserved_bytes=0), "run", 10**9)
    store.take(
        TakeRequest(
            schema=1, shard=0, incarnation="first", partitions=[7], pid=1, deployment_run="run"
        ),
        10**12,
    )
    connection = store.tables.database.connection
    (pages,) = connection.execute("PRAGMA page_count").fetchone()
    connection.execute(f"PRAGMA max_page_count = {pages}")
    begun = Begun(
        make_id(10**12, 7, 1, 1),
        "k",
        b"a" * 16,
        "order",
        version=1,
        input=bytes(100_000),
        began_ms=10**12,
        deadline_ms=10**12,
        duration_ms=1,
    )
    return store, AppendRequest(
        schema=1, shard=0, incarnation="first", sequence=1, records=[EpochRecord(1, begun)]
    )


def make(store: GatedStore | LogStore) -> tuple[LogWriter, list[BaseException], asyncio.Event]:
    failures: list[BaseException] = []
    failed = asyncio.Event()
    loop = asyncio.get_running_loop()

    def fail(error: BaseException) -> None:
        failures.append(error)
        loop.call_soon_threadsafe(failed.set)

    return LogWriter(store, fail), failures, failed  # type: ignore[arg-type]


async def test_appends_that_arrive_during_a_commit_share_the_next_commit() -> None:
    store = GatedStore()
    writer, _, _ = make(store)
    assert writer.thread > 0
    waiting = [writer.append(request(1))]
    await asyncio.to_thread(store.started.wait, WAIT_S)
    waiting += [writer.append(request(number)) for number in (2, 3, 4)]
    store.gate.release(2)
    replies = await asyncio.gather(*waiting)
    assert [reply.watermark_ms for reply in replies] == [1, 2, 3, 4]
    assert store.groups == [[1], [2, 3, 4]]
    writer.close()
    assert store.groups[-1] == []


async def test_no_caller_is_answered_before_the_commit() -> None:
    store = GatedStore()
    writer, _, _ = make(store)
    future = writer.append(request(1))
    await asyncio.to_thread(store.started.wait, WAIT_S)
    assert not future.done()
    store.gate.release()
    await future
    writer.close()


async def test_a_job_runs_in_order_even_if_its_caller_has_gone() -> None:
    store = GatedStore()
    writer, _, _ = make(store)
    left = writer.append(request(1))
    stayed = writer.call(lambda found: found is store)
    left.cancel()
    store.gate.release()
    assert await stayed
    writer.close()


async def test_a_full_disk_is_reported_and_the_next_append_is_tried() -> None:
    store = GatedStore()
    writer, failures, _ = make(store)
    store.error = sqlite_error(sqlite3.SQLITE_FULL)
    store.gate.release()
    with pytest.raises(IndefiniteError, match="disk is full"):
        await writer.append(request(1))
    store.error = None
    store.gate.release()
    assert (await writer.append(request(1))).watermark_ms == 1
    assert failures == []
    writer.close()


async def test_after_a_full_disk_memory_matches_the_durable_state(tmp_path: Path) -> None:
    store, append = full_store(tmp_path / "log.sqlite")
    writer, failures, _ = make(store)
    with pytest.raises(IndefiniteError, match="disk is full"):
        await writer.append(append)
    assert store.open_count == 0
    await writer.call(
        lambda found: found.tables.database.connection.execute("PRAGMA max_page_count = 100000")
    )
    assert [result.status for result in (await writer.append(append)).results] == [
        AppendStatus.STORED
    ]
    assert store.open_count == 1
    assert failures == []
    writer.close()


@pytest.mark.parametrize("code", [sqlite3.SQLITE_IOERR, sqlite3.SQLITE_FULL])
async def test_no_caller_is_answered_if_the_state_cannot_be_reloaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    store, append = full_store(tmp_path / "log.sqlite")
    writer, failures, failed = make(store)

    def unreadable() -> None:
        raise sqlite_error(code)

    monkeypatch.setattr(store.tables, "recover", unreadable)
    future = writer.append(append)
    await asyncio.wait_for(failed.wait(), WAIT_S)
    assert not future.done()
    assert "cannot be read again" in str(failures)
    writer.close()


async def test_an_error_while_answering_callers_counts_as_an_unknown_outcome(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = GatedStore()
    writer, failures, failed = make(store)
    future = writer.append(request(1))

    def broken() -> None:
        raise KeyError("a bug")

    monkeypatch.setattr(writer, "_start_next", broken)
    store.gate.release()
    await asyncio.wait_for(failed.wait(), WAIT_S)
    assert [repr(failure) for failure in failures] == ["KeyError('a bug')"]
    assert not future.done()
    writer.close()


@pytest.mark.parametrize(
    "error", [sqlite_error(sqlite3.SQLITE_IOERR), OSError(5, "no mark"), ValueError("a bug")]
)
async def test_after_an_error_of_unknown_outcome_no_caller_is_answered(
    error: BaseException, occurred
) -> None:
    store = GatedStore()
    writer, failures, failed = make(store)
    store.error = error
    store.gate.release()
    future: asyncio.Future[Any] = writer.append(request(1))
    await asyncio.wait_for(failed.wait(), WAIT_S)
    assert failures == [error]
    assert not future.done()
    writer.close()
    occurred("partial_group_commit")


async def test_a_small_append_runs_on_the_event_loop_if_jobs_are_fast(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(writer_module, "QUICK_S", 10.0)
    store = GatedStore()
    writer, _, _ = make(store)
    store.gate.release(100)
    where = []
    append = store.append

    def located(requests: Sequence[AppendRequest], now_ms: int) -> list[AppendReply]:
        where.append(threading.get_ident() == threading.main_thread().ident)
        return append(requests, now_ms)

    monkeypatch.setattr(store, "append", located)
    for number in range(writer_module.QUICK_JOBS):
        await writer.append(request(number))
    assert not any(where)
    where.clear()
    await writer.append(records(SHORT_MAX))
    await writer.append(records(SHORT_MAX + 1))
    assert not await writer.call(lambda _: threading.get_ident() == threading.main_thread().ident)
    await asyncio.gather(writer.append(records(1)), writer.append(records(SHORT_MAX)))
    assert where == [True, False, True, True]
    assert writer.jobs.progress() is None
    writer.close()
