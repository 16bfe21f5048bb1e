"""The record that a load test keeps of each order, and the latencies of such records."""

from collections.abc import Iterable
from math import ceil

import msgspec

from raytx.loadgen.clients.measurements import PERCENTILES
from raytx.loadgen.workloads.workload import Answer


class EndedOrder(msgspec.Struct, frozen=True, gc=False):
    """Times count from the start of the run. `service` is the service that caused an abort."""

    key: str
    flow: str
    began_s: float
    ended_s: float
    answer: Answer
    code: str = ""
    service: str = ""

    @property
    def latency_ms(self) -> float:
        return round((self.ended_s - self.began_s) * 1_000, 3)


def percentiles_ms(orders: Iterable[EndedOrder], *answers: Answer) -> dict[str, float]:
    """Return the percentiles and the maximum of the latencies of these outcomes, if any."""
    latencies_ms = sorted(order.latency_ms for order in orders if order.answer in answers)
    if not latencies_ms:
        return {}
    return {
        name: latencies_ms[ceil(len(latencies_ms) * percent / 100) - 1]
        for name, percent in {**PERCENTILES, "max": 100.0}.items()
    }
