"""`raytx test`: check a saga and its services under simulated failures, without Ray."""

from __future__ import annotations

import json
import sys
import time
import warnings
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import Console

from raytx.orchestrator.cli.backup import interrupted_by_sigterm
from raytx.orchestrator.cli.options import Json
from raytx.orchestrator.cli.output import EXIT_BAD, report_errors
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.storage.postgres.url import DatabaseUrl, find_url, has_password, is_url

if TYPE_CHECKING:
    from raytx.orchestrator.testing.run_all import Plan, Results

PARTS = ("contract", "sweep", "simulator")
# How often the progress is printed where stderr is no terminal, in seconds.
PROGRESS_S = 60.0

Target = Annotated[
    str,
    typer.Argument(
        metavar="MODULE:SAGA", help="A saga or flow; or MODULE:APP for all that have an example."
    ),
]
Postgres = Annotated[
    str | None,
    typer.Option(
        metavar="URL", help="Run sweep and schedules in a scratch schema of this database."
    ),
]
Schema = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="SQL that creates and fills the tables of a SqlService; runs in a scratch database "
        "on the --postgres server.",
    ),
]
IgnoredKeys = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PREFIX",
        help="Contract: state keys, TABLE or TABLE.COLUMN that may differ; repeatable.",
    ),
]
IgnoredAttributes = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME", help="Contract: attribute of a service that may change; repeatable."
    ),
]


def prove(
    target: Target,
    *,
    seeds: Annotated[
        int, typer.Option(min=1, help="Number of random schedules for each saga.")
    ] = 2_000,
    minutes: Annotated[
        float, typer.Option(min=0.0, help="Run for so many minutes instead of so many schedules.")
    ] = 0.0,
    first_seed: Annotated[
        int, typer.Option(min=0, help="First seed; a seed always gives the same schedule.")
    ] = 0,
    pairs: Annotated[
        str, typer.Option(help="Pairs of crashes to try for each outcome: a number, or all.")
    ] = "200",
    only: Annotated[
        str, typer.Option(metavar="PART,...", help="Run only these: contract, sweep, simulator.")
    ] = ",".join(PARTS),
    disk: Annotated[
        bool, typer.Option("--disk", help="Run the schedules on SQLite, with disk faults.")
    ] = False,
    postgres: Postgres = None,
    schema: Schema = None,
    workers: Annotated[
        int, typer.Option(min=1, max=64, help="Processes that run schedules in parallel.")
    ] = 1,
    app: Annotated[
        str, typer.Option(metavar="MODULE:APP", help="App of the saga, if it is in another module.")
    ] = "",
    ignore_key: IgnoredKeys = None,
    ignore_attribute: IgnoredAttributes = None,
    as_json: Json = False,
) -> None:
    """Test a saga under crashes and lost, repeated and late messages; exit 0 if no check fails.

    Example: raytx test shop.orders:place_order --seeds 5000
    """
    from raytx.orchestrator.testing.run_all import Plan, render, to_json  # noqa: PLC0415

    with report_errors(as_json=as_json), interrupted_by_sigterm():
        plan = Plan(
            target,
            app,
            seeds,
            first_seed,
            minutes,
            _pairs(pairs),
            _parts(only),
            workers,
            disk,
            _database(postgres, on_disk=disk),
            ignore_key or (),
            ignore_attribute or (),
            schema,
        )
        results = _run(plan)
    if as_json:
        typer.echo(json.dumps(to_json(plan, results)))
    else:
        Console(emoji=False, file=sys.stdout, soft_wrap=True).print(render(plan, results))
    raise typer.Exit(0 if results.ok else EXIT_BAD)


def _run(plan: Plan) -> Results:
    from raytx.orchestrator.testing.run_all import run_all  # noqa: PLC0415

    err = Console(emoji=False, stderr=True)
    seeds = f"seeds {plan.first_seed} to {plan.first_seed + plan.seeds - 1}"
    budget = f"{plan.minutes:g} minutes" if plan.minutes else seeds
    heading = f"{plan.target}: {', '.join(plan.parts)}"
    if "simulator" in plan.parts:
        heading += f"; {budget}; each seed also chooses the kinds of failures"
    err.print(heading, soft_wrap=True)
    began_s, printed_s = time.monotonic(), dict[str, float]()
    with err.status("") as status:

        def progress(saga: str, line: str) -> None:
            now_s = time.monotonic()
            status.update(line)
            if not err.is_terminal and now_s - printed_s.get(saga, began_s) >= PROGRESS_S:
                printed_s[saga] = now_s
                err.print(line, soft_wrap=True)

        try:
            return run_all(plan, progress)
        except KeyboardInterrupt:
            # The simulated processes are abandoned in mid-step, and Python would warn on exit
            warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
            raise


def _database(text: str | None, *, on_disk: bool) -> DatabaseUrl | None:
    if text is None:
        return None
    if on_disk:
        problem = "--disk runs on SQLite: give only one of the two"
    elif not is_url(text):
        problem = "it is not a URL: write postgresql://USER@HOST:PORT/DATABASE"
    elif has_password(text):
        problem = "other users can read a password on a command line: use PGPASSWORD or ~/.pgpass"
    elif find_spec("psycopg") is None:
        problem = "it needs psycopg: install raytx with its extra `postgres`"
    else:
        return find_url(text)
    raise DefiniteError(ErrorCode.CONFIG, f"--postgres: {problem}")


def _pairs(text: str) -> int | None:
    if text == "all":
        return None
    if not text.isdecimal():
        raise DefiniteError(ErrorCode.CONFIG, f"--pairs: {text!r} is neither a number nor all")
    return int(text)


def _parts(text: str) -> tuple[str, ...]:
    parts = tuple(text.split(","))
    for part in parts:
        if part not in PARTS:
            raise DefiniteError(
                ErrorCode.CONFIG,
                f"--only: there is no part {part!r}; choose from {', '.join(PARTS)}",
            )
    return parts
