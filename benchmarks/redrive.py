"""Measure what a redrive costs per order, on Ray: `python -m benchmarks.redrive`.

One deployment redrives all the orders, and another a tenth as many. The time runs from the call of
`Operator.redrive` until the last new attempt has ended.
"""

import argparse
import time
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import psutil

from benchmarks.paired_runs import say
from benchmarks.sleepers import request_all
from benchmarks.systems.raytx import STATUS_S
from benchmarks.wrong_minimum import QueuedOrder
from raytx import Client, Operator, Settings, TransactionQuery, connect
from raytx.orchestrator.transaction_log.reader import LogReader

STARTS_AT_ONCE = 500
POLL_S = 0.05


class RedriveCost(NamedTuple):
    """The costs per order, in ms."""

    command_ms: float
    total_ms: float
    # That of the actors and of the operator's process.
    cpu_ms: float


def run(parent: str, orders: int) -> RedriveCost:
    app = "benchmarks.wrong_minimum:app"
    settings = Settings(shards=1)
    with (
        TemporaryDirectory(dir=parent) as folder,
        connect(Path(folder, "data"), app=app, settings=settings) as client,
    ):
        operator = Operator(client)
        operator.pin("place", 1, who="benchmark", reason="the bad release")
        request_all(
            lambda number: client.start("place", QueuedOrder(number=number), key=str(number)),
            range(orders),
            STARTS_AT_ONCE,
        )
        _wait_until_ended(client)
        operator.unpin("place", who="benchmark")
        cost = _redrive(client, orders)
        with closing(LogReader(client.deployment.place.read_log())) as log:
            counts = log.counts()
    if (counts["aborted"], counts["committed"]) != (orders, orders):
        raise SystemExit(f"each order should have aborted once and committed once: {counts}")
    say(
        f"{orders:,} orders, per order: {cost.command_ms:.3f} ms for the command, "
        f"{cost.total_ms:.3f} ms until all have ended, {cost.cpu_ms:.3f} ms of CPU"
    )
    return cost


def _redrive(client: Client, orders: int) -> RedriveCost:
    actors = [psutil.Process(status["pid"]) for status in client.deployment.statuses(STATUS_S)]

    def cpu_s() -> float:
        return float(sum(sum(process.cpu_times()[:2]) for process in (*actors, psutil.Process())))

    began_s = time.monotonic()
    before_s = cpu_s()
    Operator(client).redrive(TransactionQuery(saga="place", code="BELOW_MINIMUM"), who="benchmark")
    command_s = time.monotonic() - began_s
    _wait_until_ended(client)
    totals_s = command_s, time.monotonic() - began_s, cpu_s() - before_s
    return RedriveCost(*(1_000 * seconds / orders for seconds in totals_s))


def _wait_until_ended(client: Client) -> None:
    while True:
        with closing(LogReader(client.deployment.place.read_log())) as log:
            if not (log.open_count() or any(log.sleeper_counts().values())):
                return
        time.sleep(POLL_S)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--orders", type=int, default=50_000, help="the larger redrive")
    parser.add_argument("--dir", default=".", help="where to create the data; use a real disk")
    options = parser.parse_args()
    small = run(options.dir, options.orders // 10)
    large = run(options.dir, options.orders)
    for name, less, more in zip(("command", "time", "CPU"), small, large, strict=True):
        say(f"{name} per order, against a tenth of the orders: {more / less:.2f}")


if __name__ == "__main__":
    main()
