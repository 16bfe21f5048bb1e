"""The report of a chaos run: faults, recovery times, outcomes, and the results of the checks."""

from __future__ import annotations

import threading
import time
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, Protocol, Self

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.markup import escape
from rich.table import Table

from raytx.loadgen.chaos.fault_plan import Kind
from raytx.loadgen.chaos.inject import LOSES_DRIVER, InjectedFault
from raytx.loadgen.chaos.load_process import LoadProcess

TERMINAL_S_MAX = 10.0


class Checked(Protocol):
    """The result of an audit or of a check."""

    @property
    def ok(self) -> bool:
        """Return whether it found no violation."""

    def to_json(self) -> dict[str, Any]:
        """Return plain data."""


class Load(Protocol):
    """The part of the load that a report needs; `LoadProcess` is one."""

    starts: int

    def total(self) -> Counter[str]:
        """Return the number of orders by outcome."""

    def aborted_by_code(self) -> Counter[str]:
        """Return the number of aborts by code."""


@dataclass(slots=True)
class CampaignResult:
    """The result of a run after all faults were healed.

    Attributes:
        terminal_s: from the last heal until no transaction was open; None: some still were.
        placed_s: seconds during which orders were placed, outages included.
        checks: results of audits and checks, by name.
        failures: other failures, for the user.
        counts: counts by name.
        terminal_s_max: the limit of `terminal_s`.
    """

    terminal_s: float | None
    placed_s: float
    checks: dict[str, Checked] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)
    terminal_s_max: float = TERMINAL_S_MAX


@dataclass(frozen=True, slots=True)
class RequiredFaults:
    """The faults that a run must have contained, since it proves nothing without them.

    Attributes:
        kills: killed processes; a whole deployment counts once.
        deployments: kills of the whole deployment.
        others: least number of faults of each of these kinds.
    """

    kills: int = 0
    deployments: int = 0
    others: Mapping[Kind, int] = field(default_factory=dict)


