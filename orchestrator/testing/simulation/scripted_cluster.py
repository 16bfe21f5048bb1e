"""A cluster without random faults, in which a scenario or the crash sweep decides what happens."""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from operator import itemgetter
from typing import TypeVar

from raytx.orchestrator.core.records import (
    AppendResult,
    AppendStatus,
    Begun,
    Decided,
    Parked,
    Record,
    Staged,
    Woken,
)
from raytx.orchestrator.core.settings import FaultSettings
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.testing.simulation.cluster import SimulatedCluster, describe_error
from raytx.orchestrator.testing.simulation.fault_options import Options
from raytx.orchestrator.testing.simulation.process import Message
from raytx.orchestrator.testing.simulation.schedule import SLICE_MS, settle
from raytx.orchestrator.testing.simulation.seeded_random import SeededRandom
from raytx.orchestrator.testing.simulation.storage import InitialState
from raytx.orchestrator.testing.simulation.workload import Signal

EVERY_ROLE = "*"
MESSAGE_FAULTS = ("lose", "double", "swap", "late")
# Longer than every timeout
LATE_MS = 60_000
# Shorter delays pass in simulated time, with all their timers and polls
_SKIP_MS_MIN = 120_000
_MISTAKES = (ErrorCode.FLOW_FAILED, ErrorCode.REPLAY, ErrorCode.BUILDER_FAILED)

Milestone = Begun | Staged | Woken


@dataclass(frozen=True, slots=True)
class Crash:
    """A crash at the n-th point that matches; an empty field matches every point."""

    role: str
    when: str
    nth: int
    what: str
    power: bool


@dataclass(frozen=True, slots=True)
class MessageFault:
    """A fault of the n-th message that matches; an empty field matches every message."""

    fault: str
    method: str
    to: str
    nth: int


@dataclass(frozen=True, slots=True)
class ProviderFault:
    """A fault of the n-th request that a service's `async def` handlers send."""

    service: str
    fault: str
    nth: int
    after_ms: int


Fault = Crash | MessageFault | ProviderFault
F = TypeVar("F", bound=Fault)


