"""Turn a plan into the transactions to place, and describe them for `--dry-run`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from rich.console import RenderableType
from rich.markup import escape
from rich.table import Table

from raytx.loadgen.load_plan import BANK, LoadPlan
from raytx.loadgen.workloads.baskets import Baskets
from raytx.loadgen.workloads.custom_saga import Samples
from raytx.loadgen.workloads.online_retail_csv import Return, Trace, match_returns, read_trace
from raytx.loadgen.workloads.retail import DISTINCT_MAX, LineRange, OrderProfile, make_baskets
from raytx.loadgen.workloads.transfers import Transfers
from raytx.loadgen.workloads.workload import Source, Workload, new_run
from raytx.orchestrator.admin.number_text import plain_number
from raytx.orchestrator.cli.options import app_path
from raytx.orchestrator.deploy.code_copy import add_deployed_code
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.testing.run_all import Plan, find_sagas

SHOP_APP: Final = "raytx.actors.shop:app"
BANK_APP: Final = "raytx.actors.bank:app"


@dataclass(frozen=True, slots=True)
class Prepared:
    """The transactions to place, and what is known of the trace they come from."""

    plan: LoadPlan
    workload: Source
    trace: Trace | None
    unmatched_return_lines: int | None


def prepare(plan: LoadPlan, run: str = "", baskets: Baskets | None = None) -> Prepared:
    """Read the trace, or generate the orders.

    `run` is the token in ids and keys, by default a new one. `baskets` is this process's part of a
    trace that the parent has already read.

    Raises:
        DefiniteError: E_INVALID_INPUT, E_TRACE_ROW; E_CONFIG and E_SAGA_DEFINITION for a user's own
            saga.
    """
    plan.check()
    run = run or new_run()
    if baskets is not None:
        return Prepared(plan, _replay(plan, baskets, run), None, None)
    if plan.trace is not None:
        trace = read_trace(
            plan.trace, skip_bad=plan.skip_bad, orders_max=plan.trace_orders, form=plan.table
        )
        return _from_trace(plan, trace, run)
    orders = plan.orders_made
    if plan.workload == BANK:
        source: Source = Transfers(
            orders=orders, run=run, seed=plan.seed + plan.index, share=plan.stock_share
        )
    elif ":" in plan.workload:
        source = _own_saga(plan, orders, run)
    else:
        baskets = _generate(
            min(orders, DISTINCT_MAX),
            plan.seed,
            plan.lines,
            OrderProfile(plan.workload),
            plan.index,
        )
        source = Workload(baskets, orders=orders, run=run, stock_share=plan.stock_share)
    return Prepared(plan, source, None, None)


def app_for(workload: str, data: Path, chosen: str | None) -> str:
    """Return the import path of the chosen app, else the last deployed one, else the workload's."""
    if ":" in workload:
        add_deployed_code(place_at(data), workload)
        return _saga_of(workload, chosen or "")[1]
    return app_path(place_at(data), chosen, BANK_APP if workload == BANK else SHOP_APP)


def _from_trace(plan: LoadPlan, trace: Trace, run: str) -> Prepared:
    trace.check_has_orders()
    if len(trace.baskets) < plan.processes:
        raise DefiniteError(
            ErrorCode.INVALID_INPUT,
            f"--processes: {plan.processes} cannot share the {len(trace.baskets)} orders "
            "of the trace: lower it",
        )
    baskets = trace.baskets if plan.of == 1 else trace.baskets.part(plan.index, plan.of)
    matched: Sequence[Return] = ()
    unmatched = None
    if plan.returns:
        found = match_returns(baskets, trace.credit_notes)
        matched, unmatched = found.matched, found.unmatched_lines
    return Prepared(plan, _replay(plan, baskets, run, matched), trace, unmatched)