@dataclass(slots=True)
class ChaosReport:
    """A finished run.

    Attributes:
        seed: of the plan.
        replay: the command that repeats the plan.
        planned, done: number of steps.
        faults: all injected faults.
        placed_s: seconds during which orders were placed, outages included.
        outcomes: number of orders by outcome, from all driver processes, and of those repeated or
            cancelled on purpose.
        starts: how often the driver was started.
        terminal_s: from the last heal until no transaction was open; None: some still were.
        checks: results of audits and checks, by name.
        counts: other counts.
        failures: other failures, for the user.
        terminal_s_max: the limit of `terminal_s`.
    """

    seed: int
    replay: str
    planned: int
    done: int
    faults: Sequence[InjectedFault]
    placed_s: float
    outcomes: Mapping[str, int]
    aborted_by_code: Mapping[str, int]
    starts: int
    terminal_s: float | None
    checks: Mapping[str, Checked]
    required: RequiredFaults
    counts: Mapping[str, int] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    terminal_s_max: float = TERMINAL_S_MAX

    @classmethod
    def of(cls, load: Load, result: CampaignResult, **more: Any) -> Self:
        """Return the report of a run from its load and its result."""
        return cls(
            placed_s=result.placed_s,
            outcomes=load.total(),
            aborted_by_code=load.aborted_by_code(),
            starts=load.starts,
            terminal_s=result.terminal_s,
            terminal_s_max=result.terminal_s_max,
            checks=result.checks,
            counts=result.counts,
            failures=result.failures,
            **more,
        )

    @property
    def ok(self) -> bool:
        """Return whether all checks are ok, all transactions ended in time, no fault is missing."""
        return not self.all_failures()

    @property
    def orders(self) -> int:
        """Return the number of orders with an outcome."""
        return self.outcomes.get("COMMITTED", 0) + self.outcomes.get("ABORTED", 0)

    def all_failures(self) -> list[str]:
        """Return all failures as text."""
        found = list(self.failures)
        for name, check in self.checks.items():
            if not check.ok:
                found.append(f"{name}: {check.to_json().get('violations')} violations")
        if self.terminal_s is None:
            found.append("transactions were still open long after the last fault")
        elif self.terminal_s > self.terminal_s_max:
            found.append(
                f"the last transaction ended {self.terminal_s:.1f} s after the last fault; "
                f"at most {self.terminal_s_max:.0f} s are allowed"
            )
        hung = [
            fault
            for fault in self.faults
            if fault.waited and not fault.missed and fault.took_ms is None
        ]
        found += [
            f"step {fault.step}: no outcome followed {fault.kind} of {fault.actor}"
            for fault in hung
        ]
        return found + self._missing_faults()

    def _missing_faults(self) -> list[str]:
        kinds = Counter(fault.kind for fault in self.faults if not fault.missed)
        had = {
            "kills": (sum(fault.killed for fault in self.faults), self.required.kills),
            "kills of the whole deployment": (kinds[Kind.ALL], self.required.deployments),
            **{
                f"faults {kind}": (kinds[kind], number)
                for kind, number in self.required.others.items()
            },
        }
        return [
            f"it contained {found} {name}; {required} are required"
            for name, (found, required) in had.items()
            if found < required
        ]

    def to_json(self) -> dict[str, Any]:
        """Return plain data for `--json`."""
        return {
            "ok": self.ok,
            "failures": self.all_failures(),
            "seed": self.seed,
            "replay": self.replay,
            "steps": {"planned": self.planned, "done": self.done},
            "kills": sum(fault.killed for fault in self.faults),
            "kills_by_role": dict(Counter(fault.role for fault in self.faults if fault.killed)),
            "kills_by_kind": dict(
                Counter(str(fault.kind) for fault in self.faults if fault.killed)
            ),
            "other_faults": dict(
                Counter(
                    str(fault.kind)
                    for fault in self.faults
                    if not fault.killed and not fault.missed
                )
            ),
            "missed": dict(Counter(str(fault.kind) for fault in self.faults if fault.missed)),
            "recovery_ms": {name: spread(values) for name, values in self.recoveries().items()},
            "restart_ms": {name: spread(values) for name, values in self.restarts().items()},
            "terminal_s": None if self.terminal_s is None else round(self.terminal_s, 2),
            "orders": self.orders,
            "told": dict(self.outcomes),
            "aborted_by_code": dict(self.aborted_by_code),
            "placed_s": round(self.placed_s, 1),
            "orders_per_s": round(self.orders / max(self.placed_s, 1e-9), 1),
            "driver_lives": self.starts,
            "counted": dict(self.counts),
            "checks": {name: check.to_json() for name, check in self.checks.items()},
        }

    def recoveries(self) -> dict[str, list[float]]:
        """Return the ms from each kill of an actor to the first outcome that needed a successor.

        Returns:
            `all`, and of these: `one` for kills of a single actor, the same by role, and `together`
            for several actors killed at once.
        """
        found: dict[str, list[float]] = {"all": [], "together": [], "one": []}
        for fault in self.faults:
            if fault.killed and fault.took_ms is not None and fault.kind not in LOSES_DRIVER:
                groups = ["together"] if fault.kind is Kind.TOGETHER else ["one", fault.role]
                for group in ["all", *groups]:
                    found.setdefault(group, []).append(fault.took_ms)
        return found

    def restarts(self) -> dict[str, list[float]]:
        """Return the same for larger faults, by kind.

        It includes the start of another driver, or the time until Ray gives a node up.
        """
        by_kind: dict[str, list[float]] = {}
        for fault in self.faults:
            if fault.took_ms is not None and fault.kind in LOSES_DRIVER | {
                Kind.FAILOVER,
                Kind.ZOMBIE,
                Kind.PARTITION,
            }:
                by_kind.setdefault(str(fault.kind), []).append(fault.took_ms)
        return by_kind

    def render(self) -> RenderableType:
        """Return tables for a terminal."""
        data = self.to_json()
        parts: list[RenderableType] = [_kills(data), _times(data), _figures(data)]
        for name, check in self.checks.items():
            parts.append(f"{name} {'[green]ok[/green]' if check.ok else '[red]FAILED[/red]'}")
            parts += [f"  {escape(line)}" for line in _worst(check)]
        parts += [f"[red]{escape(failure)}[/red]" for failure in data["failures"]]
        verdict = "[bold green]held[/bold green]" if self.ok else "[bold red]FAILED[/bold red]"
        return Group(*parts, f"{verdict}: seed {self.seed}; repeat with: {self.replay}")


def spread(values: Iterable[float]) -> dict[str, float]:
    """Return median, 99th percentile, maximum and number of values."""
    order = sorted(values)
    if not order:
        return {"n": 0}
    at = {
        name: order[min(int(share * len(order)), len(order) - 1)]
        for name, share in (("median", 0.5), ("p99", 0.99))
    }
    return {
        "n": len(order),
        **{name: round(value, 1) for name, value in at.items()},
        "max": round(order[-1], 1),
    }


def _worst(check: Checked) -> list[str]:
    """Return the first and the worst violation of each kind, as the check reports them."""
    data = check.to_json()
    broken = [
        f"{name} {one['first']} (worst: {one['worst']})"
        for name, one in data.get("findings", {}).items()
    ]
    return broken + [
        str(data[name]) for name in ("first_violation", "worst_violation") if data.get(name)
    ]


