"""Compare the serializable shop with the compensating one: `python -m benchmarks.contention`.

The benchmark runs `raytx load` on both shops in alternating order, with 256 orders in flight and
a new data directory in the current one. All further arguments go to `raytx load`, for example
`--trace FILE`, `--workload hot`, `--flow` or `--shards 2`.
"""

import json
import subprocess
import sys
from statistics import median
from tempfile import TemporaryDirectory
from typing import Annotated, Any

import typer

IN_FLIGHT = 256


def load(*arguments: str) -> dict[str, Any]:
    command = [sys.executable, "-m", "raytx.cli.main", "load", "--json", *arguments]
    with TemporaryDirectory(dir=".") as data:
        command += ["--data", data]
        done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - the user's own arguments
    if done.returncode:
        raise SystemExit(f"`raytx load {' '.join(arguments)}` failed:\n{done.stderr[-2_000:]}")
    result: dict[str, Any] = json.loads(done.stdout)
    return result


def main(
    context: typer.Context, rounds: Annotated[int, typer.Option(min=1, help="Runs per side.")] = 3
) -> None:
    rates, tails = [], []
    for number in range(rounds):
        runs = {}
        for is_serializable in (number % 2 == 1, number % 2 == 0):
            side = ["--serializable"] if is_serializable else []
            run = runs[is_serializable] = load(f"--concurrency={IN_FLIGHT}", *context.args, *side)
            typer.echo(
                f"{'serializable' if side else 'compensating'}: "
                f"{run['orders_per_s']:,.0f} orders/s, p99 {run['latency_ms']['p99']:,.0f} ms, "
                f"{run['committed']:,} committed, aborted {run['aborted_by_code']}, "
                f"{run['audit']['totals']['captured_minor']:,} captured"
            )
        rates.append(runs[True]["orders_per_s"] / runs[False]["orders_per_s"])
        tails.append(runs[True]["latency_ms"]["p99"] / runs[False]["latency_ms"]["p99"])
    for name, ratios in (("orders/s", rates), ("p99", tails)):
        typer.echo(f"{name}: {median(ratios):.2f} times ({min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    app = typer.Typer(add_completion=False)
    app.command(context_settings={"allow_extra_args": True, "ignore_unknown_options": True})(main)
    app()
