"""The command `raytx load`, with its subcommands `compare` and `report`."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console
from typer import Option

from raytx.cli.options import DATA_DEFAULT, Data, Json, app_to_run, parse_data
from raytx.cli.output import EXIT_BAD, EXIT_WRONG_USE, report_errors, reserve_stdout
from raytx.definitions.settings import Transport
from raytx.errors import config_error, invalid_input
from raytx.loadgen.chaos.options import Serializable
from raytx.loadgen.timeline.schedule import parse_number, parse_seconds
from raytx.tables.cells import DecimalMark, TimeUnit
from raytx.tables.table import plain_name

if TYPE_CHECKING:
    from raytx.loadgen.load_options import LoadOptions
    from raytx.loadgen.load_plan import LoadPlan
    from raytx.loadgen.results.output_files import OutputFiles
    from raytx.loadgen.results.schema import LoadResult
    from raytx.loadgen.results.summary import Summary
    from raytx.loadgen.results.sweep import Sweep

load_cli = typer.Typer(
    invoke_without_command=True,
    help="Place orders under load, audit the stores, check the history.",
)

# The status with which a shell reports Ctrl-C.
EXIT_INTERRUPTED = 130
_FAULT = re.compile(r"([a-z][a-z0-9_]*\.[a-z][a-z_]*)=([0-9.,]+)")
_THOUSANDS = re.compile(r"0[0-9]{2}(?![0-9])")
TABLES = "Format of --trace and --arrivals"
# These options have the same names and values in `LoadOptions`.
_UNPARSED = (
    *("workload", "serializable", "orders", "processes", "find_capacity", "p99_ms", "transport"),
    *("in_process", "seed", "chaos", "lines", "watch", "arrivals", "trace", "returns", "skip_bad"),
    *("encoding", "decimal", "date_format", "time_unit", "sheet"),
    *("history", "save", "report", "orders_csv", "seconds_csv"),
)
InProcess = Annotated[
    bool, Option("--in-process", help="Run the deployment in this process, without Ray.")
]
KeptData = Annotated[
    Path | None,
    typer.Option(
        metavar="DIR",
        parser=parse_data,
        help="Data directory or postgresql:// URL, which is kept; default: a temporary one.",
    ),
]
_RESULT_HELP = "A file from --save or --json."


# Typer reads the options from the fields, and runs the command by calling the class.
@load_cli.callback()
@dataclass(frozen=True, kw_only=True)
class LoadCommand:
    """Place orders under load, audit the stores and check the history; exit 0 if all checks pass.

    Lists for --concurrency, --rate, --shards, --fault or --deadline make one run per combination.

    Example: raytx load --orders 5000 --concurrency 64
    """

    context: typer.Context
    workload: Annotated[
        str, Option(metavar="NAME", help="retail, uniform, hot, append, or your own MODULE:FLOW.")
    ] = "retail"
    serializable: Serializable = False
    orders: Annotated[
        int | None,
        Option(min=1, help="Number of orders; default: the whole trace, else 10,000 generated."),
    ] = None
    concurrency: Annotated[
        list[str] | None,
        Option(metavar="N,...", help="Orders in flight in a closed loop; default: 256."),
    ] = None
    rate: Annotated[
        list[str] | None,
        Option(
            metavar="R,...", help="Open loop: R orders a second; refused orders are not retried."
        ),
    ] = None
    duration: Annotated[
        float | None,
        Option(metavar="S", help="Place orders for S seconds; default with --rate or a sweep: 10."),
    ] = None
    warm_up: Annotated[
        float | None,
        Option(
            metavar="S",
            help="Unmeasured seconds before --duration; default with a search or a sweep: 1.",
        ),
    ] = None
    arrivals: Annotated[
        Path | None, Option(metavar="FILE", help="Open loop: arrival times from a table.")
    ] = None
    processes: Annotated[
        int, Option(min=1, max=26, help="Number of processes that place orders.")
    ] = 1
    find_capacity: Annotated[
        bool, Option("--find-capacity", help="Find the highest rate with p99 within --p99-ms.")
    ] = False
    p99_ms: Annotated[
        float | None,
        Option(metavar="MS", min=0.1, help="Latency limit of --find-capacity; default: 100."),
    ] = None
    shards: Annotated[
        list[str] | None, Option(metavar="N,...", help="Shards of an embedded deployment.")
    ] = None
    transport: Annotated[
        Transport | None, Option(help="How the deployment's processes call each other.")
    ] = None
    in_process: InProcess = False
    data: Data = DATA_DEFAULT
    seed: Annotated[int, Option(help="Seed of generated orders and simulated failures.")] = 1
    trace: Annotated[
        Path | None, Option(metavar="FILE", help="Replay a shop's orders: CSV or workbook.")
    ] = None
    lines: Annotated[
        str | None, Option(metavar="MIN-MAX", help="Lines per generated order, e.g. 1-3.")
    ] = None
    stock_share: Annotated[
        str | None,
        Option(
            metavar="SHARE",
            help="Initial stock (or money) as a share of what is ordered, e.g. 0.9.",
        ),
    ] = None
    returns: Annotated[bool, Option("--returns", help="Replay the trace's credit notes, too.")] = (
        False
    )
    skip_bad: Annotated[
        bool, Option("--skip-bad", help="Skip and count rows of --trace that cannot be parsed.")
    ] = False
    fault: Annotated[
        list[str] | None,
        Option(
            metavar="SERVICE.FAILURE=NUMBER,...",
            help="Simulated failure for the whole run; repeatable.",
        ),
    ] = None
    at: Annotated[
        list[str] | None,
        Option(
            metavar="TIME:FAULT",
            help="Timed fault, such as 30s:kill=log or 10s..20s:partition=payment. Others are "
            "freeze, partition-replies and SERVICE.FAILURE=NUMBER; repeatable.",
        ),
    ] = None
    deadline: Annotated[
        list[str] | None,
        Option(metavar="TIME,...", help="Deadline of each order, e.g. 2s; default: the flow's."),
    ] = None
    event: Annotated[
        list[str] | None,
        Option(metavar="NAME[=JSON]", help="Send this event to flows that await it; repeatable."),
    ] = None
    patience: Annotated[
        float, Option(min=0.1, help="Seconds after which a missing outcome counts as unknown.")
    ] = 120.0
    history: Annotated[
        Path | None, Option(metavar="FILE", help="Keep all requests and outcomes in a new file.")
    ] = None
    watch: Annotated[
        bool, Option("--watch", help="Read the services' databases during the load, too.")
    ] = False
    chaos: Annotated[
        str | None,
        Option(metavar="PLAN", help="Random faults: seed=7,seconds=30,faults=kill+stop, or usual."),
    ] = None
    app: Annotated[
        str | None,
        Option(
            metavar="MODULE:ATTRIBUTE", help="App to run; default: the last one, or the workload's."
        ),
    ] = None
    save: Annotated[
        Path | None, Option(metavar="FILE", help="Write the result as JSON, like --json.")
    ] = None
    report: Annotated[
        Path | None,
        Option(metavar="FILE", help="Write an HTML page with plots (needs the `report` extra)."),
    ] = None
    orders_csv: Annotated[
        Path | None, Option(metavar="FILE", help="Write a row for each order as CSV.")
    ] = None
    seconds_csv: Annotated[
        Path | None, Option(metavar="FILE", help="Write a row for each second as CSV.")
    ] = None
    as_json: Json = False
    dry_run: Annotated[
        bool, Option("--dry-run", help="Show the orders and skipped rows; place nothing.")
    ] = False
    encoding: Annotated[
        str | None,
        Option(
            metavar="NAME",
            help="Text encoding such as cp1252; default: UTF-8.",
            rich_help_panel=TABLES,
        ),
    ] = None
    decimal: Annotated[DecimalMark | None, Option(help="Decimal mark.", rich_help_panel=TABLES)] = (
        None
    )
    date_format: Annotated[
        str | None,
        Option(
            metavar="FORMAT",
            help="Format of dates, such as '%d/%m/%Y %H:%M'; default: ISO 8601.",
            rich_help_panel=TABLES,
        ),
    ] = None
    time_unit: Annotated[
        TimeUnit | None, Option(help="Unit of numeric times.", rich_help_panel=TABLES)
    ] = None
    sheet: Annotated[
        str | None, Option(metavar="NAME", help="Sheet of a workbook.", rich_help_panel=TABLES)
    ] = None
    column: Annotated[
        list[str] | None,
        Option(
            metavar="COLUMN=NAME",
            help="Name of a column in the file, e.g. CustomerID=Kunde; repeatable.",
            rich_help_panel=TABLES,
        ),
    ] = None

    def __post_init__(self) -> None:
        if self.context.invoked_subcommand is not None:
            return
        with report_errors(as_json=self.as_json), reserve_stdout():
            # Such imports keep --help fast, and need a package that raytx-slim leaves out.
            from raytx.loadgen.load_options import checked_files, make_plan  # noqa: PLC0415

            runs = self._runs()
            files = checked_files(self.data, runs[0])
            if self.dry_run and files.by_option:
                options = " and ".join(files.by_option)
                raise invalid_input(f"--dry-run has no result to save: drop {options}")
            plans = [make_plan(self.data, options) for options in runs]
        if self.dry_run:
            self._show_dry_run(plans)
        elif len(plans) > 1:
            self._sweep(plans, files)
        else:
            self._run(plans[0], files)

    def _show_dry_run(self, plans: list[LoadPlan]) -> None:
        with report_errors(as_json=self.as_json), reserve_stdout():
            from raytx.loadgen.fault_targets import check_targets  # noqa: PLC0415 - as above
            from raytx.loadgen.load_plan import DryRun, prepare  # noqa: PLC0415

            if len(plans) > 1:
                raise invalid_input("--dry-run shows a single run: give one value for each option")
            result = DryRun(prepare(plans[0]))
            check_targets(plans[0])
        show(result, as_json=self.as_json)

    def _run(self, plan: LoadPlan, files: OutputFiles) -> None:
        """The orders so far are saved even if an error ends the run."""
        unfinished: list[Summary] = []
        try:
            with report_errors(as_json=self.as_json), reserve_stdout():
                from raytx.loadgen.load import run_plan  # noqa: PLC0415 - as above

                summary = run_plan(plan, Console(emoji=False, stderr=True), unfinished.append)
        finally:
            for part in unfinished:
                for write in files.writers(part.to_json(), [part.result()]):
                    self._write(write)
        raise typer.Exit(self._present(summary, [summary.result()], files))

    def _sweep(self, plans: list[LoadPlan], files: OutputFiles) -> None:
        """The runs that have ended are shown and saved even if a later one fails."""
        runs: list[LoadResult] = []
        try:
            with report_errors(as_json=self.as_json), reserve_stdout():
                from raytx.loadgen.results.sweep import Sweep  # noqa: PLC0415 - as above
                from raytx.loadgen.sweep import run_sweep  # noqa: PLC0415

                for result in run_sweep(plans, Console(emoji=False, stderr=True)):
                    runs.append(result)  # noqa: PERF402 - the loop may end early
        finally:
            status = self._present(Sweep(runs), runs, files) if runs else EXIT_BAD
        raise typer.Exit(status)

    def _present(self, result: Summary | Sweep, runs: list[LoadResult], files: OutputFiles) -> int:
        """Show the result, write the files, and return the exit status."""
        try:
            show(result, as_json=self.as_json)
        finally:
            written = [self._write(write) for write in files.writers(result.to_json(), runs)]
        if runs[-1].interrupted:
            return EXIT_INTERRUPTED
        if not result.ok:
            return EXIT_BAD
        return 0 if all(written) else EXIT_WRONG_USE

    def _runs(self) -> list[LoadOptions]:
        """Return the options of each run."""
        from raytx.loadgen import load_options  # noqa: PLC0415 - as above

        lists: dict[str, Sequence[object]] = {
            "shards": parse_counts("--shards", self.shards, load_options.SHARDS_MAX),
            "deadline_ms": parse_deadlines(self.deadline),
            "faults": parse_faults(self.fault or []),
            "concurrency": parse_counts(
                "--concurrency", self.concurrency, load_options.CONCURRENCY_MAX
            ),
            "rate_per_s": parse_rates(self.rate),
        }
        if len(lists["concurrency"]) > 1 and (self.rate or self.arrivals):
            raise invalid_input(
                "--concurrency is for a closed loop: drop it, or --rate and --arrivals"
            )
        given = {name: values for name, values in lists.items() if values}
        runs = [dict(zip(given, one, strict=True)) for one in product(*given.values())]
        shared = self._shared_options()
        # A fixed number of orders would take far longer at the lowest load than at the highest.
        if len(runs) > 1 and not (self.orders or self.trace or self.arrivals):
            if self.duration is None:
                shared["duration_s"] = load_options.DURATION_S
            if self.warm_up is None:
                shared["warm_up_s"] = load_options.STEP_WARM_UP_S
        return [load_options.checked_options(shared | run) for run in runs]

    def _shared_options(self) -> dict[str, object]:
        return {
            **{name: getattr(self, name) for name in _UNPARSED},
            "app": app_to_run(self.data, self.app),
            "duration_s": self.duration,
            "warm_up_s": self.warm_up,
            "patience_s": self.patience,
            "stock_share": parse_share(self.stock_share),
            "columns": parse_columns(self.column or []),
            "events": self.event or [],
            "at": self.at or [],
        }

    def _write(self, write: Callable[[], None]) -> bool:
        """Write a file. Report a failure, and return False then."""
        try:
            with report_errors(as_json=self.as_json):
                write()
        except typer.Exit:
            return False
        return True


@load_cli.command("compare")
def compare_results(
    files: Annotated[list[Path], typer.Argument(metavar="FILE...", help=_RESULT_HELP)],
    as_json: Json = False,  # noqa: FBT002
) -> None:
    """Compare results side by side, each with its ratios to the first."""
    with report_errors(as_json=as_json):
        from raytx.loadgen.results.compare import RunComparison  # noqa: PLC0415 - as above
        from raytx.loadgen.results.schema import read_results  # noqa: PLC0415

        named = [(str(file), result) for file in files for result in read_results(file)]
        comparison = RunComparison([one for _, one in named], [name for name, _ in named])
    show(comparison, as_json=as_json)


@load_cli.command("report")
def report_results(
    files: Annotated[list[Path], typer.Argument(metavar="FILE...", help=_RESULT_HELP)],
    page: Annotated[Path, typer.Argument(metavar="PAGE", help="HTML file to write.")],
) -> None:
    """Write one HTML page with plots from saved results."""
    with report_errors(as_json=False):
        from raytx.loadgen.results.html_report import write_report  # noqa: PLC0415 - as above
        from raytx.loadgen.results.output_files import check_page  # noqa: PLC0415
        from raytx.loadgen.results.schema import read_results  # noqa: PLC0415

        check_page("PAGE", page)
        named = [(str(file), result) for file in files for result in read_results(file)]
        write_report([one for _, one in named], page, [name for name, _ in named])


def show(content: Any, *, as_json: bool) -> None:
    if as_json:
        typer.echo(json.dumps(content.to_json()))
    else:
        Console(emoji=False, file=sys.stdout).print(content.render())


def parse_counts(option: str, texts: list[str] | None, most: int) -> list[int]:
    text = _once(option, texts)
    counts = _parse_list(option, text, int, "1,16,64")
    if not all(1 <= count <= most for count in counts):
        raise invalid_input(f"{option} must be from 1 to {most}; got {text}")
    return counts


def parse_rates(texts: list[str] | None) -> list[float]:
    return _parse_list("--rate", _once("--rate", texts), float, "100,250.5")


def parse_deadlines(texts: list[str] | None) -> list[int]:
    """Return the deadlines in milliseconds."""

    def read(text: str) -> int:
        return round(parse_seconds("--deadline", text) * 1_000)

    return _parse_list("--deadline", _once("--deadline", texts), read, "500ms,2s")


def parse_faults(texts: list[str]) -> list[dict[str, float]]:
    """Return every combination of the values of options such as `payment.decline=0,0.05`."""
    values: dict[str, list[float]] = {}
    for text in texts:
        found = _FAULT.fullmatch(text)
        numbers = [parse_number(part) for part in found[2].split(",")] if found else []
        if found is None or None in numbers:
            raise config_error(
                f"--fault: {text!r} is not of the form payment.decline=0.05 "
                "(service.failure=number), or payment.decline=0,0.05 for a sweep"
            )
        name = found[1]
        if name in values:
            raise invalid_input(
                f"--fault: {name} is given twice: for a sweep, give one list, as in {name}=0,0.1"
            )
        _refuse_thousands("--fault", found[2])
        values[name] = list(dict.fromkeys(number for number in numbers if number is not None))
    return [dict(zip(values, one, strict=True)) for one in product(*values.values())]


def _once(option: str, texts: list[str] | None) -> str | None:
    """Typer would keep only the last value of a repeated option, which looks like a sweep."""
    if texts and len(texts) > 1:
        raise invalid_input(
            f"{option} is given twice: for a sweep, give one list, as in {option} {','.join(texts)}"
        )
    return texts[0] if texts else None


def _parse_list[Number: (int, float)](
    option: str, text: str | None, read: Callable[[str], Number], example: str
) -> list[Number]:
    if text is None:
        return []
    _refuse_thousands(option, text)
    try:
        return list(dict.fromkeys(map(read, text.split(","))))
    except ValueError:
        raise invalid_input(
            f"{option}: {text!r} is neither a number nor a list such as {example}"
        ) from None


def _refuse_thousands(option: str, text: str) -> None:
    if any(_THOUSANDS.match(part) for part in text.split(",")):
        raise invalid_input(f"{option}: commas separate values, so write 1,000 as 1000")


def parse_share(text: str | None) -> Decimal | None:
    try:
        return None if text is None else Decimal(text)
    except InvalidOperation:
        raise invalid_input(f"--stock-share: {text!r} is not a number such as 0.9") from None


def parse_columns(texts: list[str]) -> dict[str, str]:
    """Split options such as `CustomerID=Kunde`."""
    found: dict[str, str] = {}
    for text in texts:
        wanted, _, name = text.partition("=")
        if plain_name(wanted) in map(plain_name, found):
            raise invalid_input(f"--column: {wanted} is given twice: choose one name")
        found[wanted] = name
    return found
