"""Runs `raytx load` with slower syncs, and counts the syncs of each order.

    python -m benchmarks.syncs --delay-ms 5 --against OTHER_VENV/bin/raytx -- \
        --flow --serializable --lines 1-3 --concurrency 1 --orders 500

With `--against`, two installations run in alternating pairs. Each run has a new directory, or a new
PostgreSQL server whose syncs are slowed and counted too.
"""

import json
import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Annotated, NamedTuple

import typer

from benchmarks.engines import ORDERS_WINDOW
from raytx.orchestrator.storage.engines import place_at
from raytx.testing.disk.sync_shim import Sync, temporary_shim
from raytx.testing.postgres_server import PostgresServer

THIS = Path(sys.executable).with_name("raytx")
Figures = dict[str, float]


class Setup(NamedTuple):
    options: Sequence[str]
    delay_ms: float
    on_postgres: bool
    scratch: str


def run_load(program: Path, setup: Setup) -> Figures:
    """Run one load; only syncs between the first order's start and the last one's end count."""
    with ExitStack() as stack:
        shim = stack.enter_context(temporary_shim())
        slowed = shim.environment(delay_ms=setup.delay_ms, records=True)
        if setup.on_postgres:
            data = stack.enter_context(PostgresServer(setup.scratch, environment=slowed)).url
            stack.callback(shutil.rmtree, place_at(data).path, ignore_errors=True)
        else:
            made = TemporaryDirectory(prefix="raytx-bench-", dir=setup.scratch or None)
            data = stack.enter_context(made)
        command = [str(program), "load", "--json", "--data", data, *setup.options]
        # Run elsewhere, so that the program cannot import another installation's files.
        done = subprocess.run(  # noqa: S603 - raytx itself
            command,
            env=os.environ | slowed,
            cwd=shim.directory,
            stdout=subprocess.PIPE,
            check=False,
        )
        if done.returncode:
            raise typer.Exit(done.returncode)
        with closing(place_at(data).read_log()) as log:
            ((first_ms, last_ms),) = log.rows(ORDERS_WINDOW)
        counts = count_by_store(one for one in shim.syncs() if first_ms <= one.at_ms <= last_ms)
    result = json.loads(done.stdout)
    figures = {f"{name} ms": result["latency_ms"][name] for name in ("p50", "p99")}
    figures |= {
        "orders/s": result["orders_per_s"],
        "syncs/order": counts.total() / result["orders"],
    }
    return figures | {
        f"  {name}": count / result["orders"] for name, count in sorted(counts.items())
    }


def count_by_store(syncs: Iterable[Sync]) -> Counter[str]:
    """Count the syncs of each SQLite database, of PostgreSQL's WAL, and of all other files."""
    counts: Counter[str] = Counter()
    for sync in syncs:
        name, is_database, _ = Path(sync.path).name.partition(".sqlite")
        counts[name if is_database else "pg_wal" if "/pg_wal/" in sync.path else "other"] += 1
    return counts


def main(
    options: Annotated[
        list[str], typer.Argument(help="Options of `raytx load` for the shop, given after --.")
    ],
    *,
    delay_ms: Annotated[float, typer.Option(min=0, max=1_000, help="Added to each sync.")] = 0,
    postgres: Annotated[bool, typer.Option("--postgres", help="Instead of SQLite.")] = False,
    against: Annotated[
        Path | None,
        typer.Option(exists=True, dir_okay=False, help="The `raytx` of another installation."),
    ] = None,
    pairs: Annotated[int, typer.Option(min=1, help="Runs of each installation.")] = 3,
    scratch: Annotated[str, typer.Option("--dir", help="For the data; use a real disk.")] = "",
) -> None:
    setup = Setup(options, delay_ms, postgres, scratch and str(Path(scratch).absolute()))
    programs = {"this": THIS} | ({"other": against.absolute()} if against else {})
    runs: dict[str, list[Figures]] = {side: [] for side in programs}
    for pair in range(pairs):
        for side in sorted(programs, reverse=not pair % 2):
            runs[side].append(run_load(programs[side], setup))
    typer.echo(
        f"{'medians':<16}{''.join(f'{side:>10}' for side in runs)}{'ratio' * bool(against):>10}"
    )
    for name in dict.fromkeys(name for side in runs.values() for run in side for name in run):
        sides = [[run.get(name, 0.0) for run in side] for side in runs.values()]
        cells = list(map(median, sides))
        if against and all(sides[1]):
            cells.append(median(this / other for this, other in zip(*sides, strict=True)))
        typer.echo(f"{name:<16}{''.join(f'{cell:>10,.2f}' for cell in cells)}")


if __name__ == "__main__":
    typer.run(main)
