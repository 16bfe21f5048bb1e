"""Compare two results as ratios, since a machine's speed may change from hour to hour."""

from collections.abc import Iterable
from typing import Any

from rich.console import Group, RenderableType
from rich.markup import escape
from rich.table import Table

from raytx.admin.number_text import plain_number
from raytx.loadgen.results.schema import LoadResult

# Settings that do not matter for a comparison.
IGNORED = frozenset({"data", "history"})


class RunComparison:
    def __init__(self, first: LoadResult, second: LoadResult) -> None:
        self._first = first
        self._second = second
        roles = sorted(first.cpu_us_per_order | second.cpu_us_per_order)
        a = _figures(first, roles)
        b = _figures(second, roles)
        self._rows = [(what, a[what], b[what]) for what in a if what in b]
        asked = _settings(first)
        asked_second = _settings(second)
        self.differing = {
            name: (asked.get(name), asked_second.get(name))
            for name in sorted((asked.keys() | asked_second.keys()) - IGNORED)
            if asked.get(name) != asked_second.get(name)
        }

    def to_json(self) -> dict[str, Any]:
        return {
            "runs": [self._first.run, self._second.run],
            "ok": [self._first.ok, self._second.ok],
            "differing_settings": {name: list(values) for name, values in self.differing.items()},
            "figures": {
                what: {"first": a, "second": b, "ratio": round(b / a, 4) if a else None}
                for what, a, b in self._rows
            },
        }

    def render(self) -> RenderableType:
        table = Table("what", f"A {self._first.run}", f"B {self._second.run}", "B / A")
        for what, a, b in self._rows:
            table.add_row(what, plain_number(a, 6), plain_number(b, 6), f"{b / a:.2f}" if a else "")
        notes = [
            escape(f"differs: {name}: {first} and {second}")
            for name, (first, second) in self.differing.items()
        ]
        notes += [
            f"[red]{name} is not ok: see its audit, history, refusals and notes[/red]"
            for name, result in (("A", self._first), ("B", self._second))
            if not result.ok
        ]
        return Group(table, *notes)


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
