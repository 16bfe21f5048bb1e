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
from pathlib import Path
from statistics import median
from typing import Annotated, NamedTuple

import typer

from raytx.orchestrator.storage.engines import place_at
from raytx.testing.postgres_server import PostgresServer

SAMPLE_EVERY_S = 0.25
ORDERS_WINDOW = "SELECT min(began_ms), max(ended_ms) FROM transactions WHERE saga = 'place_order'"


class Run(NamedTuple):
    """A load run that passed its audit and history check. CPU times are in µs per order."""

    orders_per_s: float
    client_us: float
    actors_us: float
    server_us: float
    captured_minor: int


def run_load(data: str, options: list[str], server_cpu_s: Callable[[], float]) -> Run:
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
        raise typer.Exit(load.returncode)
    with closing(place_at(data).read_log()) as log:
        ((first_ms, last_ms),) = log.rows(ORDERS_WINDOW)
    before_s = [cpu_s for at_ms, cpu_s in samples if at_ms <= first_ms][-1]
    after_s = next(cpu_s for at_ms, cpu_s in samples if at_ms >= last_ms)
    result = json.loads(output)
    cpu = result["cpu_us_per_order"]
    return Run(
        result["orders_per_s"],
        round(cpu["client"]),
        round(cpu["total"] - cpu["client"]),
        round((after_s - before_s) * 1e6 / result["orders"]),
        result["audit"]["captured_minor"],
    )


def on_sqlite(options: list[str]) -> Run:
    with tempfile.TemporaryDirectory(prefix="raytx-engines-") as data:
        return run_load(data, options, float)


def on_postgres(options: list[str]) -> Run:
    with PostgresServer() as server:
        try:
            return run_load(server.url, options, server.cpu_s)
        finally:
            shutil.rmtree(place_at(server.url).path)


def main(
    options: Annotated[
        list[str], typer.Argument(help="Options of `raytx load` for the shop, given after --.")
    ],
    pairs: Annotated[int, typer.Option(min=1, help="Runs on each engine.")] = 3,
) -> None:
    sides, ratios = [("SQLite", on_sqlite), ("PostgreSQL", on_postgres)], []
    for _ in range(pairs):
        runs = {}
        for name, run in sides:
            runs[name] = run(options)
            typer.echo(f"{name}: {runs[name]}")
        ratios.append(runs["PostgreSQL"].orders_per_s / runs["SQLite"].orders_per_s)
        sides.reverse()
    typer.echo(f"ratio {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    typer.run(main)
