"""Measure how a backlog of started orders drains, on Ray: `python -m benchmarks.backlog`.

Each order calls a provider that allows 100 calls a second. One deployment gets the whole backlog,
and another a tenth of it. Meanwhile, a customer checks out through the same flow every two seconds.
"""

import argparse
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

import psutil

from benchmarks.inspection import MB
from benchmarks.limited_cards import CALLS_PER_ORDER, CALLS_PER_S, Order
from benchmarks.orders import PATIENCE_S
from benchmarks.paired_runs import say
from benchmarks.sleepers import request_all
from benchmarks.systems.raytx import STATUS_S
from raytx import Client, Settings, connect
from raytx.orchestrator.transaction_log.reader import LogReader

IDLE_CHECKOUTS = 9
CHECKOUT_EVERY_S = 2.0
STARTS_AT_ONCE = 500


class Drain(NamedTuple):
    # The backlog's commits, as a share of those that the limit would allow without any checkouts.
    share: float
    cpu_ms_per_order: float
    shard_mb: float
    checkouts_s: list[float]


def run(parent: str, orders: int, seconds: float) -> tuple[float, Drain]:
    """Return the median time of a checkout on a new deployment, and how a backlog drains there."""
    app = "benchmarks.limited_cards:app"
    settings = Settings(shards=1)
    with (
        TemporaryDirectory(dir=parent) as folder,
        connect(Path(folder, "data"), app=app, settings=settings) as client,
    ):
        idle_s = median(_check_out(client) for _ in range(IDLE_CHECKOUTS))
        request_all(
            lambda number: client.start("order", Order(number=number), key=str(number)),
            range(orders),
            STARTS_AT_ONCE,
        )
        drain = _watch(client, seconds)
        if _committed(client) - IDLE_CHECKOUTS - len(drain.checkouts_s) >= orders:
            raise SystemExit(f"the backlog of {orders:,} ran out: raise --orders")
    say(
        f"{orders:,} orders: {drain.share:.3f} of the limit; {drain.cpu_ms_per_order:.1f} ms of "
        f"the actors' CPU per order; shard {drain.shard_mb:.0f} MB; median checkout "
        f"{median(drain.checkouts_s):.3f} s, idle {idle_s:.3f} s"
    )
    return idle_s, drain


def _watch(client: Client, seconds: float) -> Drain:
    statuses = client.deployment.statuses(STATUS_S)
    actors = [psutil.Process(status["pid"]) for status in statuses]
    shard = actors[[status["role"] for status in statuses].index("orchestrator")]
    began_s = time.monotonic()
    before = _committed(client)
    cpu_s = _cpu_s(actors)
    checkouts_s = []
    peak = 0
    while time.monotonic() < began_s + seconds:
        checkouts_s.append(_check_out(client))
        peak = max(peak, shard.memory_info().rss)
        time.sleep(CHECKOUT_EVERY_S)
    allowed = (time.monotonic() - began_s) * CALLS_PER_S / CALLS_PER_ORDER
    orders = _committed(client) - before
    cpu_ms = 1_000 * (_cpu_s(actors) - cpu_s) / orders
    return Drain((orders - len(checkouts_s)) / allowed, cpu_ms, peak / MB, checkouts_s)


def _check_out(client: Client) -> float:
    began_s = time.monotonic()
    outcome = client.submit("order", Order(number=-1)).outcome(PATIENCE_S)
    if not outcome.committed:
        raise SystemExit(f"a checkout has aborted with {outcome.code}")
    return time.monotonic() - began_s


def _committed(client: Client) -> int:
    with closing(LogReader(client.deployment.place.read_log())) as log:
        return log.counts()["committed"]


def _cpu_s(processes: Sequence[psutil.Process]) -> float:
    return float(sum(sum(process.cpu_times()[:2]) for process in processes))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--orders", type=int, default=50_000, help="the larger backlog")
    parser.add_argument("--seconds", type=float, default=60, help="how long to watch it")
    parser.add_argument("--dir", default=".", help="where to create the data; use a real disk")
    options = parser.parse_args()
    # The smaller backlog is watched for half the time, so that it does not run out.
    _, small = run(options.dir, options.orders // 10, options.seconds / 2)
    idle_s, large = run(options.dir, options.orders, options.seconds)
    say(f"drain rate, as a share of the limit: {large.share:.3f}")
    say(f"shard's memory, against a tenth of the backlog: {large.shard_mb / small.shard_mb:.2f}")
    say(f"slowest checkout, beyond the idle median: {max(large.checkouts_s) - idle_s:.3f} s")


if __name__ == "__main__":
    main()
