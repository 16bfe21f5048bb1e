"""Finds a row that all examples share, and that stays locked during a provider's call."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from raytx.orchestrator.definitions.asked import FlowStep
from raytx.orchestrator.wire.messages import BUILT_IN, UNDO
from raytx.orchestrator.wire.query_steps import is_query
from raytx.testing.contract.suspicions import Suspicion

if TYPE_CHECKING:
    from raytx.testing.contract.databases.lane_harness import LaneHarness


class _Lock(NamedTuple):
    service: str
    operation: str
    row: str


class _Call(NamedTuple):
    flow: str
    service: str
    operation: str


class LockedRows:
    """Watches one run of each example."""

    def __init__(self) -> None:
        # The flow of the run that is being watched, or "".
        self._flow = ""
        # The check joins direct steps and subflows to the flow's transaction, so a database also
        # shows locks that a deployment would have released. `_held` has only the others.
        self._seen: set[tuple[str, str]] = set()
        self._held: list[_Lock] = []
        self._calls: set[_Call] = set()
        # The number of examples that make each call, and that hold each lock during it.
        self._callers = Counter[_Call]()
        self._holders = Counter[tuple[_Call, _Lock]]()

    def watch(self, flow: str) -> None:
        self._flow = flow
        self._seen = set()
        self._held = []
        self._calls = set()

    def stop(self) -> None:
        self._flow = ""

    def note_step(self, step: FlowStep, database: LaneHarness) -> None:
        if step.operation == UNDO:
            self._held = [lock for lock in self._held if lock.service != step.service]
        if not self._flow or step.operation in BUILT_IN or is_query(step.operation):
            return
        new = [row for row in database.locked_rows() if (step.service, row) not in self._seen]
        self._seen.update((step.service, row) for row in new)
        if not step.direct:
            self._held += [_Lock(step.service, step.operation, row) for row in new]

    def note_call(self, step: FlowStep) -> None:
        call = _Call(self._flow, step.service, step.operation)
        if self._held and self._flow and call not in self._calls:
            self._calls.add(call)
            self._callers[call] += 1
            self._holders.update((call, lock) for lock in self._held)

    def note_wait(self) -> None:
        self._held = []

    @contextmanager
    def in_subflow(self) -> Iterator[None]:
        held = self._held.copy()
        yield
        self._held = held

    def notes(self) -> Iterator[Suspicion]:
        """Yield one note for each flow and step."""
        noted = set()
        for (call, lock), examples in self._holders.items():
            # The first example may have inserted the row.
            is_shared = examples > 1 and examples >= self._callers[call] - 1
            if is_shared and (call.flow, lock.service, lock.operation) not in noted:
                noted.add((call.flow, lock.service, lock.operation))
                text = (
                    f"transact_{lock.operation} locks a row that all examples of {call.flow} share "
                    f"({lock.row}), and it stays locked during the call of {call.service}, so "
                    f"such orders run one at a time: call {call.service} first, or use a direct "
                    "step"
                )
                yield Suspicion(lock.service, hazard=None, place="", text=text)
