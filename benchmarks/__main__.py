"""The command line `python -m benchmarks NAME`."""

import json
import signal
import sys
import time
from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from enum import StrEnum
from typing import Annotated, Any

import msgspec
import typer
from rich.console import Console, Group, RenderableType
from rich.table import Table

from benchmarks.comparisons import SLEEPERS, BenchmarkOptions, Comparison, Preparation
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
from benchmarks.run_plan import CONCURRENCY, CUSTOMERS, ORDERS, Plan, System
from raytx.orchestrator.errors import RaytxError


class Name(StrEnum):
    SYSTEMS = "systems"
    FLOOR = "floor"
    HISTORY = "history"
    SHARDS = "shards"
    LATENCY = "latency"
    MEMORY = "memory"
    RECOVERY = "recovery"
    SMALLBANK = "smallbank"
    STEPS = "steps"
    SLEEPERS = "sleepers"


ABOUT = {
    Name.SYSTEMS: "a Saga against a Flow, plain Ray actors without durability, and DBOS",
    Name.FLOOR: "raytx against one plain process that makes the same records durable",
    Name.HISTORY: "with --transactions stored already, against an empty data directory",
    Name.SHARDS: "1, 2 and 4 shards, or the numbers given by --count",
    Name.LATENCY: "one order at a time, 16 in flight, and an open loop at half the capacity",
    Name.MEMORY: "resident memory of every actor after N orders and after 10 N",
    Name.RECOVERY: "a shard is killed with all orders open: time until each has its outcome",
    Name.SMALLBANK: "two serializable services against one PostgreSQL at SERIALIZABLE",
    Name.STEPS: "a flow of 1,000 steps against one of 100",
    Name.SLEEPERS: "a load and a restart beside sleeping flows, which are then approved",
}
HELP = (
    "Benchmarks of raytx. The sides run alternately (A B B A ...), each run in its own processes "
    "on its own data directory, with fsync, and is audited; the result has medians and ratios. "
    "Nothing else should use the machine meanwhile.\n\n"
    + "\n\n".join(f"{name}: {text}" for name, text in ABOUT.items())
)
DETAILED = frozenset({Name.MEMORY, Name.RECOVERY, Name.HISTORY})
OTHER_ORDERS = {Name.RECOVERY: 10_000, Name.STEPS: 20}
ROUNDS = 3
STDERR = Console(stderr=True)

Assignments = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="NAME=VALUE", help="Setting of the deployments; repeatable."),
]
Scratch = Annotated[
    str,
    typer.Option(
        "--dir", metavar="DIR", help="Directory for temporary data: a real disk, no tmpfs."
    ),
]

# Options of single benchmarks
Only = Annotated[
    list[System] | None, typer.Option(help="systems, smallbank: compare raytx only with these.")
]
OtherOrders = Annotated[int, typer.Option(min=1, help="systems: orders for the slower ones.")]
Transactions = Annotated[
    list[int] | None, typer.Option(min=1, help="history: transactions stored before; repeatable.")
]
Retention = Annotated[
    int, typer.Option(min=1, help="history: age of the oldest transaction, and the retention.")
]
Counts = Annotated[
    list[int] | None, typer.Option(min=1, max=64, help="shards: how many; repeatable.")
]
Rate = Annotated[
    float,
    typer.Option(min=0, help="latency: half of the capacity, in orders/s; 0: measure it first."),
]
Customers = Annotated[int, typer.Option(min=2, help="smallbank: number of customers.")]
Zipf = Annotated[
    float, typer.Option(min=0, max=2, help="smallbank: skew of the customers; 0: uniform.")
]
InFlight = Annotated[
    list[int] | None,
    typer.Option(min=1, help="smallbank: numbers in flight to try for each system; repeatable."),
]
Sleepers = Annotated[int, typer.Option(min=1, help="sleepers: number of sleeping flows.")]
OnPostgres = Annotated[
    bool, typer.Option("--postgres", help="sleepers: store the data in PostgreSQL.")
]

