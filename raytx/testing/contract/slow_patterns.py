"""Finds the ways in which an app's examples make other transactions wait for a popular key."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from raytx.actors.runtime.handler_state.quantities import shown
from raytx.actors.runtime.handler_state.state import decode_value
from raytx.actors.runtime.steps.locks import LockRow
from raytx.definitions.asked import FlowStep
from raytx.testing.contract.suspicions import Suspicion
from raytx.wire.step_names import BUILT_IN, StepKind

if TYPE_CHECKING:
    from raytx.testing.contract.databases.lane_harness import LaneHarness


class PreparedStep(NamedTuple):
    """A step of an example. `lock` is None for a compensating step."""

    service: str
    operation: str
    lock: LockRow | None
    # The service's committed state when the step ran.
    before: Mapping[str, bytes]


class _Suspect(NamedTuple):
    """A pattern that is slow only if several examples share one of its keys."""

    service: str
    # The note, in which KEY stands for the key.
    note: str
    # Whether only takes and adds count as sharing the key.
    is_quantity: bool = False


class SlowPatterns:
    """Watches the steps of all examples, one transaction at a time."""

    def __init__(self) -> None:
        self._flow = ""
        self._example: Hashable = None
        # The examples that use each (service, key) in any way, and those that take or add.
        self._users: defaultdict[tuple[str, str], set[Hashable]] = defaultdict(set)
        self._changers: defaultdict[tuple[str, str], set[Hashable]] = defaultdict(set)
        self._suspects: defaultdict[_Suspect, set[str]] = defaultdict(set)

    def begin(self, flow: str, number: int) -> None:
        """Attribute the following steps to an example of a flow."""
        self._flow = flow
        self._example = (flow, number)

    def prepared(self, step: PreparedStep, earlier: Sequence[PreparedStep]) -> None:
        """Note a step that has run while the `earlier` steps had their locks."""
        if step.lock is not None:
            self._note_keys(step, step.lock)
        for other in earlier:
            if other.lock is None:
                continue
            first = f"transact_{other.operation}"
            if step.lock is None:
                note = (
                    f"{self._flow} calls {step.service}.{step.operation} while it holds the locks "
                    f"of {first}, so transactions that share key KEY run one at a time: if it is a "
                    f"count, use state.take and state.add; otherwise call {step.service} first"
                )
                self._suspect(_Suspect(other.service, note), other.lock.writes)
            elif other.service == step.service:
                note = (
                    f"{self._flow} reads a key in {first} and writes it later in "
                    f"transact_{step.operation}, so transactions that share key KEY run one at a "
                    "time: if the key is popular, read and write it in one handler"
                )
                upgraded = (key for key in step.lock.writes if key in other.lock.modes)
                self._suspect(_Suspect(step.service, note), upgraded)

    def waits(self, held: Iterable[PreparedStep]) -> None:
        """Note that the flow waits while it holds the changes of these steps."""
        for step in held:
            writes = step.lock.writes if step.lock else {}
            counts = (
                key
                for key, value in writes.items()
                if value != step.before.get(key)
                and _is_int(value)
                and _is_int(step.before.get(key))
            )
            note = (
                f"{self._flow} rewrites the int under key KEY in transact_{step.operation} and "
                "then waits, so other transactions that need the key are refused with E_HELD: if "
                "it is a count, use state.take and state.add"
            )
            self._suspect(_Suspect(step.service, note), counts)

    def notes(self, service: str) -> Iterator[str]:
        for suspect, keys in self._suspects.items():
            sharing = self._changers if suspect.is_quantity else self._users
            shared = [key for key in keys if len(sharing.get((service, key), ())) > 1]
            if suspect.service == service and shared:
                before, _, after = suspect.note.rpartition("KEY")
                yield f"{before}{shown(min(shared))!r}{after}"

    def _note_keys(self, step: PreparedStep, lock: LockRow) -> None:
        reads = [key for key in lock.modes if key is not None]
        quantities = (*lock.deltas, *lock.least, *lock.below)
        for key in (*reads, *lock.writes, *quantities):
            self._users[step.service, key].add(self._example)
        for key in quantities:
            self._changers[step.service, key].add(self._example)
        note = (
            f"transact_{step.operation} reads the quantity KEY, which many transactions take "
            "from or add to, so they wait for each other's commits: read it in a query, or "
            "let state.take check that there is enough, without using TooLittle.value"
        )
        self._suspect(_Suspect(step.service, note, is_quantity=True), reads)

    def _suspect(self, suspect: _Suspect, keys: Iterable[str]) -> None:
        self._suspects[suspect].update(keys)


def _is_int(stored: bytes | None) -> bool:
    return stored is not None and type(decode_value(stored)) is int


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
        if step.kind is StepKind.UNDO:
            self._held = [lock for lock in self._held if lock.service != step.service]
        if not self._flow or step.kind in BUILT_IN or step.kind is StepKind.QUERY:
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
