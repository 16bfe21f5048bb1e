"""The orders of a chaos run: the same orders with the same keys after each start of the driver."""

from __future__ import annotations

import zlib
from collections import Counter, deque
from collections.abc import Iterator
from typing import Any

from raytx.loadgen.workloads.retail import LineRange, make_baskets
from raytx.loadgen.workloads.workload import Answer, Work, Workload
from raytx.orchestrator.core.ids import partition_of_key

BASKETS = 10_000
# Reserved orders: each is placed once, right after a kill
PROBES = 10_000
# One of so many SKUs is scarce
SCARCE_ONE_IN = 8
SCARCE_PART = 200


def make_workload(run: str, seed: int, orders: int, lines: LineRange | None) -> Workload:
    """Return the orders of a run, with the reserved ones (`PROBES`) at the end.

    Args:
        run: token in all ids and keys.
        seed: of the orders' contents.
        orders: maximum number of orders.
        lines: lines per order; None: as measured at a real shop.
    """
    return Workload(
        make_baskets(min(orders, BASKETS), seed, lines), orders=orders + PROBES, run=run
    )


def scarce_seed_inputs(workload: Workload) -> list[dict[str, Any]]:
    """Return the seed data with too little stock of some SKUs, so that orders for them abort."""
    inputs = workload.seed_inputs()
    for seed in inputs:
        for line in seed["stock"]:
            if zlib.crc32(line["sku"].encode()) % SCARCE_ONE_IN == 0:
                line["quantity"] = max(1, line["quantity"] // SCARCE_PART)
    return inputs


class EndlessFeed:
    """Orders in sequence until `draining` is set, or none is left.

    Args:
        workload: its last `PROBES` orders are not placed.
        first: number of the first order.
    """

    def __init__(self, workload: Workload, first: int) -> None:
        self.next = first
        self._settled: deque[tuple[int, str, str]] = deque()
        self.draining = False
        self._workload, self._end = workload, workload.orders - PROBES

    def take(self) -> Work | None:
        """See `Feed.take`."""
        if self.draining or self.next >= self._end:
            return None
        self.next += 1
        return self._workload.work(self.next - 1)

    def again(self, number: int) -> Work:
        """See `Feed.again`."""
        return self._workload.work(number)

    def settle(self, number: int, answer: Answer, code: str) -> None:
        """See `Feed.settle`."""
        self._settled.append((number, answer.name, code))

    def take_settled(self) -> list[tuple[int, str, str]]:
        """Return number, answer and code of the orders that were settled since the last call."""
        return [self._settled.popleft() for _ in range(len(self._settled))]


class OutcomeCounts:
    """Counts the outcome of each order once, although a restarted driver repeats orders.

    Args:
        orders: how many there are at most.
    """

    def __init__(self, orders: int) -> None:
        self.outcomes: Counter[str] = Counter()
        self.aborted_by_code: Counter[str] = Counter()
        self._has_outcome = bytearray(orders)

    def add(self, number: int, answer: str, code: str) -> None:
        """Count an entry of `EndlessFeed.take_settled`."""
        if self._has_outcome[number]:
            return
        self._has_outcome[number] = Answer[answer] in (Answer.COMMITTED, Answer.ABORTED)
        self.outcomes[answer] += 1
        if Answer[answer] is Answer.ABORTED:
            self.aborted_by_code[code] += 1


class Probes:
    """The reserved orders, placed one by one right after a kill.

    The first outcome after the kill then does not depend on when the next order is due.

    Args:
        workload: its last `PROBES` orders are taken.
        first: how many the driver's earlier processes have taken.
        shards: number of shards.
    """

    def __init__(self, workload: Workload, first: int, shards: int) -> None:
        self.taken = first
        self._workload, self._shards = workload, shards

    def take(self, actor: str) -> Work | None:
        """Return the next order that the actor takes part in; None when all are taken."""
        for number in self._numbers():
            work = self._workload.work(number)
            if (
                not actor.startswith("shard-")
                or f"shard-{partition_of_key(work.key) % self._shards}" == actor
            ):
                return work
        return None

    def _numbers(self) -> Iterator[int]:
        while self.taken < PROBES:
            self.taken += 1
            yield self._workload.orders - self.taken