cli = typer.Typer(no_args_is_help=True, pretty_exceptions_enable=False, add_completion=False)


@cli.command(help=HELP)
def run(  # noqa: PLR0917 - typer reads the options from the parameters
    name: Annotated[
        Name, typer.Argument(help="Name of the benchmark.", show_choices=False, metavar="NAME")
    ],
    orders: Annotated[
        int | None, typer.Option(min=1, help=f"Measured orders per run; default: {ORDERS:,}.")
    ] = None,
    concurrency: Annotated[
        int, typer.Option(min=1, help="Orders in flight; floor: orders per group commit.")
    ] = CONCURRENCY,
    warm_up: Annotated[
        int | None, typer.Option(min=0, help="Orders before the measured ones; default: a tenth.")
    ] = None,
    rounds: Annotated[int, typer.Option(min=1, help="Runs per side.")] = ROUNDS,
    lines: Annotated[
        str,
        typer.Option(metavar="MIN-MAX", help="Lines per order; '': as measured at a real shop."),
    ] = "1-3",
    seed: Annotated[int, typer.Option(help="Seed of the orders.")] = 1,
    setting: Assignments = None,
    scratch: Scratch = "",
    only: Only = None,
    other_orders: OtherOrders = 3_000,
    transactions: Transactions = None,
    retention_s: Retention = 604_800,
    count: Counts = None,
    rate: Rate = 0.0,
    customers: Customers = CUSTOMERS,
    zipf: Zipf = 0.0,
    in_flight: InFlight = None,
    sleepers: Sleepers = SLEEPERS,
    on_postgres: OnPostgres = False,  # noqa: FBT002
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,  # noqa: FBT002
) -> None:
    orders = orders or OTHER_ORDERS.get(name, ORDERS)
    plan = Plan(
        orders=orders,
        concurrency=concurrency,
        warm_up=orders // 10 if warm_up is None else warm_up,
        lines=lines,
        seed=seed,
        settings=setting or [],
        scratch=scratch,
        customers=customers,
        zipf=zipf,
    )
    asked = BenchmarkOptions(
        only=tuple(only or ()),
        other_orders=other_orders,
        transactions=tuple(transactions or (1_000_000,)),
        retention_s=retention_s,
        counts=tuple(count or (1, 2, 4)),
        rate_per_s=rate,
        in_flight=tuple(sorted(in_flight or ())),
        sleepers=sleepers,
        on_postgres=on_postgres,
    )
    ok = _compare(name, plan, asked, rounds, as_json=as_json)
    raise typer.Exit(0 if ok else 1)


def _compare(
    name: Name, plan: Plan, asked: BenchmarkOptions, rounds: int, *, as_json: bool
) -> bool:
    try:
        with ExitStack() as undo:
            comparison = Preparation(plan, asked, progress=_progress, undo=undo).comparison(
                name.value
            )
            once = alternate(comparison.first, 1, execute, _progress)
            found = alternate(comparison.sides, rounds, execute, _progress)
            once |= alternate(comparison.last, 1, execute, _progress)
    except (FailedRunError, RaytxError) as error:
        STDERR.print(f"error {error}", style="red", markup=False)
        return False
    if as_json:
        typer.echo(json.dumps(to_json(name.value, comparison, found, once)))
    else:
        Console(file=sys.stdout).print(
            render(name.value, comparison, found, once, detailed=name in DETAILED)
        )
    return all_ok(found | once)


def _progress(text: str) -> None:
    STDERR.print(f"{time.strftime('%H:%M:%S')} {text}", style="dim", highlight=False, markup=False)


