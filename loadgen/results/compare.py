"""Compare results as ratios to the first, since a machine's speed may change from hour to hour."""

from collections.abc import Iterable, Sequence
from typing import Any

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from raytx.admin.number_text import plain_number
from raytx.loadgen.results.differences import differing_settings, differing_values, name_values
from raytx.loadgen.results.schema import LoadResult


class RunComparison:
    """`names` has the file of each result, which tells results with equal settings apart."""

    def __init__(self, results: Sequence[LoadResult], names: Sequence[str]) -> None:
        self._results = results
        self._names = names
        roles = sorted({role for result in results for role in result.cpu_us_per_order})
        figures = [_figures(result, roles) for result in results]
        common = (what for what in figures[0] if all(what in one for one in figures))
        self._rows = {what: [one[what] for one in figures] for what in common}
        self.differing = differing_settings(results)

    def to_json(self) -> dict[str, Any]:
        return {
            "runs": [result.run for result in self._results],
            "ok": [result.ok for result in self._results],
            "differing_settings": self.differing,
            "figures": {
                what: {"values": values, "ratios": [_ratio(one, values[0]) for one in values]}
                for what, values in self._rows.items()
            },
        }

    def render(self) -> RenderableType:
        headings = self._headings()
        table = Table("what", caption="in parentheses: the ratio to the first result")
        for heading in headings:
            table.add_column(Text(heading), justify="right", overflow="fold")
        for what, (first, *others) in self._rows.items():
            table.add_row(
                Text(what), plain_number(first, 6), *(_cell(one, first) for one in others)
            )
        failed = [
            Text(f"not ok: {' '.join(heading.split())}: {'; '.join(result.why_not_ok)}", "red")
            for heading, result in zip(headings, self._results, strict=True)
            if not result.ok
        ]
        return Group(table, *failed)

    def _headings(self) -> list[str]:
        differing = differing_values(self._results)
        headings = ["\n".join(name_values(differing, index)) for index in range(len(self._results))]
        return [
            heading if heading and headings.count(heading) == 1 else f"{name}\n{heading}".strip()
            for name, heading in zip(self._names, headings, strict=True)
        ]


def _ratio(value: float, first: float) -> float | None:
    return round(value / first, 4) if first else None


def _cell(value: float, first: float) -> str:
    return plain_number(value, 6) + (f" ({value / first:.2f})" if first else "")


def _figures(result: LoadResult, roles: Iterable[str]) -> dict[str, float]:
    found = {"committed/s": result.committed_per_s, "orders/s": result.orders_per_s}
    if result.capacity is not None:
        found["capacity/s"] = result.capacity.rate_per_s
    found |= {f"latency {name} ms": ms for name, ms in result.latency_ms.items()}
    by_outcome = {"committed": result.committed_latency_ms, "aborted": result.aborted_latency_ms}
    for outcome, latency_ms in by_outcome.items():
        for name, ms in (latency_ms or {}).items():
            if name in ("p50", "p99"):
                found[f"{outcome} {name} ms"] = ms
    found |= {f"retries of {name}": count for name, count in (result.step_retries or {}).items()}
    for fault in result.timeline:
        times_s = {"first commit": fault.first_commit_s, "backlog gone": fault.backlog_gone_s}
        where = f"{fault.fault} at {fault.begin_s:.0f} s"
        found |= {f"{where}: {name} s": s for name, s in times_s.items() if s is not None}
    found |= {f"CPU µs/order {role}": result.cpu_us_per_order.get(role, 0.0) for role in roles}
    for what in ("aborted", "rejected", "unknown"):
        found[f"{what} of 100"] = round(100 * getattr(result, what) / (result.orders or 1), 3)
    return found | {"repeats": result.repeats, "restarts": result.restarts}
