"""Shared by the tests of `open_loop.py` in tests/unit and tests/system."""

from __future__ import annotations

import time

from raytx.loadgen.workloads.baskets import Basket, Line
from raytx.loadgen.workloads.workload import OrderFeed, ShopWorkload
from raytx.orchestrator.client.handle import Handle, Outcome, OutcomeKind

COMMITTED = Outcome("t", "k", OutcomeKind.COMMITTED)


class Client:
    """Answers submit n with `answer(n)`, an outcome, error or None, and records the times."""

    def __init__(self, answer=lambda number: COMMITTED):
        self.answer, self.times, self.handles = answer, [], []

    def submit(self, saga, data, *, key):
        number = len(self.times)
        self.times.append(time.perf_counter())
        answer = self.answer(number)
        handle = Handle(key, number, lambda handle: handle)
        self.handles.append(handle)
        if answer is not None:
            handle.settle(*((answer, None) if isinstance(answer, Outcome) else (None, answer)))
        return handle


def feed(orders=10_000):
    made = []
    made.append(Basket("1", "17850", "France", [Line("22423", 4, 1_275)]))
    return OrderFeed(ShopWorkload(made, orders=orders, run="run"))
