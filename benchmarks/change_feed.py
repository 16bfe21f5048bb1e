"""Measure what consumers of commits cost the orders: `python -m benchmarks.change_feed`.

`follower` compares the shop's rate alone and beside a process that decodes every change.
`backlog` compares two deployments of an app that reports each order after its commit. The consumer
of one is healthy. That of the other is dead, and a backlog is built up there first. The sides
alternate, and each ratio is the median over the pairs.
"""

import argparse
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import count, islice
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from benchmarks import orders
from benchmarks.paired_runs import Figures, compare, parser_for, say
from benchmarks.reported_orders import Order
from benchmarks.stores import SHOP
from raytx import Client, connect
from raytx.admin.deployed import open_log
from raytx.loadgen.clients.closed_loop import Driver
from raytx.loadgen.workloads.retail import make_baskets, parse_lines
from raytx.loadgen.workloads.workload import ShopWorkload, Work, new_run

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


def follower(folder: Path, options: argparse.Namespace) -> None:
    size = options.orders
    total = (2 * options.pairs + 1) * size
    firsts = count(0, size)
    workload = ShopWorkload(make_baskets(total, 1, parse_lines(None)), orders=total, run=new_run())
    with connect(folder / "shop", app=SHOP) as client:

        def rate(*, is_followed: bool) -> Figures:
            with following(folder / "shop") if is_followed else nullcontext():
                placed = orders.place(client, workload, next(firsts), size, IN_FLIGHT)
                return {"orders/s": size / placed.wall_s}

        Driver(client, workload.opening(), concurrency=8, patience_s=orders.PATIENCE_S).run()
        rate(is_followed=False)
        followed = partial(rate, is_followed=True)
        alone = partial(rate, is_followed=False)
        compare({"followed": followed, "alone": alone}, options.pairs)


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
            (shard,) = (
                status for status in dead.deployment.statuses() if status["name"] == "shard-0"
            )
            with open_log(dead.deployment.place) as log:
                deferred = sum(log.backlog(0).deferred.values())
            in_memory = shard["detail"]["open"]
            rss_mb = psutil.Process(shard["pid"]).memory_info().rss >> 20
            say(f"{deferred:,} deferred: the shard has {rss_mb} MiB, and {in_memory:,} open")
        behind = partial(place, dead, options.orders, fails=True)
        keeping_up = partial(place, healthy, options.orders, fails=False)
        compare({"dead": behind, "healthy": keeping_up}, options.pairs)


def place(client: Client, size: int, *, fails: bool) -> Figures:
    """Place orders, and return their rate."""
    works = [
        Work(number, "order", f"order-{number}", Order(number=number, report_fails=fails))
        for number in islice(_NUMBERS, size)
    ]
    tally = orders.place_all(client, works, IN_FLIGHT)
    assert tally.orders.committed == size
    return {"orders/s": size / tally.wall_s}


def main() -> None:
    parts = {"follower": follower, "backlog": backlog}
    parser = parser_for(__doc__)
    parser.add_argument("--only", choices=list(parts))
    parser.add_argument("--orders", type=int, default=8_000, help="the orders of each load")
    parser.add_argument("--backlog", type=int, default=100_000)
    options = parser.parse_args()
    with TemporaryDirectory(dir=options.dir) as folder:
        for name in [options.only] if options.only else parts:
            say(f"{name}:")
            parts[name](Path(folder), options)


if __name__ == "__main__":
    main()