def _replay(plan: LoadPlan, baskets: Baskets, run: str, returns: Sequence[Return] = ()) -> Workload:
    orders = len(baskets) if plan.trace_orders is None else plan.orders_made
    return Workload(baskets, orders=orders, run=run, returns=returns, stock_share=plan.stock_share)


def _own_saga(plan: LoadPlan, orders: int, run: str) -> Samples:
    app, _, name = _saga_of(plan.workload, plan.app)
    first = plan.first_sample + plan.index
    return Samples(app, app.saga(name), orders=orders, run=run, first=first, step=plan.of)


def _saga_of(workload: str, chosen: str) -> tuple[App, str, str]:
    """Return the app, its import path, and the one saga whose examples are placed."""
    app, path, names = find_sagas(Plan(workload, chosen))
    if len(names) != 1:
        examples = ", ".join(names) or "no saga"
        raise DefiniteError(
            ErrorCode.CONFIG,
            f"--workload: {workload} is an app with examples for {examples}: "
            "name one as MODULE:SAGA",
        )
    return app, path, names[0]


@lru_cache(maxsize=2)
def _generate(
    orders: int, seed: int, lines: LineRange | None, profile: OrderProfile, part: int
) -> Baskets:
    """Generate orders; cached, since a capacity search prepares the same ones a dozen times."""
    return make_baskets(orders, seed, lines, profile, part=part)


class DryRun:
    def __init__(self, prepared: Prepared) -> None:
        self._prepared = prepared
        plan, workload = prepared.plan, prepared.workload
        arrivals = plan.arrivals
        self.arrivals = None if arrivals is None else sum(1 for _ in arrivals.offsets())
        # With a duration or a capacity search, the number of orders is not known in advance
        open_end = plan.duration_s is not None or plan.capacity_p99_ms is not None
        self.orders = (
            plan.orders if open_end else workload.orders if arrivals is None else self.arrivals
        )

    def to_json(self) -> dict[str, Any]:
        prepared, arrivals = self._prepared, self._prepared.plan.arrivals
        workload = prepared.workload
        plain: dict[str, Any] = {"orders": self.orders}
        if self.orders is not None:
            plain |= workload.contents(self.orders)
        if prepared.unmatched_return_lines is not None and isinstance(workload, Workload):
            plain["returns"] = {
                "placed": workload.returns,
                "unmatched_lines": prepared.unmatched_return_lines,
            }
        if prepared.trace is not None:
            plain["rows"] = prepared.trace.account()
        if arrivals is not None:
            plain["arrivals"] = {
                "count": self.arrivals,
                "duration_s": arrivals.duration_s,
                "rate_per_s": round(arrivals.rate_per_s, 6),
            }
            plain["notes"] = list(arrivals.notes)
        return plain

    def render(self) -> RenderableType:
        plain = self.to_json()
        table = Table(
            "what", "value", title="nothing was placed: this load would place", title_justify="left"
        )
        table.add_row(
            "orders",
            "as many as have an outcome in time" if self.orders is None else f"{self.orders:,}",
        )
        for name in ("lines", "units", "amount_minor"):
            if name in plain:
                table.add_row(name, f"{plain[name]:,}")
        if "returns" in plain:
            values = plain["returns"]
            table.add_row(
                "returns",
                f"{values['placed']:,}; {values['unmatched_lines']:,} lines match no order",
            )
        if "arrivals" in plain:
            values = plain["arrivals"]
            table.add_row(
                "arrivals",
                f"{values['count']:,} in {plain_number(values['duration_s'], 6)} s, "
                f"{plain_number(values['rate_per_s'], 6)} a second",
            )
        if "rows" in plain:
            table.add_row("rows", f"{plain['rows']['read']:,} read")
            for reason, rows in plain["rows"]["skipped"].items():
                table.add_row("", f"{rows:,} left out: {reason.replace('_', ' ')}")
            for bad in plain["rows"]["bad"]:
                table.add_row("", escape(bad))
        for note in plain.get("notes", ()):
            table.add_row("note", escape(note))
        return table
