"""What a run of the load generator is asked to do, and which options exclude each other."""

from __future__ import annotations

from collections.abc import Mapping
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
# More than any deployment does: sizes the seed data of a closed loop that a duration ends
ORDERS_PER_S_MAX: Final = 60_000
BANK: Final = "bank"


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadPlan:
    """What a run is asked to do.

    Attributes:
        data: data directory; its running deployment is used, else one is embedded for the run.
        app: import path of the app.
        workload: retail, uniform, hot, bank, or MODULE:SAGA.
        orders: number of orders; None: the whole trace, or `ORDERS_DEFAULT`.
        concurrency: transactions in flight in a closed loop.
        arrivals: arrival times of an open loop, in which refused orders are not retried; None: a
            closed loop.
        warm_up_s: what begins in these first seconds is not measured.
        duration_s: of a closed loop: nothing is placed later than this after the warm-up.
        processes: number of processes that place orders.
        capacity_p99_ms: search the highest rate with p99 within this bound; None: no search.
        shards: of an embedded deployment; None: its default.
        transport: how the processes of an embedded deployment call each other; None: its default.
        seed: of generated orders and of simulated failures.
        trace: table of a shop's orders to replay; None: orders are generated.
        lines: lines per generated order; None: as measured at a real shop.
        stock_share: initial stock (for `bank`: money) as a share of what is ordered; None: enough.
        returns: whether the trace's credit notes are replayed.
        skip_bad: count rows that cannot be parsed instead of refusing the trace.
        table: format of the trace, where the file leaves it open.
        faults: simulated failures by service, of an embedded deployment.
        patience_s: a transaction without an outcome for so long counts as unknown.
        history: file that keeps all requests and outcomes; None: a temporary one.
        chaos: plan of the faults that are injected during the load; None: none.
        watch: whether a reader takes snapshots of the services' databases during the load.
        first_sample: number of the first example of a user's own saga; the same for all processes.
        index, of: this process has part `index` (from 0) of `of` parts.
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
        """Refuse options that exclude each other.

        Raises:
            DefiniteError: E_INVALID_INPUT, naming the option.
        """
        if self.chaos is not None:
            # Validates the plan with any actors: the deployment's are not known yet
            has_files = not place_at(self.data).is_shared
            PlanText.parse(self.chaos).plan(["log", "shard-0"], has_files=has_files)
        for wrong, message in (*self._wrong_of_workload(), *self._wrong_of_loop()):
            if wrong:
                raise DefiniteError(ErrorCode.INVALID_INPUT, message)

    def _wrong_of_workload(self) -> list[tuple[bool, str]]:
        made = self.workload in list(OrderProfile)
        share = self.stock_share
        return [
            (
                not made and self.workload != BANK and ":" not in self.workload,
                (
                    f"--workload: there is no {self.workload!r}: "
                    f"name {', '.join(OrderProfile)}, {BANK}, "
                    "or your own as MODULE:SAGA"
                ),
            ),
            (
                self.returns and self.trace is None,
                "--returns needs --trace: generated orders have no credit notes",
            ),
            (
                self.skip_bad and self.trace is None,
                "--skip-bad needs --trace: generated orders have no rows",
            ),
            (
                self.trace is not None and self.workload != OrderProfile.RETAIL,
                "--trace needs the workload retail: drop one of them",
            ),
            (
                self.lines is not None and self.trace is not None,
                "--lines is for generated orders: drop it, or drop --trace",
            ),
            (
                self.lines is not None and not made,
                f"--lines is for generated orders: {self.workload} has no lines",
            ),
            (
                share is not None and not (share.is_finite() and share > 0),
                f"--stock-share must be above 0, got {share}",
            ),
            (
                share is not None and not made and self.workload != BANK,
                "--stock-share is not for your own saga: its app's `opening` has what it needs",
            ),
            (self.watch and not made, "--watch reads the shop's services: not with this workload"),
        ]

    def _wrong_of_loop(self) -> list[tuple[bool, str]]:
        timed = self.duration_s is not None
        alone = self.processes == 1
        return [
            (
                self.capacity_p99_ms is not None and self.stock_share is not None,
                "--find-capacity needs a load in which nothing is refused: drop --stock-share",
            ),
            (
                self.arrivals is not None and self.orders is not None,
                "--orders is for a closed loop: with --rate, give --duration",
            ),
            (
                self.stock_share is not None and timed and self.orders is None,
                "--stock-share needs a known number of orders: give --orders too, or --rate",
            ),
            (
                not 0 <= self.warm_up_s <= SECONDS_MAX,
                f"--warm-up must be from 0 to {SECONDS_MAX:,} s; got {self.warm_up_s}",
            ),
            (
                not 0 < self.patience_s <= SECONDS_MAX,
                f"--patience must be above 0, at most {SECONDS_MAX:,} s; got {self.patience_s}",
            ),
            (
                self.arrivals is not None and self.arrivals.duration_s <= self.warm_up_s,
                self._nothing_measured(),
            ),
            (
                self.duration_s is not None and not 0 < self.duration_s <= SECONDS_MAX,
                f"--duration must be above 0, at most {SECONDS_MAX:,} s; got {self.duration_s}",
            ),
            (
                self.orders is not None and self.orders < self.processes,
                (
                    f"--orders: {self.orders} is too few for --processes {self.processes}: "
                    "raise it or lower --processes"
                ),
            ),
            (
                self.arrivals is None and self.concurrency < self.processes,
                (
                    f"--concurrency: {self.concurrency} is too low for "
                    f"--processes {self.processes}: "
                    "raise it or lower --processes"
                ),
            ),
            (not alone and self.returns, "--returns wait for their orders: not with --processes"),
            (
                not alone and self.chaos is not None,
                "--chaos watches the orders of this process: not with --processes",
            ),
            (
                self.capacity_p99_ms is not None
                and (self.arrivals is not None or self.orders is not None),
                "--find-capacity chooses rates itself: drop --orders, --rate and --arrivals",
            ),
            (
                self.capacity_p99_ms is not None
                and (self.chaos is not None or self.trace is not None),
                "--find-capacity needs an even load: drop --chaos and --trace",
            ),
        ]

    def _nothing_measured(self) -> str:
        lasts_s = 0.0 if self.arrivals is None else self.arrivals.duration_s
        return (
            f"--warm-up: all arrivals are within {lasts_s:g} s, so nothing is left to measure "
            f"after {self.warm_up_s:g} s: lower it, or give --duration, which counts from its end"
        )

    @property
    def times(self) -> Times:
        """Return when the run begins and which part of it is measured."""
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
        """Return the settings of an embedded deployment.

        Raises:
            DefiniteError: E_CONFIG, naming the setting.
        """
        faults = {service: {"seed": self.seed, **values} for service, values in self.faults.items()}
        wanted = {"shards": self.shards, "transport": self.transport}
        chosen = {name: value for name, value in wanted.items() if value is not None}
        return make_settings(**place_at(self.data).settings() | chosen, faults=faults)

    def to_json(self) -> dict[str, Any]:
        """Return plain data for the summary."""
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
