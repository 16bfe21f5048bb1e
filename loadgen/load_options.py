"""The options of a run as the command and the Python function take them, and their `LoadPlan`."""

from collections.abc import Mapping, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Final, TypedDict

from pydantic import ConfigDict, Field, TypeAdapter, ValidationError, with_config

from raytx.definitions.definition import describe
from raytx.definitions.settings import Transport
from raytx.errors import config_error, invalid_input
from raytx.loadgen.clients.arrival_file import COUNT, TIME
from raytx.loadgen.clients.arrivals import Arrivals, Schedule, read_arrivals
from raytx.loadgen.load_plan import LoadPlan, app_for
from raytx.loadgen.results.output_files import OutputFiles
from raytx.loadgen.timeline.schedule import parse_timeline
from raytx.loadgen.workloads.online_retail_csv import COLUMNS
from raytx.loadgen.workloads.retail import OrderProfile, parse_lines
from raytx.tables.cells import DecimalMark, TimeUnit
from raytx.tables.table import TableFormat, plain_name

DURATION_S: Final = 10.0
BOUND_MS: Final = 100.0
STEP_WARM_UP_S: Final = 1.0
CONCURRENCY_MAX: Final = 100_000
SHARDS_MAX: Final = 64
# These options are passed to `LoadPlan` unchanged.
_UNPARSED: Final = (
    *("workload", "serializable", "orders", "concurrency", "processes", "shards", "transport"),
    *("seed", "returns", "skip_bad", "watch", "chaos", "in_process", "patience_s", "deadline_ms"),
)


@with_config(ConfigDict(extra="forbid"))
class LoadOptions(TypedDict, total=False):
    """The keywords of `run_load`: the options of `raytx load`, with `_` in place of `-`.

    None of them takes a list for a sweep.

    Attributes:
        rate_per_s: the option `--rate`.
        duration_s: the option `--duration`.
        warm_up_s: the option `--warm-up`.
        patience_s: the option `--patience`.
        deadline_ms: the option `--deadline`.
        faults: the options `--fault`, such as `{"payment.decline": 0.1}`.
        at: the options `--at`, such as `["10s..20s:partition=payment", "30s:kill=log"]`.
        events: the options `--event`, such as `["approval=true"]`.
        columns: the options `--column`, such as `{"time": "Zeit"}`.
    """

    workload: str
    app: str | None
    serializable: bool
    orders: Annotated[int, Field(ge=1)] | None
    concurrency: Annotated[int, Field(ge=1, le=CONCURRENCY_MAX)]
    rate_per_s: float | None
    duration_s: float | None
    warm_up_s: float | None
    deadline_ms: int | None
    patience_s: float
    processes: Annotated[int, Field(ge=1, le=26)]
    find_capacity: bool
    p99_ms: Annotated[float, Field(ge=0.1)] | None
    shards: Annotated[int, Field(ge=1, le=SHARDS_MAX)] | None
    transport: Transport | str | None
    in_process: bool
    seed: int
    faults: Mapping[str, int | float]
    at: Sequence[str]
    chaos: str | None
    events: Sequence[str]
    lines: str | None
    stock_share: Decimal | float | None
    watch: bool
    arrivals: Path | str | None
    trace: Path | str | None
    returns: bool
    skip_bad: bool
    encoding: str | None
    decimal: DecimalMark | None
    date_format: str | None
    time_unit: TimeUnit | None
    sheet: str | None
    columns: Mapping[str, str]
    history: Path | str | None
    save: Path | str | None
    report: Path | str | None
    orders_csv: Path | str | None
    seconds_csv: Path | str | None


_ADAPTER: Final = TypeAdapter(LoadOptions)


def checked_options(options: Mapping[str, object]) -> LoadOptions:
    """Raise E_INVALID_INPUT for an unknown name, or for a value of the wrong type or range."""
    try:
        return _ADAPTER.validate_python(options)
    except ValidationError as error:
        raise invalid_input(describe(error)) from None


