"""The results of a sweep: runs that differ in their load, shards, faults or other settings."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from raytx.admin.number_text import plural
from raytx.loadgen.results.differences import as_text, differing_values, name_values
from raytx.loadgen.results.fault_results import fault_rows, fault_table
from raytx.loadgen.results.schema import RESULT_SCHEMA, LoadResult

# The settings that `describe_run` names.
_LOAD_AND_SHARDS: Final = frozenset({"concurrency", "rate_per_s", "shards"})
# The places at which a long heading is broken in a terminal.
_BREAKS: Final = re.compile(r"(?<=\.)|_(?=ms$)|(?=/s$)| (?=p50)")
_OFTEN_EMPTY: Final = ("abort p50 ms", "retries")
# A whole number would misstate a lower rate by more than 5%.
_LOW_RATE_PER_S: Final = 10


@dataclass(frozen=True)
class Sweep:
    """`files` has the file of each run, which tells runs with equal settings apart."""

    runs: Sequence[LoadResult]
    files: Sequence[str] = ()

    @property
    def ok(self) -> bool:
        return all(run.ok for run in self.runs)

    @property
    def verdict(self) -> str:
        failed = sum(not run.ok for run in self.runs)
        if failed:
            return f"NOT OK: {failed} of {len(self.runs)} runs have failed"
        return f"audit ok, history ok in all {len(self.runs)} runs"

    @cached_property
    def varied(self) -> dict[str, list[Any]]:
        """The values of the settings that differ, other than the load and the shards."""
        differing = differing_values(self.runs)
        varied = {name: found for name, found in differing.items() if name not in _LOAD_AND_SHARDS}
        described = {tuple(name_values(differing, index)) for index in range(len(self.runs))}
        if len(described) < len(self.runs):
            has_own_files = len(set(self.files)) == len(self.runs)
            tokens = [run.run for run in self.runs]
            varied |= {"file": list(self.files)} if has_own_files else {"run": tokens}
        return varied

    def label(self, index: int, *, without: str = "") -> str:
        """Name the settings that set one run apart. `without` is a setting, or "load"."""
        run = self.runs[index]
        parts = []
        if len({one.shards for one in self.runs}) > 1:
            parts.append(plural(run.shards or 0, "shard"))
        if without != "load" and len({one.load for one in self.runs}) > 1:
            parts.append(run.load)
        others = {name: values for name, values in self.varied.items() if name != without}
        return ", ".join([*parts, *name_values(others, index)]) or describe_shards(run)

    def rows(self) -> list[dict[str, str]]:
        """Return the cells of each run, by column."""
        return [
            {
                "shards": str(run.shards or ""),
                "load": run.load,
                **{name: as_text(values[index]) for name, values in self.varied.items()},
                **_figures(run),
            }
            for index, run in enumerate(self.runs)
        ]

    def fault_rows(self) -> list[dict[str, str]]:
        return [
            {"run": self.label(index), **row}
            for index, run in enumerate(self.runs)
            for row in fault_rows(run.timeline)
        ]

    def failures(self) -> list[str]:
        return [
            f"{self.label(index)}: {failure}"
            for index, run in enumerate(self.runs)
            for failure in run.why_not_ok
        ]

    def notes(self) -> list[str]:
        return [
            f"{self.label(index)}: {note}"
            for index, run in enumerate(self.runs)
            for note in run.notes
            if note not in run.failures
        ]

    def to_json(self) -> dict[str, Any]:
        runs = [run.model_dump(mode="json", exclude_unset=True) for run in self.runs]
        return {"schema_version": RESULT_SCHEMA, "ok": self.ok, "runs": runs}

    def render(self) -> RenderableType:
        rows = self.rows()
        # A terminal has no room for the columns that tell nothing.
        shared = [name for name in ("shards", "load") if len({row[name] for row in rows}) == 1]
        empty = [name for name in _OFTEN_EMPTY if all(row[name] in ("-", "0") for row in rows)]
        names = [name for name in rows[0] if name not in (*shared, *empty)]
        first = self.runs[0]
        described = {"shards": describe_shards(first), "load": first.load}
        title = ", ".join(described[name] for name in shared)
        table = Table(title=title, title_justify="left", box=None, padding=(0, 0, 0, 1))
        for name in names:
            heading = _BREAKS.sub("\n", name)
            table.add_column(Text(heading), justify="right", overflow="fold")
        for row in rows:
            table.add_row(*(Text(row[name]) for name in names))
        faults = [fault_table(self.fault_rows())] if self.fault_rows() else []
        notes = (Text(f"note: {note}") for note in self.notes())
        failures = (Text(failure, "red") for failure in self.failures())
        verdict = Text(self.verdict, "bold green" if self.ok else "bold red")
        return Group(table, *faults, *notes, *failures, verdict)


def describe_run(run: LoadResult) -> str:
    return ", ".join(filter(None, (describe_shards(run), run.load)))


def describe_shards(run: LoadResult) -> str:
    return plural(run.shards, "shard") if run.shards else ""


def describe_rate(per_s: float) -> str:
    return f"{per_s:.1f}" if 0 < per_s < _LOW_RATE_PER_S else f"{per_s:,.0f}"


def _figures(run: LoadResult) -> dict[str, str]:
    cost = run.cpu_us_per_order.get("total")
    retries = run.step_retries
    return {
        "committed/s": describe_rate(run.committed_per_s),
        "p50 ms": _ms(run.latency_of_commits_ms, "p50"),
        "p99 ms": _ms(run.latency_of_commits_ms, "p99"),
        "failed": f"{run.failed_share:.1%}",
        "abort p50 ms": _ms(run.aborted_latency_ms or {}, "p50"),
        "retries": "-" if retries is None else f"{sum(retries.values()):,}",
        "CPU µs": "" if cost is None else f"{cost:,.0f}",
        "checks": "ok" if run.ok else "FAILED",
    }


def _ms(latency_ms: Mapping[str, float], percentile: str) -> str:
    return f"{latency_ms[percentile]:,.1f}" if percentile in latency_ms else "-"
