"""Runs the same `raytx load` on SQLite and on PostgreSQL, in alternating pairs.

`python -m benchmarks.engines --pairs 3 -- --orders 20000 --concurrency 1024`. Each run has a new
directory, or a new server with default settings on this machine.
"""

import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from benchmarks.paired_runs import Figures, compare, parser_for
from raytx.orchestrator.storage.engines import place_at
from raytx.testing.postgres_server import PostgresServer

SAMPLE_EVERY_S = 0.25
ORDERS_WINDOW = "SELECT min(began_ms), max(ended_ms) FROM transactions WHERE saga = 'place_order'"


def run_load(data: str, options: list[str], server_cpu_s: Callable[[], float]) -> Figures:
    """Run a load.

    The server's CPU time is counted from the start of the first order to the end of the last order.
    """
    samples = [(0.0, server_cpu_s())]
    command = [str(Path(sys.executable).with_name("raytx")), "load", "--json", "--data", data]
    with subprocess.Popen([*command, *options], stdout=subprocess.PIPE) as load:  # noqa: S603 - raytx itself
        while load.returncode is None:
            with suppress(subprocess.TimeoutExpired):
                output, _ = load.communicate(timeout=SAMPLE_EVERY_S)
            samples.append((time.time() * 1_000, server_cpu_s()))
    if load.returncode:
        raise SystemExit(load.returncode)
    with closing(place_at(data).read_log()) as log:
        ((first_ms, last_ms),) = log.rows(ORDERS_WINDOW)
    before_s = [cpu_s for at_ms, cpu_s in samples if at_ms <= first_ms][-1]
    after_s = next(cpu_s for at_ms, cpu_s in samples if at_ms >= last_ms)
    result = json.loads(output)
    cpu = result["cpu_us_per_order"]
    return {
        "orders/s": result["orders_per_s"],
        "client, µs/order": cpu["client"],
        "actors, µs/order": cpu["total"] - cpu["client"],
        "server, µs/order": (after_s - before_s) * 1e6 / result["orders"],
        "captured": result["audit"]["captured_minor"],
    }


def on_sqlite(options: list[str], folder: str) -> Figures:
    with tempfile.TemporaryDirectory(prefix="raytx-engines-", dir=folder or None) as data:
        return run_load(data, options, float)


def on_postgres(options: list[str], folder: str) -> Figures:
    with PostgresServer(folder) as server:
        try:
            return run_load(server.url, options, server.cpu_s)
        finally:
            shutil.rmtree(place_at(server.url).path)


def main() -> None:
    parser = parser_for(__doc__)
    parser.set_defaults(dir="")
    parser.add_argument("load", nargs="+", help="options of `raytx load`, given after --")
    options = parser.parse_args()
    sides = {"PostgreSQL": on_postgres, "SQLite": on_sqlite}
    loads = {name: partial(run, options.load, options.dir) for name, run in sides.items()}
    compare(loads, options.pairs)


if __name__ == "__main__":
    main()
