"""Write a data directory with committed orders directly into the stores, for benchmarks."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.baseline.stores import BaselineStores
from benchmarks.baseline.writer import OrderWriter
from benchmarks.measure import orders
from benchmarks.measure.process_stats import size_of
from benchmarks.measure.run_plan import Plan

GROUP = 2_000
# Age of the newest transaction: the ids of a deployment must be newer
MARGIN_MS = 1_000


def write_history(
    data: Path,
    transactions: int,
    *,
    plan: Plan,
    span_ms: int,
    progress: Callable[[str], None] = lambda _: None,
) -> float:
    """Write orders that began, evenly distributed, within the last `span_ms`.

    Args:
        data: new data directory.
        transactions: number of orders.
        plan: lines and seed of the orders.
        span_ms: also the log's retention meanwhile. A deployment with the same retention purges
            from the first second as fast as it would after running at that rate for ever.
        progress: called with a line now and then.

    Returns:
        Bytes on disk per order.
    """
    workload = orders.workload_of(Plan(orders=transactions, lines=plan.lines, seed=plan.seed))
    clock = _Past(time.time_ns() // 1_000_000 - span_ms, span_ms - MARGIN_MS, transactions)
    # The log is idle for a period first, since a new log has no watermark until then
    clock.written = -2 * transactions
    with BaselineStores(data, clock.now_ms, span_ms) as stores:
        clock.written = 0
        for number, seed in enumerate(workload.seed_inputs()):
            stores.load_seed_data(f"{workload.run}-books-{number}", seed)
        writer = OrderWriter(stores)
        for first in range(0, transactions, GROUP):
            count = min(GROUP, transactions - first)
            clock.written = first
            writer.write([workload.work(number).input for number in range(first, first + count)])
            if first and first % (100 * GROUP) == 0:
                progress(f"{first:,} of {transactions:,} transactions written")
        writer.finish()
    return size_of(data) / transactions


class _Past:
    """The clock while the history is written, which is in the past."""

    def __init__(self, begin_ms: int, span_ms: int, transactions: int) -> None:
        self._begin_ms, self._span_ms, self._transactions = begin_ms, span_ms, transactions
        self.written = 0

    def now_ms(self) -> int:
        """Return the time of the present order, Unix ms."""
        return self._begin_ms + self._span_ms * self.written // self._transactions
