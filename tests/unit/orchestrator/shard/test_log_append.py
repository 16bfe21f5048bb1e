"""A shard's appends to the log."""

from __future__ import annotations

import asyncio

from raytx.errors import IndefiniteError
from raytx.orchestrator.shard import log_append
from raytx.orchestrator.shard.log_append import Appender
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendReply, AppendRequest, AppendResult, AppendStatus
from raytx.wire.records import Begun, Decided, Decision, Ended
from unit.waiting import async_until, in_virtual_time


class Log:
    def __init__(self) -> None:
        self.requests: list[AppendRequest] = []
        self.fail = 0
        self.drop = 0
        self.gate = asyncio.Event()
        self.gate.set()

    async def append(self, request: AppendRequest) -> AppendReply:
        self.requests.append(request)
        await self.gate.wait()
        if self.fail:
            self.fail -= 1
            raise IndefiniteError("E_UNREACHABLE", "lost")
        if self.drop:
            self.drop -= 1
            return AppendReply(1, [], dropped=True)
        return AppendReply(1, [AppendResult(AppendStatus.STORED)] * len(request.records))


def txn(number: int, partition: int = 3) -> str:
    return make_id(1, partition, 1, number)


def decided(number: int) -> Decided:
    return Decided(txn(number), Decision.COMMIT, 5)


def begun(number: int, payload: bytes = b"") -> Begun:
    return Begun(
        txn(number),
        f"k{number}",
        fingerprint=b"",
        flow="s",
        version=1,
        input=payload,
        began_ms=1,
        deadline_ms=2,
        duration_ms=3,
    )


def appender_of(log: Log, told: list) -> Appender:
    return Appender(
        log,
        shard=0,
        incarnation="i",
        epochs={3: 7},
        deliver=lambda results, _: told.extend(results),
    )


@in_virtual_time
async def test_an_early_begun_waits_for_the_next_record_or_for_a_caller() -> None:
    log = Log()
    told = []
    writer = appender_of(log, told)
    writer.add([begun(1)], {begun(1).transaction})
    await asyncio.sleep(0)
    writer.add([decided(1)])
    await async_until(lambda: len(told) == 2)
    writer.add([begun(2)], {begun(2).transaction})
    writer.hurry()
    await asyncio.sleep(0)
    assert [[item.record for item in request.records] for request in log.requests] == [
        [begun(1), decided(1)],
        [begun(2)],
    ]


@in_virtual_time
async def test_records_that_arrive_during_an_append_are_sent_together() -> None:
    log = Log()
    told = []
    log_append = appender_of(log, told)
    log.gate.clear()
    for number in range(4):
        log_append.add([decided(number)])
        await asyncio.sleep(0)
    log.gate.set()
    await async_until(lambda: len(told) == 4)
    assert [len(r.records) for r in log.requests] == [1, 3]
    assert [r.sequence for r in log.requests] == [1, 2]
    assert {item.epoch for r in log.requests for item in r.records} == {7}


@in_virtual_time
async def test_records_are_resent_under_a_new_sequence_number_after_an_unknown_outcome() -> None:
    log = Log()
    told = []
    log.fail = 2
    log.drop = 1
    log_append = appender_of(log, told)
    log_append.add([decided(1)])
    log_append.add([decided(2)])
    await async_until(lambda: len(told) == 2)
    first = log.requests[0]
    assert [r.records for r in log.requests[:4]] == [first.records] * 4
    assert [r.sequence for r in log.requests] == [1, 2, 3, 4]


@in_virtual_time
async def test_a_lazy_record_waits_a_limited_time_for_other_records() -> None:
    log = Log()
    told = []
    log_append = appender_of(log, told)
    log_append.add([Ended(txn(1), 5)])
    await asyncio.sleep(0)
    assert not log.requests
    log_append.add([decided(2)])
    await async_until(lambda: len(told) == 2)
    assert len(log.requests) == 1
    log_append.add([Ended(txn(2), 5)])
    await async_until(lambda: len(told) == 3)


@in_virtual_time
async def test_records_of_a_partition_that_was_dropped_come_back_fenced() -> None:
    log = Log()
    told = []
    log_append = appender_of(log, told)
    gone = Decided(txn(1, partition=4), Decision.COMMIT, 5)
    log_append.add([gone, decided(2)])
    await async_until(lambda: len(told) == 2)
    assert {record.transaction: result.status for record, result in told} == {
        gone.transaction: AppendStatus.FENCED,
        txn(2): AppendStatus.STORED,
    }


@in_virtual_time
async def test_long_inputs_are_appended_a_few_at_a_time(monkeypatch) -> None:
    monkeypatch.setattr(log_append, "GROUP_BYTES_MAX", 10)
    log = Log()
    told = []
    records = [
        begun(1, b"four"),
        decided(9),
        begun(2, b"five5"),
        begun(3, b"longer than an append may be"),
        begun(4, b"y"),
    ]
    appender_of(log, told).add(records)
    await async_until(lambda: len(told) == len(records))
    assert [[item.record for item in request.records] for request in log.requests] == [
        records[:3],
        records[3:4],
        records[4:],
    ]
    assert [record for record, _ in told] == records
