"""Compare results as ratios to the first, since a machine's speed may change from hour to hour."""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from raytx.admin.number_text import plain_number
from raytx.limits import clipped
from raytx.loadgen.results.schema import LoadResult

# Settings that do not matter for a comparison.
IGNORED: Final = frozenset({"data", "history"})
_SETTING_CHARS_MAX: Final = 60


class RunComparison:
    """`names` has the file of each result, which tells results with equal settings apart."""

    def __init__(self, results: Sequence[LoadResult], names: Sequence[str]) -> None:
        self._results = results
        self._names = names
        roles = sorted({role for result in results for role in result.cpu_us_per_order})
        figures = [_figures(result, roles) for result in results]
        common = (what for what in figures[0] if all(what in one for one in figures))
        self._rows = {what: [one[what] for one in figures] for what in common}
        settings = [_settings(result) for result in results]
        names_of_settings = sorted({name for one in settings for name in one} - IGNORED)
        values = {name: [one.get(name) for one in settings] for name in names_of_settings}
        self.differing = {
            name: found for name, found in values.items() if found.count(found[0]) < len(found)
        }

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
            Text(f"not ok: {' '.join(heading.split())}: see its audit, history and notes", "red")
            for heading, result in zip(headings, self._results, strict=True)
            if not result.ok
        ]
        return Group(table, *failed)

    def _headings(self) -> list[str]:
        headings = [
            "\n".join(
                clipped(f"{name} {values[index]}", _SETTING_CHARS_MAX)
                for name, values in self.differing.items()
                if values[index] is not None
            )
            for index in range(len(self._results))
        ]
        return [
            heading if heading and headings.count(heading) == 1 else f"{name}\n{heading}".strip()
            for name, heading in zip(self._names, headings, strict=True)
        ]


def _ratio(value: float, first: float) -> float | None:
    return round(value / first, 4) if first else None


def _cell(value: float, first: float) -> str:
    return plain_number(value, 6) + (f" ({value / first:.2f})" if first else "")


def _settings(result: LoadResult) -> dict[str, Any]:
    settings = dict(result.settings)
    return {**settings.pop("deployment", {}), **settings, "seed": result.seed}


def _figures(result: LoadResult, roles: Iterable[str]) -> dict[str, float]:
    found = {"orders/s": result.orders_per_s}
    if result.capacity is not None:
        found["capacity/s"] = result.capacity.rate_per_s
    found |= {f"latency {name} ms": ms for name, ms in result.latency_ms.items()}
    found |= {f"CPU µs/order {role}": result.cpu_us_per_order.get(role, 0.0) for role in roles}
    for what in ("aborted", "rejected", "unknown"):
        found[f"{what} of 100"] = round(100 * getattr(result, what) / (result.orders or 1), 3)
    return found | {"repeats": result.repeats, "restarts": result.restarts}
