"""Compare the rate of orders with and without exports: `python -m benchmarks.export`.

The serializable shop runs on Ray. During every second load, another process exports its state again
and again. Every export must have the same orders in the inventory, the payments and the shipments.
"""

import argparse
import json
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks import orders
from raytx import connect
from raytx.loadgen.clients.closed_loop import Driver
from raytx.loadgen.workloads.retail import make_baskets, parse_lines
from raytx.loadgen.workloads.workload import ShopWorkload, new_run

APP = "raytx.actors.shop.serializable:app"
IN_FLIGHT = 256
PREFIXES = {"inventory": "order/", "payment": "payment/", "shipping": "shipment/"}


def export_until(done: threading.Event, folder: Path) -> int:
    """Export repeatedly, check each export, and return their number."""
    count = 0
    out = folder / "export"
    while not done.is_set():
        command = [sys.executable, "-m", "raytx.cli.main", "export", str(out)]
        subprocess.run([*command, "--data", str(folder / "data")], check=True, capture_output=True)  # noqa: S603 - raytx
        first, *others = (
            orders_in(out / f"{name}.jsonl", prefix) for name, prefix in PREFIXES.items()
        )
        assert all(other == first for other in others), "the services disagree"
        shutil.rmtree(out)
        count += 1
    return count


def orders_in(path: Path, prefix: str) -> set[str]:
    with path.open() as file:
        keys = (json.loads(line)["key"] for line in file if line.startswith(f'{{"key":"{prefix}'))
        return {key.removeprefix(prefix) for key in keys}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--orders", type=int, default=2_000, help="the orders of each load")
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--dir", default=".", help="where to create the data directory")
    options = parser.parse_args()
    count = options.orders
    total = 2 * options.pairs * options.orders
    ratios = []
    workload = ShopWorkload(make_baskets(total, 1, parse_lines(None)), orders=total, run=new_run())
    with (
        TemporaryDirectory(dir=options.dir) as folder,
        connect(Path(folder, "data"), app=APP) as client,
        ThreadPoolExecutor(1) as exporter,
    ):
        Driver(client, workload.opening(), concurrency=8, patience_s=orders.PATIENCE_S).run()
        for first in range(0, total, 2 * count):
            alone_s = orders.place(client, workload, first, count, IN_FLIGHT).wall_s
            exports = exporter.submit(export_until, done := threading.Event(), Path(folder))
            try:
                beside_s = orders.place(client, workload, first + count, count, IN_FLIGHT).wall_s
            finally:
                done.set()
            ratios.append(alone_s / beside_s)
            rates = f"{count / alone_s:.0f} orders/s alone, {count / beside_s:.0f}"
            print(f"{rates} beside {exports.result()} exports")  # noqa: T201
    print(f"median ratio: {median(ratios):.2f}")  # noqa: T201


if __name__ == "__main__":
    main()
