"""The tests of `check.py` that take seconds of CPU time."""

from __future__ import annotations

import tracemalloc
from typing import override

import msgspec

from raytx.loadgen.checker.balances import SERVICES, Expected
from raytx.loadgen.checker.report import CheckReport
from raytx.loadgen.checker.stores import Stores, read_log
from raytx.orchestrator.transaction_log.reader import StoredRecord
from raytx.wire.ids import make_id, partition_of_key
from raytx.wire.records import Begun, Decided, Decision, Ended
from unit.actors.shop.shop_in_process import order
from unit.loadgen.checker.stores_in_memory import MemoryLog


class EarlierOrders(MemoryLog):
    """Committed orders whose records are decoded on demand, as a real reader does."""

    def __init__(self, orders):
        super().__init__([], dict.fromkeys(range(256), 1))
        self.encoded = []
        for key in (f"run-{number}-0" for number in range(orders)):
            transaction = make_id(1_000, partition_of_key(key), 1, len(self.encoded))
            placed = msgspec.msgpack.encode({**order(0), "order_id": key})
            begun = Begun(
                transaction,
                key,
                fingerprint=b"",
                flow="place_order",
                version=1,
                input=placed,
                began_ms=0,
                deadline_ms=0,
                duration_ms=0,
                business_key=key,
            )
            for record in (begun, Decided(transaction, Decision.COMMIT, 0), Ended(transaction, 0)):
                self.encoded.append(msgspec.msgpack.encode(record))

    @override
    def records(self):
        for sequence, encoded in enumerate(self.encoded, 1):
            yield StoredRecord(
                sequence,
                1_000 + sequence,
                msgspec.msgpack.decode(encoded, type=Begun | Decided | Ended),
            )


def test_earlier_orders_in_a_directory_take_little_memory():
    log = EarlierOrders(2_000)
    report = CheckReport()
    tracemalloc.start(10)
    books = Expected(SERVICES, {"run-7-0"})
    found = read_log(Stores(log, {}), report, books.decided)
    # Count only this file's allocations. This process may be a Ray driver with other threads.
    ours = tracemalloc.Filter(inclusive=True, filename_pattern=__file__, all_frames=True)
    snapshot = tracemalloc.take_snapshot()
    tracemalloc.stop()
    kept = sum(trace.size for trace in snapshot.filter_traces([ours]).traces)
    assert report.ok
    assert len(found.by_id) == len(found.by_key) == len(books.orders) == 2_000
    assert books.amounts == {"run-7-0": 300}
    assert 100 < kept / 2_000 < 650