def _kills(data: Mapping[str, Any]) -> Table:
    table = Table("kills of", "number", title=f"{data['kills']} kills", title_justify="left")
    for name, number in sorted(data["kills_by_role"].items()):
        table.add_row(name, str(number))
    table.add_section()
    for name, number in sorted(data["kills_by_kind"].items()):
        table.add_row(f"by {name}", str(number))
    for name, number in sorted(data["other_faults"].items()):
        table.add_row(f"other: {name}", str(number))
    for name, number in sorted(data["missed"].items()):
        table.add_row(f"missed: {name}", str(number))
    return table


def _times(data: Mapping[str, Any]) -> Table:
    table = Table("from the kill to the first outcome, ms", "n", "median", "p99", "max")
    for group in ("recovery_ms", "restart_ms"):
        for name, values in data[group].items():
            if values["n"]:
                table.add_row(
                    name,
                    str(values["n"]),
                    *(f"{values[part]:,.0f}" for part in ("median", "p99", "max")),
                )
        table.add_section()
    return table


def _figures(data: Mapping[str, Any]) -> Table:
    table = Table("what", "value")
    table.add_row(
        "orders with an outcome",
        f"{data['orders']:,} ({data['orders_per_s']:,}/s over {data['placed_s']:,} s)",
    )
    table.add_row(
        "outcomes", "  ".join(f"{name} {number:,}" for name, number in sorted(data["told"].items()))
    )
    table.add_row(
        "aborts",
        "  ".join(f"{code} {number:,}" for code, number in data["aborted_by_code"].items()),
    )
    ended = (
        "never" if data["terminal_s"] is None else f"{data['terminal_s']} s after the last fault"
    )
    table.add_row("all transactions ended", ended)
    table.add_row("steps", f"{data['steps']['done']} of {data['steps']['planned']}")
    table.add_row(
        "counted",
        "  ".join(
            f"{name.replace('_', ' ')} {number:,}" for name, number in data["counted"].items()
        ),
    )
    table.add_row("starts of the driver", str(data["driver_lives"]))
    return table


SHOWN = 12


class ChaosView:
    """A context manager.

    Args:
        console: shows the faults; one that writes to stderr.
        steps: number of steps.
        load: load whose progress is shown.
    """

    def __init__(self, console: Console, steps: int, load: LoadProcess | None) -> None:
        self._console, self._steps, self._load = console, steps, load
        self._began_s = time.monotonic()
        self._recent: deque[InjectedFault] = deque(maxlen=SHOWN)
        self._kills: Counter[str] = Counter()
        self._number, self._doing = 0, ""
        self._seen: set[int] = set()
        self._lock = threading.Lock()
        self._live = Live(
            get_renderable=self._render, console=console, refresh_per_second=4, transient=True
        )

    def __enter__(self) -> Self:
        if self._console.is_terminal:
            self._live.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        where: TracebackType | None,
    ) -> None:
        if self._console.is_terminal:
            self._live.stop()

    def begin(self, number: int, doing: str) -> None:
        """Show the current step."""
        self._number, self._doing = number, doing

    def say(self, text: str) -> None:
        """Print a line."""
        self._console.print(
            f"{self._elapsed():7.1f} s  {text}", highlight=False, soft_wrap=True, markup=False
        )

    def tell(self, fault: InjectedFault) -> None:
        """Show a fault: the first call is its start, the second its recovery."""
        with self._lock:
            if id(fault) not in self._seen:
                self._seen.add(id(fault))
                self._recent.append(fault)
                self._kills[fault.role] += fault.killed
                return
        if not self._console.is_terminal:
            self.say(f"{fault.step:3d} of {self._steps}  {_words(fault)}")

    def _elapsed(self) -> float:
        return time.monotonic() - self._began_s

    def _render(self) -> RenderableType:
        with self._lock:
            recent, kills = list(self._recent), dict(self._kills)
        table = Table("step", "fault", "process", "first outcome after", expand=False)
        for fault in recent:
            took = "" if fault.took_ms is None else f"{fault.took_ms:,.0f} ms"
            table.add_row(
                str(fault.step), str(fault.kind), fault.actor, "missed" if fault.missed else took
            )
        step = f"step {self._number} of {self._steps}: {self._doing}"
        counts = ", ".join(f"{role} {number}" for role, number in sorted(kills.items()) if number)
        return Group(table, f"{self._elapsed():.0f} s  {step}", f"killed: {counts}", self._orders())

    def _orders(self) -> str:
        if self._load is None:
            return ""
        outcomes = self._load.total()
        return (
            f"orders: {outcomes['COMMITTED']:,} committed, {outcomes['ABORTED']:,} aborted, "
            f"{self._load.progress.in_flight:,} in flight"
        )


def _words(fault: InjectedFault) -> str:
    if fault.missed:
        return f"{fault.kind} of {fault.actor}: missed"
    took = (
        "no outcome followed"
        if fault.took_ms is None
        else f"first outcome after {fault.took_ms:,.0f} ms"
    )
    return f"{fault.kind} of {fault.actor}: {took}"
