"""Describe what a load would place, without a deployment and without placing anything."""

from __future__ import annotations

from typing import Any

from rich.console import RenderableType
from rich.markup import escape
from rich.table import Table

from raytx.loadgen.prepare import Prepared
from raytx.loadgen.workloads.workload import Workload
from raytx.orchestrator.admin.number_text import plain_number


class DryRun:
    """Describes a prepared load.

    Args:
        prepared: the load.
    """

    def __init__(self, prepared: Prepared) -> None:
        self._prepared = prepared
        plan, workload = prepared.plan, prepared.workload
        arrivals = plan.arrivals
        self.arrivals = None if arrivals is None else sum(1 for _ in arrivals.offsets())
        # How many orders fit into a duration, or into a search for the capacity, is not known
        # before
        open_end = plan.duration_s is not None or plan.capacity_p99_ms is not None
        self.orders = (
            plan.orders if open_end else workload.orders if arrivals is None else self.arrivals
        )

    def to_json(self) -> dict[str, Any]:
        """Return the description as plain data."""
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
        """Return the description as a table for a terminal."""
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
