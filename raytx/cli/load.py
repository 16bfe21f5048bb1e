"""The command `raytx load`, with its subcommands `compare` and `report`."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation
from functools import partial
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
from raytx.loadgen.clients.arrival_file import COUNT, TIME
from raytx.loadgen.clients.arrivals import Arrivals, Schedule, read_arrivals
from raytx.loadgen.workloads.online_retail_csv import COLUMNS
from raytx.loadgen.workloads.retail import parse_lines
from raytx.tables.cells import DecimalMark, TimeUnit
from raytx.tables.table import TableFormat, plain_name

if TYPE_CHECKING:
    from raytx.loadgen.load_plan import LoadPlan
    from raytx.loadgen.results.schema import LoadResult
    from raytx.loadgen.results.summary import Summary
    from raytx.loadgen.results.sweep import Sweep

load_cli = typer.Typer(
    invoke_without_command=True,
    help="Place orders under load, audit the stores, check the history.",
)

DURATION_S = 10.0
BOUND_MS = 100.0
STEP_WARM_UP_S = 1.0
_FAULT = re.compile(r"([a-z][a-z0-9_]*)\.([a-z][a-z_]*)=([0-9.]+)")
_THOUSANDS = re.compile(r"0[0-9]{2}")
CONCURRENCY_MAX = 100_000
SHARDS_MAX = 64
TABLES = "Format of --trace and --arrivals"
# These options are passed to `LoadPlan` unchanged.
_UNPARSED = (
    *("data", "workload", "serializable", "orders", "processes"),
    *("transport", "seed", "trace", "returns", "skip_bad", "history", "watch", "chaos"),
    "in_process",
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
Result = Annotated[Path, typer.Argument(metavar="FILE", help=_RESULT_HELP)]


# Typer reads the options from the fields, and runs the command by calling the class.
@load_cli.callback()
@dataclass(frozen=True, kw_only=True)
class LoadCommand:
    """Place orders under load, audit the stores and check the history; exit 0 if all checks pass.

    A list for --concurrency, --rate or --shards makes a sweep, with one run for each combination.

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
        str, Option(metavar="N,...", help="Orders in flight in a closed loop.")
    ] = "256"
    rate: Annotated[
        str | None,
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
        str | None, Option(metavar="N,...", help="Shards of an embedded deployment.")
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
        Option(metavar="SERVICE.FAILURE=NUMBER", help="Simulated failure; repeatable."),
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
        Option(metavar="PLAN", help="Inject faults: seed=7,seconds=30,faults=kill+stop, or usual."),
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
            self._check_outputs()
            plans = self._plans()
        if self.dry_run:
            self._show_dry_run(plans)
        elif len(plans) > 1:
            self._sweep(plans)
        else:
            self._run(plans[0])

    def _show_dry_run(self, plans: list[LoadPlan]) -> None:
        with report_errors(as_json=self.as_json), reserve_stdout():
            # These imports keep --help fast, and need a package that raytx-slim leaves out.
            from raytx.loadgen.load_plan import DryRun, prepare  # noqa: PLC0415

            if len(plans) > 1:
                raise invalid_input("--dry-run shows a single run: give one value for each option")
            result = DryRun(prepare(plans[0]))
        show(result, as_json=self.as_json)

    def _run(self, plan: LoadPlan) -> None:
        with report_errors(as_json=self.as_json), reserve_stdout():
            from raytx.loadgen.load import run_load  # noqa: PLC0415 - as above

            summary = run_load(plan, Console(emoji=False, stderr=True))
        raise typer.Exit(self._present(summary, [summary.result()]))

    def _sweep(self, plans: list[LoadPlan]) -> None:
        """The runs that have ended are shown and saved even if a later one is interrupted."""
        runs: list[LoadResult] = []
        try:
            with report_errors(as_json=self.as_json), reserve_stdout():
                from raytx.loadgen.results.sweep import Sweep  # noqa: PLC0415 - as above
                from raytx.loadgen.sweep import run_sweep  # noqa: PLC0415

                for result in run_sweep(plans, Console(emoji=False, stderr=True)):
                    runs.append(result)  # noqa: PERF402 - the loop may end early
        finally:
            status = self._present(Sweep(runs), runs) if runs else EXIT_BAD
        raise typer.Exit(status)

    def _present(self, result: Summary | Sweep, runs: list[LoadResult]) -> int:
        """Show the result, write the files, and return the exit status."""
        try:
            show(result, as_json=self.as_json)
        finally:
            saved = self._write(self.save, partial(_save, result))
            reported = self._write(self.report, partial(_report, runs))
        if not result.ok:
            return EXIT_BAD
        return 0 if saved and reported else EXIT_WRONG_USE

    def _check_outputs(self) -> None:
        from raytx.loadgen.results.html_report import check_library  # noqa: PLC0415 - as above

        if self.report is not None:
            check_library()
        if self.dry_run and (self.save or self.report):
            raise invalid_input("--dry-run has no result to save: drop --save and --report")
        _check_writable(self.data, self.save, self.report)

    def _plans(self) -> list[LoadPlan]:
        shards = parse_counts("--shards", self.shards, SHARDS_MAX)
        concurrencies = parse_counts("--concurrency", self.concurrency, CONCURRENCY_MAX)
        rates = parse_rates(self.rate)
        if len(concurrencies) > 1 and (self.rate or self.arrivals):
            raise invalid_input(
                "--concurrency is for a closed loop: drop it, or --rate and --arrivals"
            )
        combinations = list(product(_or_none(shards), concurrencies, _or_none(rates)))
        return [self._plan(*one, is_sweep=len(combinations) > 1) for one in combinations]

    def _plan(
        self, shards: int | None, concurrency: int, rate: float | None, *, is_sweep: bool
    ) -> LoadPlan:
        from raytx.loadgen.load_plan import LoadPlan, app_for  # noqa: PLC0415 - as above

        table = self._table_format()
        bound_ms, warm_up_s = parse_search(self.p99_ms, self.warm_up, find=self.find_capacity)
        duration_s = self.duration
        # A fixed number of orders would take far longer at the lowest load than at the highest.
        if is_sweep and not (self.orders or self.trace or self.arrivals):
            duration_s = DURATION_S if self.duration is None else self.duration
            warm_up_s = STEP_WARM_UP_S if self.warm_up is None else self.warm_up
        schedule = parse_arrivals(
            rate, duration_s, self.seed, warm_up_s=warm_up_s, trace=self.arrivals, table=table
        )
        chosen = app_to_run(self.data, self.app)
        return LoadPlan(
            **{name: getattr(self, name) for name in _UNPARSED},
            app=app_for(self.workload, self.data, chosen, serializable=self.serializable),
            shards=shards,
            concurrency=concurrency,
            arrivals=schedule,
            warm_up_s=warm_up_s,
            duration_s=None if schedule else duration_s,
            capacity_p99_ms=bound_ms,
            lines=parse_lines(self.lines),
            stock_share=parse_share(self.stock_share),
            table=table,
            faults=parse_faults(self.fault or []),
            events=tuple(self.event or ()),
            patience_s=self.patience,
        )

    def _table_format(self) -> TableFormat:
        table = TableFormat(
            encoding=self.encoding,
            decimal=self.decimal,
            date_format=self.date_format,
            time_unit=self.time_unit,
            sheet=self.sheet,
            columns=parse_columns(self.column or []),
        )
        if table != TableFormat() and self.trace is None and self.arrivals is None:
            options = "--encoding, --decimal, --date-format, --time-unit, --sheet and --column"
            raise invalid_input(f"{options} describe a table: also give --trace or --arrivals")
        return table

    def _write(self, path: Path | None, write: Callable[[Path], None]) -> bool:
        """Write a file if it was requested. Report a failure, and return False then."""
        try:
            with report_errors(as_json=self.as_json):
                if path is not None:
                    write(path)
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
def report_result(
    result: Result,
    page: Annotated[Path, typer.Argument(metavar="PAGE", help="HTML file to write.")],
) -> None:
    """Write the HTML page with plots from a saved result."""
    with report_errors(as_json=False):
        from raytx.loadgen.results.schema import read_results  # noqa: PLC0415 - as above

        _report(read_results(result), page)


def _check_writable(data: Path, save: Path | None, report: Path | None) -> None:
    """Reject unwritable output files before the load starts.

    A file may be inside the data directory, even if that directory does not exist yet.
    """
    for option, path in (("--save", save), ("--report", report)):
        if path is None or (path.parent == data and not data.exists()):
            continue
        if (
            path.is_dir()
            or not path.parent.is_dir()
            or not os.access(path if path.exists() else path.parent, os.W_OK)
        ):
            raise invalid_input(
                f"{option}: {path} cannot be written: name a file in a writable directory"
            )


def _save(summary: Summary | Sweep, path: Path) -> None:
    try:
        path.write_text(json.dumps(summary.to_json()) + "\n", encoding="utf-8")
    except OSError as error:
        raise invalid_input(f"--save: {path} cannot be written: {error.strerror}") from None


def _report(runs: list[LoadResult], path: Path) -> None:
    from raytx.loadgen.results.html_report import write_report  # noqa: PLC0415 - as above

    write_report(runs, path)


def show(content: Any, *, as_json: bool) -> None:
    if as_json:
        typer.echo(json.dumps(content.to_json()))
    else:
        Console(emoji=False, file=sys.stdout).print(content.render())


def _or_none[Number: (int, float)](values: list[Number]) -> list[Number | None]:
    return list(values) if values else [None]


def parse_counts(option: str, text: str | None, most: int) -> list[int]:
    counts = _parse_list(option, text, int, "1,16,64")
    if not all(1 <= count <= most for count in counts):
        raise invalid_input(f"{option} must be from 1 to {most}; got {text}")
    return counts


def parse_rates(text: str | None) -> list[float]:
    return _parse_list("--rate", text, float, "100,250.5")


def _parse_list[Number: (int, float)](
    option: str, text: str | None, read: Callable[[str], Number], example: str
) -> list[Number]:
    parts = [] if text is None else text.split(",")
    if any(_THOUSANDS.fullmatch(part) for part in parts):
        raise invalid_input(f"{option}: commas separate values, so write 1,000 as 1000")
    try:
        return list(dict.fromkeys(map(read, parts)))
    except ValueError:
        raise invalid_input(
            f"{option}: {text!r} is neither a number nor a list such as {example}"
        ) from None


def parse_faults(texts: list[str]) -> dict[str, dict[str, Any]]:
    """Group fault options such as `payment.decline=0.05` by service.

    The names are validated later, by the settings.
    """
    faults: dict[str, dict[str, Any]] = {}
    for text in texts:
        found = _FAULT.fullmatch(text)
        try:
            service, failure, number = found.groups() if found else ("", "", "")
            value = int(number) if number.isdigit() else float(number)
        except ValueError:
            raise config_error(
                f"--fault: {text!r} is not of the form payment.decline=0.05 "
                "(service.failure=number)"
            ) from None
        faults.setdefault(service, {})[failure] = value
    return faults


def parse_share(text: str | None) -> Decimal | None:
    try:
        return None if text is None else Decimal(text)
    except InvalidOperation:
        raise invalid_input(f"--stock-share: {text!r} is not a number such as 0.9") from None


def parse_search(
    p99_ms: float | None, warm_up_s: float | None, *, find: bool
) -> tuple[float | None, float]:
    """Return a capacity search's p99 bound (None without a search) and the warm-up seconds."""
    if find:
        return (
            BOUND_MS if p99_ms is None else p99_ms,
            STEP_WARM_UP_S if warm_up_s is None else warm_up_s,
        )
    if p99_ms is not None:
        raise invalid_input(
            "--p99-ms applies only to --find-capacity: add --find-capacity, or drop --p99-ms"
        )
    return None, warm_up_s or 0.0


def parse_columns(texts: list[str]) -> dict[str, str]:
    """Map standard column names to the file's own, from options such as `CustomerID=Kunde`."""
    known = {plain_name(name): name for name in (*COLUMNS, TIME, COUNT)}
    found: dict[str, str] = {}
    for text in texts:
        wanted, _, name = text.partition("=")
        if plain_name(wanted) not in known or not name.strip():
            message = (
                f"--column: {text!r} is not of the form CustomerID=Kunde; the name before the = "
                f"must be one of {', '.join(known.values())}"
            )
            raise invalid_input(message)
        found[known[plain_name(wanted)]] = name.strip()
    return found


def parse_arrivals(
    rate: float | None,
    duration_s: float | None,
    seed: int,
    *,
    warm_up_s: float = 0.0,
    trace: Path | None = None,
    table: TableFormat | None = None,
) -> Schedule | None:
    """Return the arrivals of an open loop, or None for a closed loop.

    By default, generated arrivals last 10 s and recorded arrivals keep their own duration.
    """
    if trace is not None:
        if duration_s:
            duration_s += warm_up_s
        return read_arrivals(trace, rate_per_s=rate, duration_s=duration_s, seed=seed, form=table)
    if rate is None:
        return None
    return Arrivals(rate, (DURATION_S if duration_s is None else duration_s) + warm_up_s, seed)