class ScriptedCluster(SimulatedCluster):
    """Injects the given faults and refusals, and reports each durable start, stage and wake.

    Attributes:
        pending: for each fault, how many more matches it needs.
        points: the names of the crash points that were passed since the boot.
        messages: how many were sent since the boot.
        on_milestone: observers, which get the transaction's key and the record.
        mistakes: errors of flows and request builders, each with the length of the trace when the
            log first stored it.
    """

    def __init__(
        self,
        initial: InitialState,
        faults: Sequence[Fault],
        refusing: Iterable[str],
        refusals: Mapping[str, str],
        shards: int = 1,
    ) -> None:
        super().__init__(initial, Options(shards=shards, in_doubt_after_ms=2_000), SeededRandom(1))
        self.service_faults = dict.fromkeys(refusing, FaultSettings(decline=1.0))
        self.refusals = refusals
        self.pending = {fault: fault.nth for fault in faults}
        self.points: list[str] = []
        self.messages = 0
        self.on_milestone: list[Callable[[str, Milestone], None]] = []
        self.mistakes: dict[str, int] = {}
        self._reported: set[tuple[str, type, int]] = set()
        # Actions by their wall-clock time, in order
        self._alarms: list[tuple[int, Callable[[], None]]] = []
        self.on_stored.append(self._report_milestones)
        self.on_stored.append(self._note_mistakes)

    def boot(self) -> None:
        super().boot()
        self.watched = True

    def finish(self) -> None:
        """Run until everything has ended, also after late messages, and check every guarantee."""
        settle(self)
        if any(isinstance(one, MessageFault) and one.fault == "late" for one in self.pending):
            self.run_until(self.now_ms + LATE_MS)
            settle(self)

    def due(self, kind: type[F], matches: Callable[[F], bool]) -> Iterator[F]:
        """Count a match for each pending fault of a kind, and yield those that happen now."""
        for fault, left in self.pending.items():
            if left and isinstance(fault, kind) and matches(fault):
                self.pending[fault] = left - 1
                if left == 1:
                    yield fault

    def provider_fault(self, service: str, _call_ms_max: int) -> tuple[str, int]:
        found = next(self.due(ProviderFault, lambda one: one.service == service), None)
        return (found.fault, found.after_ms) if found else ("", 0)

    def send_event(self, signal: Signal, after_ms: int = 0) -> None:
        self.plan_by_wall_clock(after_ms, lambda: self.client.signal(signal))

    def plan_by_wall_clock(self, after_ms: int, action: Callable[[], None]) -> None:
        """Like `plan`, but a long delay is skipped while no transaction is awake."""
        if after_ms < _SKIP_MS_MIN:
            self.plan(after_ms, action)
            return
        if not self._alarms:
            self.plan(SLICE_MS, self._advance_wall_clock)
        insort(self._alarms, (self.wall_ms + after_ms, action), key=itemgetter(0))

    def kill(self, role: str, *, power: bool) -> None:
        """Crash a role, or the whole deployment, as soon as the running process has finished."""

        def crash() -> None:
            for process in list(self.roles.values()):
                if process.role != "client" and role in (process.role, EVERY_ROLE):
                    self.crash(process, "crashed")

        self.power_fails = power
        self.after(0, None, crash)

    def app_errors(self) -> list[str]:
        """Also return the errors of flows and request builders whose transactions have ended."""
        return [*self.mistakes, *super().app_errors()]

    def _crashes_at(self, role: str, when: str, what: str) -> bool:
        def matches(one: Crash) -> bool:
            return one.role in ("", role) and one.when in ("", when) and one.what in ("", what)

        self.points.append(f"{role} {when} ({what})")
        crash = next(self.due(Crash, matches), None)
        if crash is not None:
            self.power_fails = crash.power
        return crash is not None

    def _transmit(self, message: Message) -> None:
        def matches(one: MessageFault) -> bool:
            return one.method in ("", message.method) and one.to in ("", message.target_role)

        self.messages += self.watched
        found = next(self.due(MessageFault, matches), None) if self.watched else None
        if found is None:
            super()._transmit(message)
            return
        self.note(found.fault, f"{message.method} from {message.source.name}")
        self._may_overtake = True
        if found.fault == "double":
            self._deliver_after(1, message)
            self._deliver_after(3, message)
        elif found.fault == "late":
            self._break(message)
            self.after(LATE_MS, None, partial(self._arrive, message, self._order + 1, late=True))
        elif found.fault == "swap":
            self._deliver_after(25, message)
        else:
            self.coverage.lost(message.method)
            self._break(message)

    def _note_mistakes(self, records: Iterable[tuple[Record, AppendResult]]) -> None:
        for record, _ in records:
            if isinstance(record, Decided | Parked) and record.code in _MISTAKES:
                self.mistakes.setdefault(describe_error(record), len(self.trace))

    def _advance_wall_clock(self) -> None:
        """Skip to the next wake or alarm, so that they all happen in their order."""
        log, (due_ms, action) = self.served_log(), self._alarms[0]
        if log is not None and due_ms > self.wall_ms:
            wakes_ms = [(one.flow and one.flow.wake_ms) or 0 for one in log.held().values()]
            self.skip_to(min([*wakes_ms, due_ms]))
        if due_ms <= self.wall_ms:
            del self._alarms[0]
            self.plan(0, action)
        if self._alarms:
            self.plan(SLICE_MS, self._advance_wall_clock)

    def _report_milestones(self, records: Iterable[tuple[Record, AppendResult]]) -> None:
        for record, result in records:
            if result.status is not AppendStatus.STORED or not isinstance(record, Milestone):
                continue
            number = record.stage if isinstance(record, Woken) else getattr(record, "number", 0)
            # A retried append has the same result
            if (name := (record.transaction, type(record), number)) not in self._reported:
                self._reported.add(name)
                key = self.log.contents.transactions[record.transaction].begun.key
                for observe in self.on_milestone:
                    observe(key, record)
