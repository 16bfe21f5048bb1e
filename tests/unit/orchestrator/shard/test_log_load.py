"""A shard's lookups in the log."""

from __future__ import annotations

import asyncio

from raytx.errors import IndefiniteError
from raytx.orchestrator.core.effects import Lookup, ReplyTo, Subscriber
from raytx.orchestrator.shard.log_load import Loader
from raytx.wire.ids import make_id
from raytx.wire.records import Begun, StoredTransaction, TransactionState
from unit.waiting import async_until, in_virtual_time


def stored(number: int) -> StoredTransaction:
    return StoredTransaction(
        Begun(
            make_id(1, 3, 1, number),
            f"k{number}",
            fingerprint=b"",
            flow="s",
            version=1,
            input=b"",
            began_ms=1,
            deadline_ms=2,
            duration_ms=3,
        ),
        TransactionState.PREPARING,
    )


def by_key(number: int) -> Lookup:
    return Lookup(Subscriber(ReplyTo("client", number), None), f"k{number}", "")


def by_id(number: int) -> Lookup:
    return Lookup(Subscriber(ReplyTo("client", number), None), "", make_id(1, 3, 1, number))


class Log:
    """Has the transactions with even numbers."""

    def __init__(self) -> None:
        self.calls: list[tuple[list[str], list[str]]] = []
        self.fail = 0
        self.gate = asyncio.Event()
        self.gate.set()

    async def load(
        self, keys: list[str], transactions: list[str], *, is_brief: bool
    ) -> list[StoredTransaction]:
        self.calls.append((keys, transactions))
        await self.gate.wait()
        if self.fail:
            self.fail -= 1
            raise IndefiniteError("E_UNREACHABLE", "lost")
        known = [stored(number) for number in range(0, 10_000, 2)]
        return [
            s for s in known if s.begun.key in set(keys) or s.begun.transaction in set(transactions)
        ]


@in_virtual_time
async def test_all_pending_loads_are_sent_in_one_call() -> None:
    log = Log()
    told = []
    loader = Loader(log, told.extend)
    log.gate.clear()
    loader.add([by_key(1)])
    await async_until(lambda: log.calls)
    for number in range(2, 500):
        loader.add([by_key(number)])
    loader.add([by_id(8), by_id(9), by_key(8)])
    log.gate.set()
    await async_until(lambda: len(told) == 502)
    assert len(log.calls) == 2
    assert {lookup for lookup, found in told if found is not None} == {
        *(by_key(number) for number in range(2, 500, 2)),
        by_id(8),
    }
    assert all(
        found.begun.key == lookup.key for lookup, found in told if found is not None and lookup.key
    )


@in_virtual_time
async def test_a_failed_call_is_retried() -> None:
    log = Log()
    told = []
    log.fail = 2
    Loader(log, told.extend).add([by_key(4)])
    await async_until(lambda: told)
    assert told == [(by_key(4), stored(4))]
    assert len(log.calls) == 3


@in_virtual_time
async def test_loads_that_do_not_fit_are_returned_to_the_caller() -> None:
    log = Log()
    told = []
    log.gate.clear()
    loader = Loader(log, told.extend, waiting_max=3)
    assert not loader.add([by_key(1)])
    await async_until(lambda: log.calls)
    assert loader.add([by_key(number) for number in range(2, 7)]) == [by_key(5), by_key(6)]
    assert loader.add([by_key(7)]) == [by_key(7)]
    log.gate.set()
    await async_until(lambda: len(told) == 4)
    assert not loader.add([by_key(5)])
