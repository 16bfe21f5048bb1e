"""Start each fault of a timeline when it is due, and find out afterwards whether it has struck."""

import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from math import inf
from typing import Final

from raytx.deploy.connection.attachment import Deployment
from raytx.deploy.connection.rehearsal import STRAGGLERS_S, count_strikes, end_fault, start_fault
from raytx.deploy.record import actor_named
from raytx.errors import RaytxError
from raytx.loadgen.clients.measurements import NS
from raytx.loadgen.timeline.schedule import ScheduledFault
from raytx.rpc.transport import service_actor
from raytx.wire.statuses import ActorStatus
from raytx.wire.timed_faults import FaultKind, TimedFault

# A start waits for actors that are frozen, which must not delay the other faults.
STARTS_AT_ONCE: Final = 16


@dataclass(slots=True)
class Injection:
    """What became of a scheduled fault.

    Attributes:
        actual: the fault with the times at which it was on, or None if it never began.
        problem: why it could not be started, or why its strikes could not be counted.
        replaced_s: when the successor of a killed actor began to serve, if that was seen.
    """

    scheduled: ScheduledFault
    actual: ScheduledFault | None = None
    strikes: int = 0
    problem: str = ""
    replaced_s: float = inf

    @property
    def is_cut_short(self) -> bool:
        """Whether the load ended before the fault's time was over."""
        if self.actual is None:
            return not self.problem
        return self.actual.end_s < self.scheduled.end_s

    @property
    def failure(self) -> str:
        """Why the fault fails the run, or "" if it has struck."""
        if self.strikes:
            return ""
        subject = f"the fault {self.scheduled}"
        if self.actual and self.problem:
            return f"{subject} began, but its strikes cannot be counted: {self.problem}"
        return f"{subject} did not strike: {self._why_missed()}"

    def _why_missed(self) -> str:
        if self.problem:
            return self.problem
        if self.actual is None:
            return "the load had ended by then: give --duration, or more --orders"
        return "it hit no step or message: check that the orders use that actor, or raise the rate"


class Injector:
    """`seed` is that of the simulated failures, and `say` prints a line."""

    def __init__(
        self,
        deployment: Deployment,
        timeline: Sequence[ScheduledFault],
        seed: int,
        say: Callable[[str], None],
    ) -> None:
        self._deployment = deployment
        self._say = say
        self._begin_ns = 0
        self._over = threading.Event()
        self.injections = [Injection(fault) for fault in timeline]
        self._timed = [self._as_timed(fault, seed) for fault in timeline]

    @contextmanager
    def running(self, begin_ns: int) -> Iterator[None]:
        """Follow the timeline from `begin_ns` (`time.perf_counter_ns`) until the block ends."""
        self._begin_ns = begin_ns
        thread = threading.Thread(target=self._follow, name="raytx-timeline", daemon=True)
        thread.start()
        try:
            yield
        finally:
            self._over.set()
            thread.join()
            for injection, timed in zip(self.injections, self._timed, strict=True):
                self._end(injection, timed)
            # A second interrupt discards the result, so it must not wait for the counts.
            if not isinstance(sys.exception(), KeyboardInterrupt):
                for injection, timed in zip(self.injections, self._timed, strict=True):
                    self._count(injection, timed)

    def note_successors(self, statuses: Sequence[ActorStatus]) -> None:
        now_s = self._now_s()
        serving_s = {one.name: now_s - one.serving_ms / 1_000 for one in statuses if one.serving_ms}
        for injection, timed in zip(self.injections, self._timed, strict=True):
            actual = injection.actual
            since_s = serving_s.get(timed.actor, 0.0)
            if actual and actual.kind is FaultKind.KILL and since_s > actual.end_s:
                injection.replaced_s = min(injection.replaced_s, since_s)

    def _as_timed(self, fault: ScheduledFault, seed: int) -> TimedFault:
        is_simulated = fault.kind is FaultKind.SIMULATED
        name = service_actor(fault.actor) if is_simulated else fault.actor
        values = {"seed": seed, **fault.values} if is_simulated else {}
        actor = actor_named(self._deployment.record, name)
        return TimedFault(uuid.uuid4().hex, actor, fault.kind, values)

    def _follow(self) -> None:
        with ThreadPoolExecutor(STARTS_AT_ONCE, "raytx-fault") as pool:
            for injection, timed in zip(self.injections, self._timed, strict=True):
                if self._over.wait(max(0.0, injection.scheduled.begin_s - self._now_s())):
                    return
                pool.submit(self._start, injection, timed)

    def _start(self, injection: Injection, timed: TimedFault) -> None:
        fault = injection.scheduled
        called_s = self._now_s()
        is_kill = fault.kind is FaultKind.KILL
        if not is_kill and called_s >= fault.end_s:
            injection.problem = "its time was over before it could begin: make it longer"
            return
        try:
            start_fault(self._deployment, timed, 1.0 if is_kill else fault.end_s - called_s)
        except RaytxError as error:
            injection.problem = error.message
            return
        if is_kill:
            # A slow answer has only waited for other actors.
            answered_s = self._now_s()
            killed_s = answered_s if answered_s - called_s < STRAGGLERS_S else called_s
            injection.actual = replace(fault, begin_s=killed_s, end_s=killed_s)
        else:
            injection.actual = replace(fault, begin_s=called_s)
        self._say(f"fault {fault}")

    def _end(self, injection: Injection, timed: TimedFault) -> None:
        actual = injection.actual
        now_s = self._now_s()
        # A start that has failed may have taken effect all the same.
        if (actual or injection.problem) and now_s < injection.scheduled.end_s:
            # If the deployment is out of reach, it still ends the fault in time.
            with suppress(RaytxError):
                end_fault(self._deployment, timed)
            injection.actual = actual and replace(actual, end_s=now_s)

    def _count(self, injection: Injection, timed: TimedFault) -> None:
        if injection.actual is None:
            return
        try:
            injection.strikes = count_strikes(self._deployment, timed)
        except RaytxError as error:
            injection.problem = error.message

    def _now_s(self) -> float:
        return (time.perf_counter_ns() - self._begin_ns) / NS
