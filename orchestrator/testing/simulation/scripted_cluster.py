"""A cluster without random faults, in which a scenario or the crash sweep decides what happens."""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from operator import itemgetter
from typing import Any

from pydantic import BaseModel

from raytx.actors.runtime.operation import Operation, Refused
from raytx.actors.runtime.state import State
from raytx.orchestrator.core.messages import Command, Kind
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
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.runtime.participant import ParticipantSpec
from raytx.orchestrator.testing.simulation.cluster import SimulatedCluster, describe_error
from raytx.orchestrator.testing.simulation.fault_options import Options
from raytx.orchestrator.testing.simulation.process import SimulatedProcess
from raytx.orchestrator.testing.simulation.schedule import BOOT_MS, SLICE_MS
from raytx.orchestrator.testing.simulation.seeded_random import SeededRandom
from raytx.orchestrator.testing.simulation.service import SimulatedService
from raytx.orchestrator.testing.simulation.storage import InitialState
from raytx.orchestrator.testing.simulation.workload import Signal

EVERY_ROLE = "*"
# Shorter delays pass in simulated time, with all their timers and polls
_SKIP_MS_MIN = 120_000
_MISTAKES = (ErrorCode.FLOW_FAILED, ErrorCode.REPLAY, ErrorCode.BUILDER_FAILED)

Milestone = Begun | Staged | Woken


class ScriptedCluster(SimulatedCluster):
    """Refuses chosen steps, and reports each start, stage and wake once it is durable.

    Args:
        refusals: by step name, the code with which its service refuses it.

    Attributes:
        refused: by step name, the number of the last crash point before its first refusal.
        on_milestone: observers, which get the transaction's key and the record.
        mistakes: errors of flows and request builders, each with the length of the trace when the
            log first stored it.
    """

    def __init__(self, initial: InitialState, shards: int, refusals: Mapping[str, str]) -> None:
        super().__init__(initial, Options(shards=shards, in_doubt_after_ms=2_000), SeededRandom(1))
        self.refusals = refusals
        self.refused: dict[str, int] = {}
        self.on_milestone: list[Callable[[str, Milestone], None]] = []
        self.mistakes: dict[str, int] = {}
        self._reported: set[tuple[str, type, int]] = set()
        # Actions by their wall-clock time, in order
        self._alarms: list[tuple[int, Callable[[], None]]] = []
        self.on_stored.append(self._report_milestones)
        self.on_stored.append(self._note_mistakes)

    def boot(self) -> None:
        self.start_all()
        self.run_until(BOOT_MS)
        self.watched = True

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

    def kill(self, role: str) -> None:
        """Crash a role, or the whole deployment, as soon as the running process has finished."""

        def crash() -> None:
            for process in list(self.roles.values()):
                if process.role != "client" and role in (process.role, EVERY_ROLE):
                    self.crash(process, "crashed")

        self.after(0, None, crash)

    def app_errors(self) -> list[str]:
        """Also return the errors of flows and request builders whose transactions have ended."""
        return [*self.mistakes, *super().app_errors()]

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
            # A repeated append has the same result
            if (name := (record.transaction, type(record), number)) not in self._reported:
                self._reported.add(name)
                key = self.log.contents.transactions[record.transaction].begun.key
                for observe in self.on_milestone:
                    observe(key, record)

    def _make_process(self, role: str, number: int) -> SimulatedProcess:
        if self.refusals and role in self.app.by_service:
            return _RefusingService(self, role, number)
        return super()._make_process(role, number)


class _RefusingService(SimulatedService):
    cluster: ScriptedCluster

    def load_operations(self, spec: ParticipantSpec) -> Mapping[str, Operation]:
        return {
            name: _RefusingOperation(**inner.parts(), inner=inner, cluster=self.cluster)
            for name, inner in super().load_operations(spec).items()
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class _RefusingOperation(Operation):
    inner: Operation
    cluster: ScriptedCluster

    async def call_external(
        self, command: Command, request: BaseModel, result: BaseModel | None = None
    ) -> Any:
        # An `async def` handler has its effect here, so the refusal must come first
        refused = self._refusal(command) if self.is_async else None
        return refused or await self.inner.call_external(command, request, result)

    def start(self, command: Command, state: State, request: BaseModel, answer: Any) -> Any:
        return self._refusal(command) or self.inner.start(command, state, request, answer)

    def finish(self, command: Command, state: State, request: BaseModel, result: BaseModel) -> None:
        self.inner.finish(command, state, request, result)

    def _refusal(self, command: Command) -> Refused | None:
        code = self.cluster.refusals.get(command.step)
        if code is None or command.kind is not Kind.PREPARE:
            return None
        self.cluster.refused.setdefault(command.step, self.cluster.points)
        return Refused(code, "refused by the test")
