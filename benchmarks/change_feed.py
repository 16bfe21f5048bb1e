"""Measure what consumers of commits cost the orders: `python -m benchmarks.change_feed`.

`follower` compares the shop's rate alone and beside a process that decodes every change.
`backlog` compares two deployments of an app that reports each order after its commit. The consumer
of one is healthy. That of the other is dead, and a backlog is built up there first. The sides
alternate, and each ratio is the median over the pairs.
"""

import argparse
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import count, islice
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import psutil

from benchmarks import orders
from benchmarks.reported_orders import Order
from benchmarks.stores import SHOP
from raytx import Client, connect
from raytx.loadgen.clients.closed_loop import Driver
from raytx.loadgen.workloads.retail import make_baskets, parse_lines
from raytx.loadgen.workloads.workload import ShopWorkload, Work, new_run
from raytx.orchestrator.admin.deployed import open_log

IN_FLIGHT = 256
REPORTED = "benchmarks.reported_orders:app"
FOLLOWER = """
import sys
from raytx import connect

with connect(sys.argv[1], start=False) as client:
    *_, last = client.changes(follow=False)
    print("caught up", flush=True)
    for change in client.changes(last.position):
        change.input, change.results, change.value
"""
_NUMBERS = count()


def compare(pairs: int, alone: Callable[[], float], beside: Callable[[], float]) -> None:
    ratios = []
    for pair in range(pairs):
        rates = {side: side() for side in ((alone, beside), (beside, alone))[pair % 2]}
        ratios.append(rates[beside] / rates[alone])
        say(f"{rates[alone]:,.0f} orders/s without, {rates[beside]:,.0f} with")
    say(f"median ratio: {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


def follower(folder: Path, options: argparse.Namespace) -> None:
    size = options.orders
    total, firsts = (2 * options.pairs + 1) * size, count(0, size)
    workload = ShopWorkload(make_baskets(total, 1, parse_lines(None)), orders=total, run=new_run())
    with connect(folder / "shop", app=SHOP) as client:

        def rate(*, is_followed: bool) -> float:
            with following(folder / "shop") if is_followed else nullcontext():
                placed = orders.place(client, workload, next(firsts), size, IN_FLIGHT)
                return float(size / placed.wall_s)

        Driver(client, workload.opening(), concurrency=8, patience_s=orders.PATIENCE_S).run()
        rate(is_followed=False)
        compare(options.pairs, partial(rate, is_followed=False), partial(rate, is_followed=True))


@contextmanager
def following(data: Path) -> Iterator[None]:
    command = [sys.executable, "-c", FOLLOWER, str(data)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:  # noqa: S603 - a constant
        try:
            assert process.stdout is not None
            assert process.stdout.readline(), "the follower did not start"
            yield
            assert process.poll() is None, "the follower has failed"
        finally:
            process.kill()


def backlog(folder: Path, options: argparse.Namespace) -> None:
    with ExitStack() as stack:
        healthy, dead = (
            stack.enter_context(connect(folder / name, app=REPORTED)) for name in ("up", "down")
        )
        place(healthy, options.orders, fails=False)
        for size in (options.backlog // 5, options.backlog - options.backlog // 5):
            place(dead, size, fails=True)
            (shard,) = (one for one in dead.deployment.statuses() if one["name"] == "shard-0")
            with open_log(dead.deployment.place) as log:
                deferred = sum(log.backlog(0).deferred.values())
            in_memory = shard["detail"]["open"]
            rss_mb = psutil.Process(shard["pid"]).memory_info().rss >> 20
            say(f"{deferred:,} deferred: the shard has {rss_mb} MiB, and {in_memory:,} open")
        compare(
            options.pairs,
            partial(place, healthy, options.orders, fails=False),
            partial(place, dead, options.orders, fails=True),
        )


def place(client: Client, size: int, *, fails: bool) -> float:
    """Place orders, and return their rate."""
    works = [
        Work(number, "order", f"order-{number}", Order(number=number, report_fails=fails))
        for number in islice(_NUMBERS, size)
    ]
    tally = orders.place_all(client, works, IN_FLIGHT)
    assert tally.orders.committed == size
    return size / tally.wall_s


def say(text: str) -> None:
    print(text, flush=True)  # noqa: T201


def main() -> None:
    parts = {"follower": follower, "backlog": backlog}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=list(parts))
    parser.add_argument("--orders", type=int, default=8_000, help="the orders of each load")
    parser.add_argument("--backlog", type=int, default=100_000)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--dir", default=".", help="where to create the data directories")
    options = parser.parse_args()
    with TemporaryDirectory(dir=options.dir) as folder:
        for name in [options.only] if options.only else parts:
            say(f"{name}:")
            parts[name](Path(folder), options)


if __name__ == "__main__":
    main()
