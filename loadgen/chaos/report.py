"""The report of a chaos run: faults, recovery times, outcomes, and the results of the checks."""

import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, Self

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.markup import escape
from rich.table import Table

from raytx.loadgen.chaos.fault_plan import LOSES_DRIVER, OUTSIDE, TOTAL, FaultKind
from raytx.loadgen.chaos.load_process import LoadProcess
from raytx.loadgen.chaos.recovery_times import InjectedFault
from raytx.loadgen.checker.report import Invariant, verdict

TERMINAL_S_MAX = 10.0


class Checked(Protocol):
    @property
    def ok(self) -> bool: ...

    def to_json(self) -> dict[str, Any]: ...


@dataclass(frozen=True, slots=True)
class RequiredFaults:
    """The minimum numbers of faults that make a run meaningful.

    Killing a whole deployment counts as one kill.
    """

    kills: int = 0
    deployments: int = 0
    others: Mapping[FaultKind, int] = field(default_factory=dict)


@dataclass(slots=True)
class ChaosReport:
    """The result of a chaos run. `failures` lists the problems that no checker reports.

    Attributes:
        planned: the number of planned steps.
        done: the number of steps that were carried out.
        starts: how often the driver was started.
        placed_s: the time spent placing orders, including outages.
        outcomes: the outcomes, including those of deliberately repeated or cancelled orders.
        terminal_s: the time from the last heal until no transaction was open, or None if some
            transactions stayed open.
    """

    seed: int
    replay: str
    planned: int
    faults: Sequence[InjectedFault]
    done: int = 0
    placed_s: float = 0.0
    outcomes: Mapping[str, int] = field(default_factory=dict)
    aborted_by_code: Mapping[str, int] = field(default_factory=dict)
    starts: int = 0
    terminal_s: float | None = None
    checks: dict[str, Checked] = field(default_factory=dict)
    required: RequiredFaults = field(default_factory=RequiredFaults)
    counts: dict[str, int] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    terminal_s_max: float = TERMINAL_S_MAX

    @property
    def ok(self) -> bool:
        return not self.all_failures()

    @property
    def orders(self) -> int:
        return self.outcomes.get("COMMITTED", 0) + self.outcomes.get("ABORTED", 0)

    def all_failures(self) -> list[str]:
        found = list(self.failures)
        for name, check in self.checks.items():
            if not check.ok:
                found.append(f"{name}: {_what_failed(check.to_json())}")
        if self.terminal_s is None:
            found.append("transactions were still open long after the last fault")
        elif self.terminal_s > self.terminal_s_max:
            found.append(
                f"the last transaction ended {self.terminal_s:.1f} s after the last fault; "
                f"at most {self.terminal_s_max:.0f} s are allowed"
            )
        found += [
            f"step {fault.step}: no outcome followed {fault.kind} of {fault.actor}"
            for fault in self.faults
            if fault.hung
        ]
        return found + self._missing_faults()

    def _missing_faults(self) -> list[str]:
        kinds = Counter(fault.kind for fault in self.faults if not fault.missed)
        required = self.required
        had = [
            ("kills", sum(fault.killed for fault in self.faults), required.kills),
            (
                "kills of the whole deployment",
                sum(kinds[kind] for kind in TOTAL),
                required.deployments,
            ),
            *((f"faults {kind}", kinds[kind], least) for kind, least in required.others.items()),
        ]
        return [
            f"the run had {found} {name}, but at least {least} are required"
            for name, found, least in had
            if found < least
        ]

    def to_json(self) -> dict[str, Any]:
        killed = [fault for fault in self.faults if fault.killed]
        others = [fault for fault in self.faults if not fault.killed and not fault.missed]
        return {
            "ok": self.ok,
            "failures": self.all_failures(),
            "seed": self.seed,
            "replay": self.replay,
            "steps": {"planned": self.planned, "done": self.done},
            "kills": len(killed),
            "kills_by_role": dict(Counter(fault.role for fault in killed)),
            "kills_by_kind": dict(Counter(str(fault.kind) for fault in killed)),
            "other_faults": dict(Counter(str(fault.kind) for fault in others)),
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

        The times are grouped. The group `all` is divided into `together` (several actors killed at
        once) and `one` (a single actor), and `one` is further divided by role.
        """
        found: dict[str, list[float]] = {"all": [], "together": [], "one": []}
        for fault in self.faults:
            if fault.killed and fault.took_ms is not None and fault.kind not in LOSES_DRIVER:
                groups = ["together"] if fault.kind is FaultKind.TOGETHER else ["one", fault.role]
                for group in ["all", *groups]:
                    found.setdefault(group, []).append(fault.took_ms)
        return found

    def restarts(self) -> dict[str, list[float]]:
        """Return the recovery times of the larger faults, by kind of fault.

        These times include the startup of the driver or node.
        """
        by_kind: dict[str, list[float]] = {}
        for fault in self.faults:
            if fault.took_ms is not None and fault.kind in LOSES_DRIVER | OUTSIDE:
                by_kind.setdefault(str(fault.kind), []).append(fault.took_ms)
        return by_kind

    def render(self) -> RenderableType:
        data = self.to_json()
        parts: list[RenderableType] = [_kills(data), _times(data), _totals(data)]
        for name, check in self.checks.items():
            parts.append(verdict(name, ok=check.ok))
            parts += [f"  {escape(line)}" for line in _worst(check)]
        parts += [f"[red]{escape(failure)}[/red]" for failure in data["failures"]]
        result = "[bold green]held[/bold green]" if self.ok else "[bold red]FAILED[/bold red]"
        return Group(*parts, f"{result}: seed {self.seed}; repeat with: {self.replay}")


def spread(values: Iterable[float]) -> dict[str, float]:
    """Return median, 99th percentile, maximum and number of values."""
    order = sorted(values)
    if not order:
        return {"n": 0}
    count = len(order)
    at = {"median": order[count // 2], "p99": order[int(0.99 * count)], "max": order[-1]}
    return {"n": count} | {name: round(value, 1) for name, value in at.items()}


def kills_by_role(faults: Iterable[InjectedFault]) -> str:
    kills = Counter(fault.role for fault in faults if fault.killed)
    return ", ".join(f"{role} {number}" for role, number in sorted(kills.items()))


def _worst(check: Checked) -> list[str]:
    data = check.to_json()
    broken = [
        f"{name} {finding['first']} (worst: {finding['worst']})"
        for name, finding in data.get("findings", {}).items()
    ]
    return broken + [
        str(data[name]) for name in ("first_violation", "worst_violation") if data.get(name)
    ]


def _kills(data: Mapping[str, Any]) -> Table:
    table = Table("kills of", "number", title=f"{data['kills']} kills", title_justify="left")
    for name, number in sorted(data["kills_by_role"].items()):
        table.add_row(name, str(number))
    table.add_section()
    groups = {"kills_by_kind": "by", "other_faults": "other:", "missed": "missed:"}
    for group, prefix in groups.items():
        for name, number in sorted(data[group].items()):
            table.add_row(f"{prefix} {name}", str(number))
    return table


def _times(data: Mapping[str, Any]) -> Table:
    table = Table("from the kill to the first outcome, ms", "n", "median", "p99", "max")
    for group in ("recovery_ms", "restart_ms"):
        for name, values in data[group].items():
            if values["n"]:
                times = (f"{values[part]:,.0f}" for part in ("median", "p99", "max"))
                table.add_row(name, str(values["n"]), *times)
        table.add_section()
    return table


def _totals(data: Mapping[str, Any]) -> Table:
    def listed(counts: Iterable[tuple[str, int]]) -> str:
        return "  ".join(f"{name} {number:,}" for name, number in counts)

    rate = f"{data['orders_per_s']:,}/s over {data['placed_s']:,} s"
    terminal_s = data["terminal_s"]
    rows = {
        "orders with an outcome": f"{data['orders']:,} ({rate})",
        "outcomes": listed(sorted(data["told"].items())),
        "aborts": listed(data["aborted_by_code"].items()),
        "all transactions ended": (
            "never" if terminal_s is None else f"{terminal_s} s after the last fault"
        ),
        "steps": f"{data['steps']['done']} of {data['steps']['planned']}",
        "counted": listed(data["counted"].items()).replace("_", " "),
        "starts of the driver": str(data["driver_lives"]),
    }
    table = Table("what", "value")
    for row in rows.items():
        table.add_row(*row)
    return table


class ChaosView:
    """Shows the faults as they happen: in a live table on a terminal, or else line by line."""

    _SHOWN = 12

    def __init__(self, console: Console, steps: int, load: LoadProcess | None) -> None:
        self.faults: list[InjectedFault] = []
        self._console = console
        self._steps = steps
        self._load = load
        self._began_s = time.monotonic()
        self._number = 0
        self._doing = ""
        self._live = Live(
            get_renderable=self._render, console=console, refresh_per_second=4, transient=True
        )

    def __enter__(self) -> Self:
        self._began_s = time.monotonic()
        if self._console.is_terminal:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._live.stop()

    def begin(self, number: int, doing: str) -> None:
        self._number = number
        self._doing = doing

    def say(self, text: str) -> None:
        line = f"{time.monotonic() - self._began_s:7.1f} s  {text}"
        self._console.print(line, highlight=False, soft_wrap=True, markup=False)

    def show(self, fault: InjectedFault) -> None:
        """Show a fault. This is called when the fault starts, and again after the recovery."""
        if fault not in self.faults:
            self.faults.append(fault)
        elif not self._console.is_terminal:
            took = "no outcome followed"
            if fault.took_ms is not None:
                took = f"first outcome after {fault.took_ms:,.0f} ms"
            result = f"{fault.kind} of {fault.actor}: {'missed' if fault.missed else took}"
            self.say(f"{fault.step:3d} of {self._steps}  {result}")

    def _render(self) -> RenderableType:
        faults = list(self.faults)
        table = Table("step", "fault", "process", "first outcome after", expand=False)
        for fault in faults[-self._SHOWN :]:
            took = "" if fault.took_ms is None else f"{fault.took_ms:,.0f} ms"
            table.add_row(
                str(fault.step), str(fault.kind), fault.actor, "missed" if fault.missed else took
            )
        elapsed_s = time.monotonic() - self._began_s
        step = f"{elapsed_s:.0f} s  step {self._number} of {self._steps}: {self._doing}"
        lines = [step, f"killed: {kills_by_role(faults)}"]
        if self._load is not None:
            outcomes = self._load.total()
            in_flight = self._load.progress.in_flight
            ended = f"{outcomes['COMMITTED']:,} committed, {outcomes['ABORTED']:,} aborted"
            lines.append(f"orders: {ended}, {in_flight:,} in flight")
        return Group(table, *lines)


def _what_failed(result: Mapping[str, Any]) -> str:
    """Tell a broken guarantee from a run that a slow machine has left too small.

    Both count as failed, so the command exits with 1.
    """
    count = result["violations"]
    worst = result.get("worst") or result.get("worst_violation")
    if result.get("by_invariant", {}).get(Invariant.ENOUGH) == count:
        return f"no guarantee was broken, but the run tested too little ({worst}): raise --minutes"
    return f"{count} violations" + (f", such as {worst}" if worst else "")
