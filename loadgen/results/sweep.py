"""The results of a sweep: runs that differ in their load, or in their number of shards."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from raytx.admin.number_text import plural
from raytx.loadgen.results.schema import RESULT_SCHEMA, LoadResult


@dataclass(frozen=True, slots=True)
class Sweep:
    runs: Sequence[LoadResult]

    @property
    def ok(self) -> bool:
        return all(run.ok for run in self.runs)

    @property
    def verdict(self) -> str:
        failed = sum(not run.ok for run in self.runs)
        if failed:
            return f"NOT OK: {failed} of {len(self.runs)} runs have failed"
        return f"audit ok, history ok in all {len(self.runs)} runs"

    def rows(self) -> list[dict[str, str]]:
        """Return the cells of each run, by column."""
        return [_cells(run) for run in self.runs]

    def notes(self) -> list[str]:
        return [
            f"{describe_run(run)}: {note}"
            for run in self.runs
            for note in (*run.wrong_outcomes, *run.notes)
        ]

    def to_json(self) -> dict[str, Any]:
        runs = [run.model_dump(mode="json", exclude_unset=True) for run in self.runs]
        return {"schema_version": RESULT_SCHEMA, "ok": self.ok, "runs": runs}

    def render(self) -> RenderableType:
        rows = self.rows()
        table = Table(box=None, pad_edge=False)
        for name in rows[0]:
            table.add_column(name, justify="right")
        for row in rows:
            table.add_row(*row.values())
        notes = (Text(f"note: {note}") for note in self.notes())
        return Group(table, *notes, Text(self.verdict, "bold green" if self.ok else "bold red"))


def describe_run(run: LoadResult) -> str:
    shards = plural(run.shards, "shard") if run.shards else ""
    return ", ".join(filter(None, (shards, run.load)))


def _cells(run: LoadResult) -> dict[str, str]:
    failed = run.aborted + run.rejected + run.unknown
    cost = run.cpu_us_per_order.get("total")
    return {
        "shards": str(run.shards or ""),
        "load": run.load,
        "orders/s": f"{run.orders_per_s:,.0f}",
        "p50 ms": f"{run.latency_ms['p50']:,.1f}",
        "p99 ms": f"{run.latency_ms['p99']:,.1f}",
        "failed": f"{failed / (run.orders or 1):.1%}",
        "CPU µs": "" if cost is None else f"{cost:,.0f}",
        "checks": "ok" if run.ok else "FAILED",
    }
