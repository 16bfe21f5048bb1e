"""The options of one run of the load generator, and the transactions that they produce."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from decimal import Decimal
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, Self

from rich.console import RenderableType
from rich.markup import escape
from rich.table import Table

from raytx.admin.number_text import plain_number
from raytx.application.app import App
from raytx.definitions.settings import Settings, Transport, make_settings
from raytx.deploy.code_copy import add_deployed_code, prefer_deployed_code
from raytx.deploy.connection.attachment import app_path_at
from raytx.errors import config_error, invalid_input
from raytx.loadgen.clients.arrivals import SECONDS_MAX, Schedule
from raytx.loadgen.clients.event_sender import EventBodies, event_bodies
from raytx.loadgen.clients.measurements import Times
from raytx.loadgen.timeline.random_timeline import RandomTimeline
from raytx.loadgen.timeline.schedule import ScheduledFault, check_timeline
from raytx.loadgen.workloads.appends import Appends
from raytx.loadgen.workloads.apps import APPEND, example_app
from raytx.loadgen.workloads.baskets import Baskets
from raytx.loadgen.workloads.custom_flow import Samples
from raytx.loadgen.workloads.online_retail_csv import Return, Trace, match_returns, read_trace
from raytx.loadgen.workloads.retail import DISTINCT_MAX, LineRange, OrderProfile, make_baskets
from raytx.loadgen.workloads.workload import ShopWorkload, Source, new_run
from raytx.storage.engines import place_at
from raytx.tables.table import TableFormat
from raytx.testing.run_all import CheckPlan, find_flows
from raytx.values.redaction import redact

# The length of a run that has no --orders, no duration and no --trace.
ORDERS_DEFAULT: Final = 10_000
# The seed data of a timed closed loop is sized for this rate, which exceeds any deployment's
# throughput.
ORDERS_PER_S_MAX: Final = 60_000
# Cache the baskets, because a capacity search prepares the same orders a dozen times.
_cached_baskets = lru_cache(maxsize=2)(make_baskets)


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadPlan:
    """The parsed options of a run. `LoadCommand` describes the options that have a flag.

    Attributes:
        arrivals: the arrivals of an open loop. Without them, the loop is closed.
        duration_s: the duration of a closed loop, counted from the end of the warm-up.
        faults: the simulated failures of the whole run, by service.
        timeline: the faults of `--at`.
        capacity_p99_ms: if set, search for the highest rate whose p99 is within this bound.
        first_sample: the number of the first example of a user's flow. It is the same in all
            processes.
        of: the number of parts into which the load is split.
        index: the part that this process places, counted from 0.
    """

    data: Path
    app: str
    workload: str = OrderProfile.RETAIL
    orders: int | None = None
    concurrency: int = 256
    arrivals: Schedule | None = None
    arrivals_file: Path | None = None
    warm_up_s: float = 0.0
    duration_s: float | None = None
    processes: int = 1
    capacity_p99_ms: float | None = None
    shards: int | None = None
    transport: Transport | None = None
    seed: int = 1
    trace: Path | None = None
    lines: LineRange | None = None
    stock_share: Decimal | None = None
    returns: bool = False
    skip_bad: bool = False
    table: TableFormat = field(default_factory=TableFormat)
    faults: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    timeline: tuple[ScheduledFault, ...] = ()
    deadline_ms: int | None = None
    events: tuple[str, ...] = ()
    patience_s: float = 120.0
    history: Path | None = None
    chaos: str | None = None
    watch: bool = False
    serializable: bool = False
    in_process: bool = False
    first_sample: int = 0
    index: int = 0
    of: int = 1

    def check(self) -> None:
        """Raise E_INVALID_INPUT, naming the option, if a value is out of range or conflicts."""
        checks = self._workload_problems, self._stock_problems, self._loop_problems, self._conflicts
        if problems := [problem for check in checks for problem in check()]:
            raise invalid_input(problems[0])
        if self.faults:
            make_settings(faults=self.faults)
        check_timeline(self.timeline, self.load_s, self.faults)
        if self.chaos is not None:
            RandomTimeline.parse(self.chaos).span_s(self.load_s)

    def _workload_problems(self) -> Iterator[str]:
        is_shop = self.workload in list(OrderProfile)
        if not is_shop and self.workload != APPEND and ":" not in self.workload:
            known = f"{', '.join(OrderProfile)}, {APPEND}, or your own as MODULE:FLOW"
            yield f"--workload: there is no workload {self.workload!r}: choose from {known}"
        if self.events and ":" not in self.workload:
            yield "--event is for your own flows: also give --workload MODULE:FLOW"
        if self.returns and self.trace is None:
            yield "--returns needs --trace: generated orders have no credit notes"
        if self.skip_bad and self.trace is None:
            yield "--skip-bad needs --trace: generated orders have no rows"
        if self.trace is not None and self.workload != OrderProfile.RETAIL:
            yield "--trace needs the workload retail: drop one of them"
        if self.lines is not None and self.trace is not None:
            yield "--lines is for generated orders: drop it, or drop --trace"
        if self.lines is not None and not is_shop:
            yield f"--lines is for generated orders: {self.workload} has no lines"
        if self.watch and not is_shop:
            yield "--watch reads the shop's services, which this workload does not use"
        if self.watch and self.serializable:
            yield "--watch reads holds, which the serializable shop does not have: drop one of them"

    def _stock_problems(self) -> Iterator[str]:
        share = self.stock_share
        if share is not None and not (share.is_finite() and share > 0):
            yield f"--stock-share must be above 0, got {share}"
        if share is not None and ":" in self.workload:
            yield (
                "--stock-share does not apply to your own flow: the seed data comes from the "
                "app's `opening`"
            )
        if share is not None and self.workload == APPEND:
            yield "--stock-share does not apply to append, which has no stock"

    def _loop_problems(self) -> Iterator[str]:
        arrivals = self.arrivals
        limit = f"{SECONDS_MAX:,} s"
        if self.capacity_p99_ms is not None and self.stock_share is not None:
            yield "--find-capacity needs a load in which nothing is refused: drop --stock-share"
        if arrivals is not None and self.orders is not None:
            yield "--orders is for a closed loop: with --rate, give --duration"
        if self.stock_share is not None and self.duration_s is not None and self.orders is None:
            yield "--stock-share needs a known number of orders: give --orders too, or --rate"
        if not 0 <= self.warm_up_s <= SECONDS_MAX:
            yield f"--warm-up must be from 0 to {limit}; got {self.warm_up_s}"
        if not 0 < self.patience_s <= SECONDS_MAX:
            yield f"--patience must be above 0 and at most {limit}; got {self.patience_s}"
        if self.deadline_ms is not None and not 0 < self.deadline_ms <= SECONDS_MAX * 1_000:
            yield f"--deadline must be from 1 ms to {limit}; got {self.deadline_ms} ms"
        if arrivals is not None and arrivals.duration_s <= self.warm_up_s:
            yield (
                f"--warm-up: all arrivals are within {arrivals.duration_s:g} s, so nothing is "
                f"left to measure after {self.warm_up_s:g} s: lower --warm-up, or give "
                "--duration, which starts after the warm-up"
            )
        if self.duration_s is not None and not 0 < self.duration_s <= SECONDS_MAX:
            yield f"--duration must be above 0 and at most {limit}; got {self.duration_s}"

    def _conflicts(self) -> Iterator[str]:
        remedy = f"--processes {self.processes}: raise that number, or lower --processes"
        if self.orders is not None and self.orders < self.processes:
            yield f"--orders: {self.orders} is too few for {remedy}"
        if self.arrivals is None and self.concurrency < self.processes:
            yield f"--concurrency: {self.concurrency} is too low for {remedy}"
        if self.processes > 1 and self.returns:
            yield "--returns needs one process, since returns wait for orders: drop --processes"
        if self.chaos is not None and self.timeline:
            yield "--chaos draws a timeline of its own: drop it, or drop --at"
        if self.capacity_p99_ms is not None:
            if self.arrivals is not None or self.orders is not None:
                yield "--find-capacity chooses rates itself: drop --orders, --rate and --arrivals"
            if self.chaos is not None or self.trace is not None or self.timeline:
                yield "--find-capacity needs a steady load: drop --chaos, --at and --trace"

    @property
    def fault_option(self) -> str:
        """An option that asks for faults, for messages, or "" if the run has none."""
        if self.chaos is not None:
            return "--chaos"
        if self.timeline:
            return "--at"
        return "--fault" if self.faults else ""

    @property
    def needs_processes(self) -> bool:
        """Whether the run kills or freezes actors."""
        kinds = [fault.kind for fault in self.timeline]
        if self.chaos is not None:
            kinds += RandomTimeline.parse(self.chaos).faults
        return any(kind.needs_process for kind in kinds)

    @property
    def load_s(self) -> float | None:
        """The time for which orders are placed, including the warm-up, if it is known."""
        return self.times.duration_s if self.arrivals is None else self.arrivals.duration_s

    @property
    def seeded_faults(self) -> dict[str, dict[str, Any]]:
        return {service: {"seed": self.seed, **values} for service, values in self.faults.items()}

    @property
    def observed(self) -> frozenset[str]:
        return Appends.orders_are if self.workload == APPEND else frozenset()

    @property
    def times(self) -> Times:
        return Times(
            self.warm_up_s, None if self.duration_s is None else self.warm_up_s + self.duration_s
        )

    @property
    def orders_made(self) -> int:
        """Return how many orders to generate if there is no trace.

        With `stock_share`, the number is exactly that of the arrivals, because the stock is
        computed from the demand of the generated orders.
        """
        if self.arrivals is not None and self.stock_share is not None:
            return max(1, sum(1 for _ in self.arrivals.offsets()))
        if self.arrivals is not None:
            return self.arrivals.expected
        if self.orders is None and self.duration_s is not None:
            seconds = self.warm_up_s + self.duration_s
            return int(ORDERS_PER_S_MAX / self.of * seconds) + self.concurrency
        return ORDERS_DEFAULT if self.orders is None else self.orders

    @property
    def samples_max(self) -> int:
        return self.processes * self.share(0).orders_made

    @property
    def trace_orders(self) -> int | None:
        """Return the limit on trace orders across all processes, or None for no limit."""
        whole = self.orders is None and not self.is_timed
        return None if whole else self.of * self.samples_max

    @property
    def is_timed(self) -> bool:
        return self.arrivals is not None or self.duration_s is not None

    def share(self, index: int) -> Self:
        """Return the part of the plan for one of its processes, counted from 0."""
        of = self.processes
        orders = self._orders_asked
        return replace(
            self,
            index=index,
            of=of,
            processes=1,
            concurrency=max(1, _part(self.concurrency, index, of)),
            orders=None if orders is None else _part(orders, index, of),
            arrivals=None if self.arrivals is None else self.arrivals.share(index, of),
        )

    @property
    def _orders_asked(self) -> int | None:
        """Return the number of orders, or None if a duration or the trace determines the number."""
        open_end = self.is_timed or self.trace is not None
        return ORDERS_DEFAULT if self.orders is None and not open_end else self.orders

    def settings(self) -> Settings:
        """Return the settings of an embedded deployment; raise E_CONFIG for an invalid one."""
        wanted = {"shards": self.shards, "transport": self.transport}
        chosen = {name: value for name, value in wanted.items() if value is not None}
        # The faults begin only after the seed data is in, so they are not among the settings.
        chosen["rehearsal"] = bool(self.fault_option)
        return make_settings(**place_at(self.data).settings() | chosen)

    def to_json(self) -> dict[str, Any]:
        arrivals = self.arrivals
        duration_s = self.duration_s if arrivals is None else arrivals.duration_s - self.warm_up_s
        table = {name: value for name, value in asdict(self.table).items() if value}
        return {
            "data": str(self.data),
            "app": self.app,
            "workload": str(self.workload),
            "orders": self._orders_asked,
            "concurrency": self.concurrency if arrivals is None else None,
            "rate_per_s": None if arrivals is None else arrivals.rate_per_s,
            "duration_s": duration_s,
            "warm_up_s": self.warm_up_s,
            "processes": self.processes,
            "capacity_p99_ms": self.capacity_p99_ms,
            "trace": None if self.trace is None else str(self.trace),
            "arrivals": None if self.arrivals_file is None else str(self.arrivals_file),
            "table": table or None,
            "deadline_ms": self.deadline_ms,
            "at": [str(fault) for fault in self.timeline] or None,
            "lines": None if self.lines is None else list(self.lines),
            "stock_share": None if self.stock_share is None else float(self.stock_share),
            "returns": self.returns,
            "skip_bad": self.skip_bad,
            "events": [redact(event) for event in self.events],
            "patience_s": self.patience_s,
            "watch": self.watch,
            "history": None if self.history is None else str(self.history),
            "chaos": self.chaos,
            "serializable": self.serializable,
        }


def _part(whole: int, index: int, of: int) -> int:
    share, rest = divmod(whole, of)
    return share + 1 if index < rest else share


@dataclass(frozen=True, slots=True)
class Prepared:
    """The transactions to place, with information about the trace that they came from."""

    plan: LoadPlan
    workload: Source
    trace: Trace | None
    unmatched_return_lines: int | None
    event_bodies: EventBodies = field(default_factory=dict)


def prepare(plan: LoadPlan, run: str = "", baskets: Baskets | None = None) -> Prepared:
    """Read the trace, or generate the orders.

    `run` is the token that makes ids and keys unique, and defaults to a new token. If the parent
    process has already read the trace, `baskets` is this process's part of it.

    Raises:
        DefiniteError: E_INVALID_INPUT, E_TRACE_ROW; E_CONFIG and E_SAGA_DEFINITION for a user's own
            flow.
    """
    plan.check()
    run = run or new_run()
    if baskets is not None:
        return Prepared(plan, _replay(plan, baskets, run), trace=None, unmatched_return_lines=None)
    if plan.trace is not None:
        trace = read_trace(
            plan.trace, skip_bad=plan.skip_bad, orders_max=plan.trace_orders, form=plan.table
        )
        return _from_trace(plan, trace, run)
    return Prepared(
        plan,
        _generated(plan, run),
        trace=None,
        unmatched_return_lines=None,
        event_bodies=_event_bodies(plan),
    )


def _event_bodies(plan: LoadPlan) -> EventBodies:
    if not plan.events:
        return {}
    app, _, name = _flow_of(plan.workload, plan.app)
    return event_bodies(app, app.flow_named(name), plan.events)


def _generated(plan: LoadPlan, run: str) -> Source:
    orders = plan.orders_made
    seed = plan.seed + plan.index
    if plan.workload == APPEND:
        return Appends(orders=orders, run=run, seed=seed, flow=True)
    if ":" in plan.workload:
        app, _, name = _flow_of(plan.workload, plan.app)
        first = plan.first_sample + plan.index
        return Samples(app, app.flow_named(name), orders=orders, run=run, first=first, step=plan.of)
    distinct = min(orders, DISTINCT_MAX)
    profile = OrderProfile(plan.workload)
    baskets = _cached_baskets(distinct, plan.seed, plan.lines, profile, part=plan.index)
    return ShopWorkload(baskets, orders=orders, run=run, stock_share=plan.stock_share)


def app_for(workload: str, data: Path, chosen: str | None, *, serializable: bool = False) -> str:
    """Return the import path of the app to use.

    The chosen app comes first, then the app that was deployed last, then the workload's app.
    `serializable` chooses the isolated shop.
    """
    place = place_at(data)
    if place.running():
        prefer_deployed_code(place)
    example = example_app(workload, chosen, serializable=serializable)
    if ":" in workload:
        add_deployed_code(place, workload)
        _, path, _ = _flow_of(workload, chosen or "")
        return path
    return app_path_at(place, example if serializable else chosen, example)


def _from_trace(plan: LoadPlan, trace: Trace, run: str) -> Prepared:
    trace.check_has_orders()
    if len(trace.baskets) < plan.processes:
        raise invalid_input(
            f"--processes: {plan.processes} processes cannot share the {len(trace.baskets)} "
            "orders of the trace: use fewer processes"
        )
    baskets = trace.baskets[plan.index :: plan.of]
    matched: Sequence[Return] = ()
    unmatched = None
    if plan.returns:
        found = match_returns(baskets, trace.credit_notes)
        matched = found.matched
        unmatched = found.unmatched_lines
    return Prepared(plan, _replay(plan, baskets, run, matched), trace, unmatched)


def _replay(
    plan: LoadPlan, baskets: Baskets, run: str, returns: Sequence[Return] = ()
) -> ShopWorkload:
    orders = len(baskets) if plan.trace_orders is None else plan.orders_made
    return ShopWorkload(
        baskets, orders=orders, run=run, returns=returns, stock_share=plan.stock_share
    )


def _flow_of(workload: str, chosen: str) -> tuple[App, str, str]:
    app, path, names = find_flows(CheckPlan(workload, chosen))
    if len(names) != 1:
        examples = ", ".join(names) or "no flow"
        raise config_error(
            f"--workload: {workload} is an app, not a flow. It has examples for {examples}: name "
            "a single flow as MODULE:FLOW"
        )
    return app, path, names[0]


class DryRun:
    """The orders, returns and arrivals that a load would place."""

    def __init__(self, prepared: Prepared) -> None:
        plan = prepared.plan
        workload = prepared.workload
        arrivals = prepared.plan.arrivals
        count = workload.orders if arrivals is None else sum(1 for _ in arrivals.offsets())
        # With a duration or a capacity search, the number of orders is not known in advance.
        open_end = plan.duration_s is not None or plan.capacity_p99_ms is not None
        orders = plan.orders if open_end else count
        contents = {} if orders is None else workload.contents(orders)
        self._plain: dict[str, Any] = {"orders": orders, **contents}
        shown = "as many as complete in the given time" if orders is None else f"{orders:,}"
        self._rows = [("orders", shown), *((name, f"{n:,}") for name, n in contents.items())]
        unmatched = prepared.unmatched_return_lines
        if unmatched is not None and isinstance(workload, ShopWorkload):
            self._plain["returns"] = {"placed": workload.returns, "unmatched_lines": unmatched}
            self._rows += [("returns", f"{workload.returns:,}; {unmatched:,} lines match no order")]
        if prepared.trace is not None:
            self._plain["rows"] = rows = prepared.trace.account()
            skipped = [
                f"{n:,} left out: {why.replace('_', ' ')}" for why, n in rows["skipped"].items()
            ]
            self._rows += [("rows", "\n".join([f"{rows['read']:,} read", *skipped, *rows["bad"]]))]
        if arrivals is not None:
            took_s = arrivals.duration_s
            rate = round(arrivals.rate_per_s, 6)
            self._plain["arrivals"] = {"count": count, "duration_s": took_s, "rate_per_s": rate}
            self._plain["notes"] = list(arrivals.notes)
            shown = f"{count:,} in {plain_number(took_s, 6)} s, {plain_number(rate, 6)} a second"
            self._rows += [("arrivals", shown), *(("note", note) for note in arrivals.notes)]

    def to_json(self) -> dict[str, Any]:
        return self._plain

    def render(self) -> RenderableType:
        title = "nothing was placed: this load would place"
        table = Table("what", "value", title=title, title_justify="left")
        for name, text in self._rows:
            table.add_row(name, escape(text))
        return table