def main() -> None:
    """Run the command line; SIGTERM interrupts like Ctrl-C, so that temporary data is removed."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    cli()


_DETAILS = (
    "bytes_on_disk_per_order.",
    "bytes_written_per_order.",
    "commits_per_order.",
    "rss_mb.",
    "rss_mb_further.",
    "rss_growth.",
    "rss_bytes_per_open.",
)


def render(
    name: str,
    comparison: Comparison,
    rounds: Rounds,
    once: Rounds | None = None,
    *,
    detailed: bool = False,
) -> RenderableType:
    """Make the tables of a comparison; `once` has its runs before and after the rounds."""
    once = once or {}
    every_run = [run for runs in rounds.values() for run in runs]
    title = f"{name}: medians of {max(map(len, rounds.values()))} runs"
    parts: list[RenderableType] = [_medians(rounds, comparison.shown, title=title)]
    if comparison.base:
        parts.append(_ratios(comparison, rounds))
    roles = (role for run in every_run for role in run.cpu_us_per_order)
    parts.append(_medians(rounds, roles, "CPU µs/order", prefix="cpu_us_per_order."))
    if detailed:
        names = (
            one for run in every_run for one in sorted(run.figures) if one.startswith(_DETAILS)
        )
        parts.append(_medians(rounds, names, "by actor or database"))
    if once:
        names = (one for runs in once.values() for one in runs[0].figures)
        parts.append(_medians(once, names, "before and after the rounds"))
    rounds = rounds | once
    parts += [f"note: {side}: {note}" for side, runs in rounds.items() for note in _notes(runs)]
    good, bad = (
        "[bold green]every run is valid[/bold green]",
        "[bold red]a run is NOT VALID: ignore these results[/bold red]",
    )
    return Group(*parts, good if all_ok(rounds) else bad)


def to_json(
    name: str, comparison: Comparison, rounds: Rounds, once: Rounds | None = None
) -> dict[str, Any]:
    return {
        "benchmark": name,
        "ok": all_ok(rounds | (once or {})),
        "once": {side: msgspec.to_builtins(runs[0]) for side, runs in (once or {}).items()},
        "base": comparison.base,
        "sides": {
            side: {
                "plan": msgspec.to_builtins(comparison.sides[side]),
                "median": {
                    figure: median_of(runs, figure)
                    for figure in (*comparison.shown, *runs[0].figures)
                },
                "ratio": {
                    figure: _ratio_json(ratio(rounds, side, comparison.base, figure))
                    for figure in comparison.shown
                }
                if comparison.base
                else {},
                "runs": [
                    msgspec.to_builtins(run) | {"orders_per_s": run.orders_per_s} for run in runs
                ],
            }
            for side, runs in rounds.items()
        },
    }


def _medians(
    rounds: Rounds,
    names: Iterable[str],
    header: str = "",
    *,
    title: str | None = None,
    prefix: str = "",
) -> Table:
    table = Table(header, *rounds, title=title, title_justify="left")
    for name in dict.fromkeys(names):
        values = [median_of(runs, prefix + name) for runs in rounds.values()]
        # A role or detail that only some runs have keeps its row
        if header or any(value is not None for value in values):
            table.add_row(name, *map(_number, values))
    return table


def _ratios(comparison: Comparison, rounds: Rounds) -> Table:
    others = [side for side in rounds if side != comparison.base]
    title = f"divided by {comparison.base!r}: median (least to most) of the rounds"
    table = Table("", *others, title=title, title_justify="left")
    for figure in comparison.shown:
        found = [ratio(rounds, side, comparison.base, figure) for side in others]
        if any(one is not None for one in found):
            table.add_row(figure, *(_ratio(one) for one in found))
    return table


def _notes(runs: Any) -> list[str]:
    return list(dict.fromkeys(note for run in runs for note in run.notes))


def _ratio_json(found: Ratio | None) -> Mapping[str, float] | None:
    return None if found is None else found._asdict()


def _ratio(found: Ratio | None) -> str:
    return "" if found is None else f"{found.median:,.3g} ({found.least:,.3g} to {found.most:,.3g})"


def _number(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:,.3g}"  # noqa: PLR2004 - three digits are enough


if __name__ == "__main__":
    main()