def make_plan(data: Path, options: LoadOptions) -> LoadPlan:
    table = _table_format(options)
    bound_ms, warm_up_s = parse_search(
        options.get("p99_ms"), options.get("warm_up_s"), find=options.get("find_capacity", False)
    )
    arrivals_file = _path(options.get("arrivals"))
    schedule = parse_arrivals(
        options.get("rate_per_s"),
        options.get("duration_s"),
        options.get("seed", 1),
        warm_up_s=warm_up_s,
        trace=arrivals_file,
        table=table,
    )
    workload = options.get("workload", OrderProfile.RETAIL)
    is_serializable = options.get("serializable", False)
    share = options.get("stock_share")
    given: dict[str, Any] = dict(options)
    return LoadPlan(
        **{name: given[name] for name in _UNPARSED if name in given},
        data=data,
        app=app_for(workload, data, options.get("app"), serializable=is_serializable),
        arrivals=schedule,
        arrivals_file=arrivals_file,
        warm_up_s=warm_up_s,
        duration_s=None if schedule else options.get("duration_s"),
        capacity_p99_ms=bound_ms,
        trace=_path(options.get("trace")),
        history=_path(options.get("history")),
        lines=parse_lines(options.get("lines")),
        stock_share=None if share is None else Decimal(str(share)),
        table=table,
        faults=by_service(options.get("faults", {})),
        timeline=parse_timeline(options.get("at", ())),
        events=tuple(options.get("events", ())),
    )


def checked_files(data: Path, options: LoadOptions) -> OutputFiles:
    """Return the files to write after the run, or raise E_INVALID_INPUT if one is unsuitable."""
    files = OutputFiles(
        save=_path(options.get("save")),
        report=_path(options.get("report")),
        orders_csv=_path(options.get("orders_csv")),
        seconds_csv=_path(options.get("seconds_csv")),
    )
    others = {
        "--trace": _path(options.get("trace")),
        "--arrivals": _path(options.get("arrivals")),
        "--history": _path(options.get("history")),
    }
    files.check(data, others)
    return files


def by_service(faults: Mapping[str, float]) -> dict[str, dict[str, float]]:
    """Group failures such as `payment.decline`. The settings validate the names later."""
    grouped: dict[str, dict[str, float]] = {}
    for name, value in faults.items():
        service, _, failure = name.rpartition(".")
        if not service:
            raise config_error(f"--fault: {name!r} is not of the form payment.decline")
        grouped.setdefault(service, {})[failure] = value
    return grouped


def _path(path: Path | str | None) -> Path | None:
    return None if path is None else Path(path)


def _table_format(options: LoadOptions) -> TableFormat:
    table = TableFormat(
        encoding=options.get("encoding"),
        decimal=options.get("decimal"),
        date_format=options.get("date_format"),
        time_unit=options.get("time_unit"),
        sheet=options.get("sheet"),
        columns=standard_columns(options.get("columns", {})),
    )
    if table != TableFormat() and not (options.get("trace") or options.get("arrivals")):
        names = "--encoding, --decimal, --date-format, --time-unit, --sheet and --column"
        raise invalid_input(f"{names} describe a table: also give --trace or --arrivals")
    return table


def standard_columns(columns: Mapping[str, str]) -> dict[str, str]:
    """Map standard column names, however they are spelled, to the file's own."""
    known = {plain_name(name): name for name in (*COLUMNS, TIME, COUNT)}
    found: dict[str, str] = {}
    for wanted, name in columns.items():
        if plain_name(wanted) not in known or not name.strip():
            text = f"{wanted}={name}" if name else wanted
            raise invalid_input(
                f"--column: {text!r} is not of the form CustomerID=Kunde; the name before the = "
                f"must be one of {', '.join(known.values())}"
            )
        found[known[plain_name(wanted)]] = name.strip()
    return found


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
