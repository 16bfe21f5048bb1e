"""Runs `raytx load` with slower syncs, and counts the syncs of each order.

    python -m benchmarks.syncs --delay-ms 5 --against OTHER_VENV/bin/raytx -- \
        --flow --serializable --lines 1-3 --concurrency 1 --orders 500

With `--against`, two installations run in alternating pairs. Each run has a new directory, or a new
PostgreSQL server whose syncs are slowed and counted too.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.paired_runs import Figures, compare, parser_for
from raytx.orchestrator.storage.engines import place_at
from raytx.testing.disk.sync_shim import Sync, temporary_shim
from raytx.testing.postgres_server import PostgresServer

THIS = Path(sys.executable).with_name("raytx")
ORDERS_WINDOW = "SELECT min(began_ms), max(ended_ms) FROM transactions WHERE saga = 'place_order'"


def run_load(program: Path, setup: argparse.Namespace) -> Figures:
    """Run one load; only syncs between the first order's start and the last one's end count."""
    scratch = setup.dir and str(Path(setup.dir).absolute())
    with ExitStack() as stack:
        shim = stack.enter_context(temporary_shim())
        slowed = shim.environment(delay_ms=setup.delay_ms, records=True)
        if setup.postgres:
            data = stack.enter_context(PostgresServer(scratch, environment=slowed)).url
            stack.callback(shutil.rmtree, place_at(data).path, ignore_errors=True)
        else:
            made = TemporaryDirectory(prefix="raytx-bench-", dir=scratch or None)
            data = stack.enter_context(made)
        command = [str(program), "load", "--json", "--data", data, *setup.load]
        # Run elsewhere, so that the program cannot import another installation's files.
        done = subprocess.run(  # noqa: S603 - raytx itself
            command,
            env=os.environ | slowed,
            cwd=shim.directory,
            stdout=subprocess.PIPE,
            check=False,
        )
        if done.returncode:
            raise SystemExit(done.returncode)
        with closing(place_at(data).read_log()) as log:
            ((first_ms, last_ms),) = log.rows(ORDERS_WINDOW)
        counts = count_by_store(sync for sync in shim.syncs() if first_ms <= sync.at_ms <= last_ms)
    result = json.loads(done.stdout)
    figures = {f"{name} ms": result["latency_ms"][name] for name in ("p50", "p99")}
    figures |= {
        "orders/s": result["orders_per_s"],
        "syncs/order": counts.total() / result["orders"],
    }
    return figures | {
        f"{name} syncs/order": count / result["orders"] for name, count in sorted(counts.items())
    }


def count_by_store(syncs: Iterable[Sync]) -> Counter[str]:
    """Count the syncs of each SQLite database, of PostgreSQL's WAL, and of all other files."""
    counts: Counter[str] = Counter()
    for sync in syncs:
        name, is_database, _ = Path(sync.path).name.partition(".sqlite")
        if is_database:
            counts[name] += 1
        elif "/pg_wal/" in sync.path:
            counts["pg_wal"] += 1
        else:
            counts["other"] += 1
    return counts


def main() -> None:
    parser = parser_for(__doc__)
    parser.set_defaults(dir="")
    parser.add_argument("load", nargs="+", help="options of `raytx load`, given after --")
    parser.add_argument("--delay-ms", type=float, default=0, help="added to each sync")
    parser.add_argument("--postgres", action="store_true", help="instead of SQLite")
    parser.add_argument("--against", type=Path, help="the `raytx` of another installation")
    setup = parser.parse_args()
    programs = {"this": THIS} | ({"other": setup.against.absolute()} if setup.against else {})
    compare({name: partial(run_load, path, setup) for name, path in programs.items()}, setup.pairs)


if __name__ == "__main__":
    main()
