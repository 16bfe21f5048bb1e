"""The options of one run of the load generator, and the rules for combining them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from decimal import Decimal
from pathlib import Path
from typing import Any, Final

from raytx.loadgen.chaos.during_load import PlanText
from raytx.loadgen.clients.arrivals import SECONDS_MAX, Schedule
from raytx.loadgen.clients.measurements import Times
from raytx.loadgen.tables.table import TableFormat
from raytx.loadgen.workloads.retail import LineRange, OrderProfile
from raytx.orchestrator.core.settings import Settings, Transport, make_settings
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.storage.engines import place_at

ORDERS_DEFAULT: Final = 10_000
# Above any deployment's throughput: sizes the seed data of a closed loop with a duration
ORDERS_PER_S_MAX: Final = 60_000
BANK: Final = "bank"


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadPlan:
    """The parsed options of a run; `LoadCommand` describes those that have a flag.

    Attributes:
        arrivals: the arrival times of an open loop; None: a closed loop.
        duration_s: of a closed loop, counted from the end of the warm-up.
        capacity_p99_ms: search for the highest rate with p99 within this bound; None: no search.
        first_sample: number of the first example of a user's own saga; the same in all processes.
        index, of: this process places part `index` (from 0) of `of` parts.
    """

    data: Path
    app: str
    workload: str = OrderProfile.RETAIL
    orders: int | None = None
    concurrency: int = 256
    arrivals: Schedule | None = None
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
    patience_s: float = 120.0
    history: Path | None = None
    chaos: str | None = None
    watch: bool = False
    first_sample: int = 0
    index: int = 0
    of: int = 1

    def check(self) -> None:
        """Raise E_INVALID_INPUT, naming the option, if a value is out of range or conflicts."""
        if self.chaos is not None:
            # Validates the plan with any actors: the deployment's are not known yet
            has_files = not place_at(self.data).is_shared
            PlanText.parse(self.chaos).plan(["log", "shard-0"], has_files=has_files)
        if problems := [*self._workload_problems(), *self._loop_problems(), *self._conflicts()]:
            raise DefiniteError(ErrorCode.INVALID_INPUT, problems[0])

    def _workload_problems(self) -> Iterator[str]:
        is_shop, share = self.workload in list(OrderProfile), self.stock_share
        is_own = not is_shop and self.workload != BANK
        if is_own and ":" not in self.workload:
            known = f"{', '.join(OrderProfile)}, {BANK}, or your own as MODULE:SAGA"
            yield f"--workload: there is no {self.workload!r}: name {known}"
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
        if share is not None and not (share.is_finite() and share > 0):
            yield f"--stock-share must be above 0, got {share}"
        if share is not None and is_own:
            yield "--stock-share is not for your own saga: its app's `opening` loads the seed data"
        if self.watch and not is_shop:
            yield "--watch reads the shop's services, which this workload does not use"

    def _loop_problems(self) -> Iterator[str]:
        arrivals, limit = self.arrivals, f"{SECONDS_MAX:,} s"
        if self.capacity_p99_ms is not None and self.stock_share is not None:
            yield "--find-capacity needs a load in which nothing is refused: drop --stock-share"
        if arrivals is not None and self.orders is not None:
            yield "--orders is for a closed loop: with --rate, give --duration"
        if self.stock_share is not None and self.duration_s is not None and self.orders is None:
            yield "--stock-share needs a known number of orders: give --orders too, or --rate"
        if not 0 <= self.warm_up_s <= SECONDS_MAX:
            yield f"--warm-up must be from 0 to {limit}; got {self.warm_up_s}"
        if not 0 < self.patience_s <= SECONDS_MAX:
            yield f"--patience must be above 0, at most {limit}; got {self.patience_s}"
        if arrivals is not None and arrivals.duration_s <= self.warm_up_s:
            yield (
                f"--warm-up: all arrivals are within {arrivals.duration_s:g} s, so nothing is "
                f"left to measure after {self.warm_up_s:g} s: lower it, or give --duration, which "
                "counts from its end"
            )
        if self.duration_s is not None and not 0 < self.duration_s <= SECONDS_MAX:
            yield f"--duration must be above 0, at most {limit}; got {self.duration_s}"

    def _conflicts(self) -> Iterator[str]:
        """Yield the options that `--processes` or `--find-capacity` rules out."""
        remedy = f"--processes {self.processes}: raise it or lower --processes"
        if self.orders is not None and self.orders < self.processes:
            yield f"--orders: {self.orders} is too few for {remedy}"
        if self.arrivals is None and self.concurrency < self.processes:
            yield f"--concurrency: {self.concurrency} is too low for {remedy}"
        if self.processes > 1 and self.returns:
            yield "--returns needs one process, since returns wait for orders: drop --processes"
        if self.processes > 1 and self.chaos is not None:
            yield "--chaos watches the orders of one process only: drop --processes"
        if self.capacity_p99_ms is not None:
            if self.arrivals is not None or self.orders is not None:
                yield "--find-capacity chooses rates itself: drop --orders, --rate and --arrivals"
            if self.chaos is not None or self.trace is not None:
                yield "--find-capacity needs a steady load: drop --chaos and --trace"

    @property
    def times(self) -> Times:
        return Times(
            self.warm_up_s, None if self.duration_s is None else self.warm_up_s + self.duration_s
        )

    @property
    def orders_made(self) -> int:
        """Return how many orders to generate where no trace gives them.

        With `stock_share` exactly those that arrive, since their demand determines the stock.
        """
        if self.arrivals is not None:
            counted = self.stock_share is not None
            return (
                max(1, sum(1 for _ in self.arrivals.offsets()))
                if counted
                else self.arrivals.expected
            )
        if self.orders is None and self.duration_s is not None:
            return (
                int(ORDERS_PER_S_MAX / self.of * (self.warm_up_s + self.duration_s))
                + self.concurrency
            )
        return ORDERS_DEFAULT if self.orders is None else self.orders

    @property
    def samples_max(self) -> int:
        """Return how many examples of a user's own saga all processes together may place."""
        return self.processes * self.share(0).orders_made

    @property
    def trace_orders(self) -> int | None:
        """Return how many orders of the trace all processes together may place; None: all."""
        whole = self.orders is None and self.arrivals is None and self.duration_s is None
        return None if whole else self.of * self.samples_max

    def share(self, index: int) -> LoadPlan:
        """Return the part of the plan for one of its processes, counted from 0."""
        of, orders = self.processes, self._orders_asked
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
        """Return the number of orders; None where a duration or the trace determines it."""
        open_end = (
            self.arrivals is not None or self.duration_s is not None or self.trace is not None
        )
        return ORDERS_DEFAULT if self.orders is None and not open_end else self.orders

    def settings(self) -> Settings:
        """Return the settings of an embedded deployment; raise E_CONFIG for an invalid one."""
        faults = {service: {"seed": self.seed, **values} for service, values in self.faults.items()}
        wanted = {"shards": self.shards, "transport": self.transport}
        chosen = {name: value for name, value in wanted.items() if value is not None}
        return make_settings(**place_at(self.data).settings() | chosen, faults=faults)

    def to_json(self) -> dict[str, Any]:
        arrivals = self.arrivals
        duration_s = self.duration_s if arrivals is None else arrivals.duration_s - self.warm_up_s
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
            "lines": None if self.lines is None else [self.lines.least, self.lines.most],
            "stock_share": None if self.stock_share is None else float(self.stock_share),
            "returns": self.returns,
            "skip_bad": self.skip_bad,
            "patience_s": self.patience_s,
            "watch": self.watch,
            "history": None if self.history is None else str(self.history),
            "chaos": self.chaos,
        }


def _part(whole: int, index: int, of: int) -> int:
    return whole // of + (index < whole % of)
