"""`raytx load --chaos PLAN`: inject faults into actors while this process places orders.

Faults are limited to actors, because this process would not survive the loss of the Ray head or the
supervisor. `raytx chaos` uses a separate driver process to cover those faults.
"""

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Self

from rich.console import Console
from rich.markup import escape

from raytx.deploy.connection.attachment import Deployment
from raytx.errors import invalid_input
from raytx.loadgen.chaos.fault_plan import (
    DISK_KINDS,
    ON_ACTORS,
    FaultPlan,
    make_plan,
    parse_kinds,
    refuse_file_faults,
)
from raytx.loadgen.chaos.find_processes import Targets
from raytx.loadgen.chaos.inject import FaultInjector, has_strace, ray_kill
from raytx.loadgen.chaos.recovery_times import (
    OUTCOME_S_MAX,
    InjectedFault,
    Kill,
    Load,
    RecoveryTimer,
)
from raytx.loadgen.chaos.report import ChaosView, kills_by_role, spread
from raytx.loadgen.clients.arrivals import SECONDS_MAX


@dataclass(frozen=True, slots=True)
class PlanText:
    """The plan of `--chaos`: any part of `seed=7,seconds=30,faults=kill+stop`, or `usual`."""

    seed: int = 1
    seconds: float = 60.0
    faults: str | None = None

    @classmethod
    def parse(cls, text: str) -> Self:
        values: dict[str, Any] = {}
        kinds: dict[str, Callable[[str], Any]] = {
            "seed": int,
            "seconds": float,
            "faults": lambda faults: faults.replace("+", ","),
        }
        parts = [] if text == "usual" else text.split(",")
        for part in parts:
            name, _, value = part.strip().partition("=")
            try:
                values[name] = kinds[name](value)
            except KeyError, ValueError:
                raise invalid_input(
                    f"--chaos: {part!r} is not of the form seed=7, seconds=30 or faults=kill+stop"
                ) from None
        parse_kinds(values.get("faults"), ON_ACTORS)
        found = cls(**values)
        if not 0 <= found.seconds <= SECONDS_MAX:
            raise invalid_input(
                f"--chaos: seconds must be from 0 to {SECONDS_MAX:,}; got {found.seconds}"
            )
        return found

    def plan(self, actors: list[str], *, has_files: bool = True) -> FaultPlan:
        named = parse_kinds(self.faults, ON_ACTORS)
        if not has_files:
            refuse_file_faults(named or ())
        usual = ON_ACTORS if has_files and has_strace() else ON_ACTORS - DISK_KINDS
        return make_plan(self.seed, self.seconds, actors, named or usual)


@dataclass(slots=True)
class ChaosSummary:
    plan: FaultPlan | None = None
    faults: list[InjectedFault] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    def to_json(self) -> dict[str, Any]:
        killed = [fault for fault in self.faults if fault.killed]
        exact = [s.took_ms for s in killed if s.took_ms is not None and s.role in ("log", "shard")]
        return {
            "seed": None if self.plan is None else self.plan.seed,
            "kills": len(killed),
            "kills_by_role": dict(Counter(fault.role for fault in killed)),
            "recovery_ms": spread(exact),
            "failures": self.failures,
        }

    def render(self) -> str:
        data = self.to_json()
        times = "  ".join(f"{name} {value}" for name, value in data["recovery_ms"].items())
        text = f"chaos seed {data['seed']}: {data['kills']} kills ({kills_by_role(self.faults)})"
        waited = f"ms from the kill of a log or shard to the first outcome: {times}"
        return "\n".join(
            [text, waited, *(f"[red]{escape(failure)}[/red]" for failure in self.failures)]
        )


class InProcessLoad(Load):
    """A load that runs in this process. The driver reports outcomes to `watch`."""

    def __init__(self, deployment: Deployment) -> None:
        super().__init__()
        self._deployment = deployment
        self._recoveries = RecoveryTimer(deployment.settings.shards, self._on_recovery)

    def watch(self, key: str, began_ns: int, ended_ns: int) -> None:
        """Observe an outcome and its times from the driver.

        The driver uses `time.perf_counter_ns`, which is the monotonic clock on Linux.
        """
        self._recoveries.see(key, began_ns, ended_ns, committed=True)
        if not self._placing:
            with self._changing():
                self._placing = True

    def wait_begun(self) -> None:
        self._wait(lambda: self._placing, None)

    def end(self) -> None:
        with self._changing():
            self._ended = True

    def ray_kill(self, actor: str) -> int:
        return ray_kill(self._deployment, actor)

    def _watch(self, kill: Kill) -> None:
        self._recoveries.add(kill)

    def _on_recovery(self, kill: Kill, took_ms: float) -> None:
        with self._changing():
            self._took_ms[kill.number] = took_ms


@contextmanager
def inject_during_load(
    text: str, deployment: Deployment, console: Console
) -> Iterator[tuple[InProcessLoad, ChaosSummary]]:
    targets = Targets(deployment.data_dir)
    plan = PlanText.parse(text).plan(targets.actors(), has_files=not targets.place.is_shared)
    load = InProcessLoad(deployment)
    summary = ChaosSummary(plan)
    console.print(f"chaos seed {plan.seed}: {plan}", highlight=False, soft_wrap=True)
    view = ChaosView(console, len(plan.steps), None)
    over = threading.Event()
    injector = FaultInjector(targets, load, lambda: None, view.show)
    summary.faults = injector.faults

    def inject_plan() -> None:
        load.wait_begun()
        for step in plan.steps:
            if over.is_set():
                return
            if any(fault.hung for fault in injector.inject(step)) and not over.is_set():
                summary.failures.append(
                    f"no outcome arrived within {OUTCOME_S_MAX:.0f} s after {step}"
                )

    thread = threading.Thread(target=inject_plan, name="fault-injector", daemon=True)
    thread.start()
    try:
        yield load, summary
    finally:
        over.set()
        injector.heal()
        load.end()
        thread.join()
