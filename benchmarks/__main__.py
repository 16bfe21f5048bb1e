"""The command line `python -m benchmarks NAME`."""

import json
import signal
import sys
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import msgspec
import typer
from rich.console import Console, Group, RenderableType
from rich.table import Table

from benchmarks.comparisons import BENCHMARKS, STDERR, BenchmarkOptions, Comparison, progress
from benchmarks.paired_runs import (
    FailedRunError,
    Ratio,
    Rounds,
    all_ok,
    alternate,
    execute,
    median_of,
    ratio,
)
from raytx.orchestrator.errors import RaytxError

HELP = (
    "Benchmarks of raytx. The sides run alternately (A B B A ...), each run in its own processes "
    "on its own data directory, with fsync, and is audited; the result has medians and ratios. "
    "Nothing else should use the machine meanwhile.\n\n"
    + "\n\n".join(
        f"{name}: {str(benchmark.__doc__).splitlines()[0]}"
        for name, benchmark in BENCHMARKS.items()
    )
)
# The benchmarks that also show values per actor or database, and the name prefixes of those values.
DETAILED = frozenset({"memory", "recovery", "history"})
_DETAILS = (
    *("bytes_on_disk_per_order.", "bytes_written_per_order.", "commits_per_order."),
    *("rss_mb.", "rss_mb_further.", "rss_growth.", "rss_bytes_per_open."),
)

cli = typer.Typer(no_args_is_help=True, pretty_exceptions_enable=False, add_completion=False)


# Typer runs the command by calling the class.
@cli.command("run", help=HELP)
@dataclass(frozen=True, kw_only=True)
class BenchmarkCommand(BenchmarkOptions):
    def __post_init__(self) -> None:
        if self.name not in BENCHMARKS:
            raise typer.BadParameter(f"{self.name!r} is not one of {', '.join(BENCHMARKS)}")
        try:
            with ExitStack() as undo:
                comparison = BENCHMARKS[self.name](self, undo)
                once = alternate(comparison.first, 1, execute, progress)
                rounds = alternate(comparison.sides, self.rounds, execute, progress)
                once |= alternate(comparison.last, 1, execute, progress)
        except (FailedRunError, RaytxError) as error:
            STDERR.print(f"error {error}", style="red", markup=False)
            raise typer.Exit(1) from None
        if self.as_json:
            typer.echo(json.dumps(to_json(self.name, comparison, rounds, once)))
        else:
            Console(file=sys.stdout).print(render(self.name, comparison, rounds, once))
        raise typer.Exit(0 if all_ok(rounds | once) else 1)


def render(name: str, comparison: Comparison, rounds: Rounds, once: Rounds) -> RenderableType:
    """Build a comparison's tables. `once` holds the runs made before and after the rounds."""
    every_run = [run for runs in rounds.values() for run in runs]
    title = f"{name}: medians of {max(map(len, rounds.values()))} runs"
    parts: list[RenderableType] = [title, _medians(rounds, comparison.shown)]
    if comparison.base:
        parts.append(_ratios(comparison, rounds))
    roles = (role for run in every_run for role in run.cpu_us_per_order)
    parts.append(_medians(rounds, roles, "CPU µs/order", prefix="cpu_us_per_order."))
    if name in DETAILED:
        figures = (figure for run in every_run for figure in sorted(run.figures))
        names = (figure for figure in figures if figure.startswith(_DETAILS))
        parts.append(_medians(rounds, names, "by actor or database"))
    if once:
        names = (figure for runs in once.values() for figure in runs[0].figures)
        parts.append(_medians(once, names, "before and after the rounds"))
    rounds = rounds | once
    notes = (
        f"note: {side}: {note}" for side in rounds for run in rounds[side] for note in run.notes
    )
    good = "[bold green]every run is valid[/bold green]"
    bad = "[bold red]a run is NOT VALID: ignore these results[/bold red]"
    return Group(*parts, *dict.fromkeys(notes), good if all_ok(rounds) else bad)


def to_json(name: str, comparison: Comparison, rounds: Rounds, once: Rounds) -> dict[str, Any]:
    return {
        "benchmark": name,
        "ok": all_ok(rounds | once),
        "once": {side: msgspec.to_builtins(runs[0]) for side, runs in once.items()},
        "base": comparison.base,
        "sides": {side: _side_json(side, comparison, rounds) for side in rounds},
    }


def _side_json(side: str, comparison: Comparison, rounds: Rounds) -> dict[str, Any]:
    runs = rounds[side]
    base = comparison.base
    shown = comparison.shown
    ratios = {figure: ratio(rounds, side, base, figure) for figure in shown if base}
    return {
        "plan": msgspec.to_builtins(comparison.sides[side]),
        "median": {figure: median_of(runs, figure) for figure in (*shown, *runs[0].figures)},
        "ratio": {figure: found and found._asdict() for figure, found in ratios.items()},
        "runs": [msgspec.to_builtins(run) | {"orders_per_s": run.orders_per_s} for run in runs],
    }


def _medians(rounds: Rounds, names: Iterable[str], header: str = "", prefix: str = "") -> Table:
    table = Table(header, *rounds)
    for name in dict.fromkeys(names):
        values = [median_of(runs, prefix + name) for runs in rounds.values()]
        # Keep the row even if only some of the runs have this role or detail.
        if header or any(value is not None for value in values):
            table.add_row(name, *map(_number, values))
    return table


def _ratios(comparison: Comparison, rounds: Rounds) -> Table:
    others = [side for side in rounds if side != comparison.base]
    title = f"divided by {comparison.base!r}: median (min to max) over the rounds"
    table = Table("", *others, title=title, title_justify="left")
    for figure in comparison.shown:
        found = [ratio(rounds, side, comparison.base, figure) for side in others]
        if any(quotient is not None for quotient in found):
            table.add_row(figure, *(_ratio(quotient) for quotient in found))
    return table


def _ratio(found: Ratio | None) -> str:
    return "" if found is None else f"{found.median:,.3g} ({found.least:,.3g} to {found.most:,.3g})"


def _number(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:,.3g}"  # noqa: PLR2004 - three digits are enough


if __name__ == "__main__":
    # Treat SIGTERM like Ctrl-C, so that temporary data is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    cli()
