"""Compare the in-process mode with a deployment on Ray: `python -m benchmarks.in_process`.

Each run is a new program on a new data directory. The two modes alternate, and every ratio is the
median over the pairs of neighbouring runs.
"""

import argparse
import json
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks import orders
from benchmarks.paired_runs import Figures, compare, parser_for, say
from benchmarks.stores import FLOW_SHOP, SHOP
from raytx.admin.audit.auditor import audit
from raytx.client.connecting import connect
from raytx.loadgen.clients.closed_loop import Driver
from raytx.loadgen.workloads.retail import make_baskets, parse_lines
from raytx.loadgen.workloads.workload import ShopWorkload, new_run

APPS = {"Saga": SHOP, "Flow": FLOW_SHOP}
# The number of measured orders for each number of orders in flight.
ORDERS = {1: 1_000, 16: 1_500, 1_024: 6_000}
# Enough orders to fill each write-ahead log once. A sync takes longer while its file still grows.
WARM_UP = 500


def measure(app: str, data: Path, scale: float, *, in_process: bool) -> Figures:
    """Start a deployment, place orders at each concurrency, and audit the result."""
    counts = {in_flight: max(round(count * scale), 1) for in_flight, count in ORDERS.items()}
    placed = round(WARM_UP * scale)
    total = placed + sum(counts.values())
    workload = ShopWorkload(make_baskets(total, 1, parse_lines("1-3")), orders=total, run=new_run())
    began_s = time.perf_counter()
    with connect(data, app=app, in_process=in_process) as client:
        first = {"stock": [{"sku": "first", "quantity": 1}], "accounts": []}
        assert client.submit("open_books", first).outcome().committed
        figures = {"first outcome, ms": (time.perf_counter() - began_s) * 1_000}
        Driver(client, workload.opening(), concurrency=8, patience_s=orders.PATIENCE_S).run()
        orders.place(client, workload, 0, placed, 1)
        for in_flight, count in counts.items():
            tally = orders.place(client, workload, placed, count, in_flight)
            assert tally.orders.committed == count
            placed += count
            figures[f"{in_flight:,} in flight, p50 ms"] = tally.latency_ms()["p50"]
            figures[f"{in_flight:,} in flight, orders/s"] = count / tally.wall_s
    assert audit(data, client.deployment.app).ok
    return figures


def run_program(mode: str, app: str, options: argparse.Namespace) -> Figures:
    command = [sys.executable, "-m", __spec__.name, "--run", mode, app]
    command += ["--dir", options.dir, "--scale", str(options.scale)]
    return dict(json.loads(subprocess.check_output(command)))  # noqa: S603 - itself


def main() -> None:
    parser = parser_for(__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the order counts")
    parser.add_argument("--run", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.run:
        mode, app = options.run
        with TemporaryDirectory(prefix="raytx-bench-", dir=options.dir) as data:
            figures = measure(app, Path(data), options.scale, in_process=mode == "in-process")
        sys.stdout.write(json.dumps(figures))
        return
    for kind, app in APPS.items():
        say(f"{kind}:")
        sides = {mode: partial(run_program, mode, app, options) for mode in ("in-process", "ray")}
        compare(sides, options.pairs)


if __name__ == "__main__":
    main()
