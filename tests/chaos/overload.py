"""Measure a deployment under overload: how much is still committed during it, and after it.

    python tests/chaos/overload.py [--seconds 30] [--factor 3] [--after 10] [--shards 1]

Measures the capacity in a closed loop. Then it offers `--factor` times that load for `--seconds` in
an open loop, followed at once by half the capacity for `--after` seconds. Prints one JSON object.

The exit code is 0 if goodput stayed at 80 % of the peak or more, at least 95 % of arriving orders
were committed again within 5 s, every refusal was E_OVERLOADED, no role's memory grew beyond the
limit, and the audit passed.
"""

from __future__ import annotations

import argparse
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from chaos.shop_experiment import PATIENCE_S, conclude, make_parser, run_on_shop
from raytx.client.client import Client
from raytx.loadgen.clients.arrivals import Arrivals
from raytx.loadgen.clients.closed_loop import Driver
from raytx.loadgen.clients.cpu_usage import Meter
from raytx.loadgen.clients.measurements import Second, Tally
from raytx.loadgen.clients.open_loop import OpenLoop
from raytx.loadgen.workloads.workload import Answer, OrderFeed, Work
from raytx.wire.statuses import read_statuses

GOODPUT_SHARE_MIN = 0.80
RECOVERED_SHARE = 0.95
RECOVERED_S_MAX = 5
GROWTH_MB_MAX = 300.0
WARM_S = 3.0
SAMPLE_S = 0.5


class TimedFeed:
    """A feed that ends after some time, for a closed loop of a given duration."""

    def __init__(self, feed: OrderFeed, seconds: float) -> None:
        self._feed = feed
        self._until_s = time.monotonic() + seconds
        self.work = feed.work
        self.settle = feed.settle

    def take(self) -> Work | None:
        """See `Feed.take`."""
        return self._feed.take() if time.monotonic() < self._until_s else None


@dataclass
class Memory:
    """Resident memory in MB by role: at the start, at its peak, and at the end."""

    before: dict[str, float] = field(default_factory=dict)
    peak: dict[str, float] = field(default_factory=dict)
    after: dict[str, float] = field(default_factory=dict)

    def sample(self, processes: dict[str, psutil.Process]) -> None:
        """Read the memory of all processes."""
        self.after = {
            role: process.memory_info().rss / 2**20 for role, process in processes.items()
        }
        self.before = self.before or self.after
        self.peak = {role: max(rss, self.peak.get(role, 0.0)) for role, rss in self.after.items()}

    def grown(self) -> dict[str, float]:
        """Return each role's peak memory growth."""
        return {role: rss - self.before[role] for role, rss in self.peak.items()}


@contextmanager
def measured(client: Client) -> Iterator[Memory]:
    """Measure the memory of every actor and of this process while the block runs."""
    statuses = client.deployment.statuses(5.0)
    processes = {status["name"]: psutil.Process(status["pid"]) for status in statuses}
    processes["client"] = psutil.Process(os.getpid())
    memory = Memory()
    done = threading.Event()

    def watch() -> None:
        while not done.wait(SAMPLE_S):
            memory.sample(processes)

    memory.sample(processes)
    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield memory
    finally:
        done.set()
        thread.join()
        memory.sample(processes)


def capacity(
    client: Client, feed: OrderFeed, seconds: float, concurrency: int
) -> tuple[float, dict[str, float]]:
    """Measure committed orders/s in a warmed-up closed loop, and CPU time per order by role."""
    Driver(client, TimedFeed(feed, WARM_S), concurrency=concurrency, patience_s=PATIENCE_S).run()
    meter = Meter(lambda: read_statuses(client.deployment.statuses(5.0)))
    tally = Driver(
        client, TimedFeed(feed, seconds), concurrency=concurrency, patience_s=PATIENCE_S
    ).run()
    return tally.orders.outcomes[Answer.COMMITTED] / tally.wall_s, cpu_us(meter, tally)


def cpu_us(meter: Meter, tally: Tally) -> dict[str, float]:
    """CPU time per committed order, by role; other load on the machine does not affect it."""
    used = meter.stop().cpu_s
    committed = max(tally.orders.outcomes[Answer.COMMITTED], 1)
    costs = {role: round(seconds * 1e6 / committed, 1) for role, seconds in sorted(used.items())}
    return {**costs, "total": round(sum(used.values()) * 1e6 / committed, 1)}


def recovered_after_s(seconds: list[Second]) -> int | None:
    """Seconds until the share of committed orders recovers for good; None if it never does."""
    good = [
        second.became[Answer.COMMITTED] >= RECOVERED_SHARE * second.offered for second in seconds
    ]
    if not good or not good[-1]:
        return None
    return len(good) - next((n for n, ok in enumerate(reversed(good)) if not ok), len(good))


def percentiles(values: list[float]) -> dict[str, float]:
    """p50, p99 and the maximum, ms."""
    ordered = sorted(values) or [0.0]
    return {
        name: round(ordered[min(int(len(ordered) * at), len(ordered) - 1)], 1)
        for name, at in (("p50", 0.5), ("p99", 0.99), ("max", 1.0))
    }


def judge(report: dict[str, Any]) -> list[str]:
    """The thresholds that the report misses."""
    wrong = []
    if report["goodput_share"] < GOODPUT_SHARE_MIN:
        wrong.append(
            f"goodput {report['goodput_share']:.2f} of the peak, at least {GOODPUT_SHARE_MIN} is "
            "required"
        )
    if report["recovered_after_s"] is None or report["recovered_after_s"] > RECOVERED_S_MAX:
        wrong.append(
            f"recovered after {report['recovered_after_s']} s, at most {RECOVERED_S_MAX} is "
            "required"
        )
    wrong += [f"refusal {code}" for code in report["refused_by_code"] if code != "E_OVERLOADED"]
    wrong += [
        f"{role} grew by {mb} MB, at most {GROWTH_MB_MAX} is allowed"
        for role, mb in report["memory_mb"]["grown"].items()
        if mb > GROWTH_MB_MAX
    ]
    if not report["refused_by_code"]:
        wrong.append("nothing was refused: this was no overload")
    if not report["audit_ok"]:
        wrong.append("the audit failed")
    return wrong


def latency_figures(
    latencies: list[tuple[int, int]], options: argparse.Namespace
) -> dict[str, Any]:
    """Return percentiles during the overload and after it, from each order's start and end."""
    change_ns = min((began for began, _ in latencies), default=0) + options.seconds * 1_000_000_000
    return {
        "latency_ms_during": percentiles(
            [(end - began) / 1e6 for began, end in latencies if began < change_ns]
        ),
        "latency_ms_after": percentiles(
            [(end - began) / 1e6 for began, end in latencies if began >= change_ns]
        ),
        "latency_ms_p50_after_by_second": [
            percentiles(
                [
                    (end - began) / 1e6
                    for began, end in latencies
                    if n <= (began - change_ns) / 1e9 < n + 1
                ]
            )["p50"]
            for n in range(options.after)
        ],
    }


def experiment(client: Client, feed: OrderFeed, options: argparse.Namespace) -> dict[str, Any]:
    """Measure the capacity, then offer too much, then half of the capacity."""
    peak, peak_cost_us = capacity(client, feed, options.capacity_seconds, options.concurrency)
    sys.stderr.write(f"capacity {peak:,.0f} orders/s\n")
    latencies: list[tuple[int, int]] = []
    loop = OpenLoop(
        client,
        feed,
        [
            Arrivals(peak * options.factor, options.seconds),
            Arrivals(peak / 2, options.after, seed=2),
        ],
        patience_s=PATIENCE_S,
        watch=lambda _, began_ns, ended_ns: latencies.append((began_ns, ended_ns)),
        progress=print_progress,
    )
    with measured(client) as memory:
        meter = Meter(lambda: read_statuses(client.deployment.statuses(5.0)))
        tally = loop.run()
        cost_us = cpu_us(meter, tally)
    during = loop.seconds[: options.seconds]
    after = loop.seconds[options.seconds : options.seconds + options.after]
    goodput = [second.outcomes[Answer.COMMITTED] for second in during]
    return {
        "capacity_per_s": round(peak, 1),
        "offered_per_s": round(sum(s.offered for s in during) / options.seconds, 1),
        "goodput_per_s": round(sum(goodput) / options.seconds, 1),
        "goodput_share": sum(goodput) / options.seconds / peak,
        "recovered_after_s": recovered_after_s(after),
        "cpu_us_per_committed_at_capacity": peak_cost_us,
        "cpu_us_per_committed_under_overload": cost_us,
        "refusal_ms": percentiles([us / 1_000 for us in loop.refused_us]),
        **latency_figures(latencies, options),
        "committed_by_second": goodput,
        "committed_by_second_after": [s.outcomes[Answer.COMMITTED] for s in after],
        "offered_by_second_after": [s.offered for s in after],
        "became_committed_by_second_after": [s.became[Answer.COMMITTED] for s in after],
        "answers": {one.name: number for one, number in tally.orders.outcomes.items()},
        "refused_by_code": dict(tally.orders.rejected_by_code),
        "aborted_by_code": dict(tally.orders.aborted_by_code),
        "memory_mb": {
            name: {role: round(mb, 1) for role, mb in values.items()}
            for name, values in (
                ("before", memory.before),
                ("peak", memory.peak),
                ("after", memory.after),
                ("grown", memory.grown()),
            )
        },
    }


def print_progress(tally: Tally, in_flight: int) -> None:
    """Write a line of progress to stderr."""
    counts = tally.orders.outcomes
    sys.stderr.write(
        f"{counts[Answer.COMMITTED]:,} committed, {counts[Answer.REJECTED]:,} refused, "
        f"{in_flight:,} in flight\n"
    )


def main(arguments: list[str] | None = None) -> int:
    parser = make_parser(__doc__, shards=1)
    parser.add_argument("--seconds", type=int, default=30)
    parser.add_argument("--after", type=int, default=10)
    parser.add_argument("--factor", type=float, default=3.0)
    parser.add_argument("--capacity-seconds", type=float, default=8.0)
    parser.add_argument("--concurrency", type=int, default=256)
    parser.add_argument("--orders-max", type=int, default=300_000)
    options = parser.parse_args(arguments)
    return conclude(run_on_shop(options, options.orders_max, experiment), judge)


if __name__ == "__main__":
    sys.exit(main())
