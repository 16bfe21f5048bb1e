"""Checks each message as a service handles it, for mistakes that only rare schedules would show.

A step that ignores a lock, or a commit under an old stamp, does harm only if another transaction or
a snapshot happens to depend on the affected data. These checks report the mistake itself, so they
work with the examples of any app.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice, product
from math import inf
from operator import attrgetter
from typing import Any, override

from raytx.actors.runtime.handler_state.quantities import TooLittle, with_lock
from raytx.actors.runtime.handler_state.state import State
from raytx.actors.runtime.rounds.round_runner import RoundRunner, Runs
from raytx.actors.runtime.rounds.service_round import ServiceRound
from raytx.actors.runtime.steps.changes import steps_of
from raytx.actors.runtime.steps.ledger import Key
from raytx.actors.runtime.steps.locks import ALL_KEYS, Entry, KeyRange, LockTable, Writes, covers
from raytx.actors.runtime.steps.work import Work
from raytx.app_code.cpu_limit import thread_limit
from raytx.errors import ErrorCode
from raytx.storage.tables import ALL_ROWS, key_range
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.wire.messages import Command, Kind, Reply
from simulation.engine.layered import World
from simulation.engine.observers.footprints import Footprint
from simulation.engine.observers.needless_waits import WaitCheck
from simulation.engine.observers.situations import Situation

Handle = Callable[[Work, ServiceRound, Runs], Reply | None]
Items = Iterator[tuple[str, Any]]
HandleAll = Callable[[list[Work], ServiceRound, Runs], None]


class StepChecks:
    """Observes the runner of one process; `report` gets the description of a mistake."""

    def __init__(
        self,
        world: World,
        runner: RoundRunner,
        report: Callable[[Guarantee, str], None],
        footprints: dict[str, Footprint],
    ) -> None:
        self._world = world
        self._runner = runner
        self._report = report
        self._watched: _WatchedState | None = None
        # Whether the latest handler began without a time limit.
        self._is_trusted = False
        self._service = runner._service
        # The reads of each step, as of its last run in this process. The value is None if a
        # simulated refusal replaced the handler.
        self._ran: dict[Key, _WatchedState | None] = {}
        self._footprints = footprints
        self._recover_waits()

    def watched(self, state: State, transaction: str) -> State:
        """Return a state that records the reads of a locking step's handler."""
        self._watched = _WatchedState(state, self._waits.footprint(transaction))
        self._is_trusted = thread_limit().seconds == inf
        return self._watched

    def handle(
        self, handle: Handle, work: Work, this_round: ServiceRound, runs: Runs
    ) -> Reply | None:
        command = work.command
        self._watched = None
        reply = handle(work, this_round, runs)
        if command.kind is Kind.PREPARE:
            self._ran[command.transaction, command.step] = watched = self._watched
            if watched is not None:
                self._waits.ran(command, watched.takes, watched.adds, this_round.state.value)
                self._check_doubted(command)
        is_applied = (command.transaction, command.step) in this_round.changed
        if is_applied and command.kind in (Kind.COMMIT, Kind.PERFORM):
            self._check_stamp(command)
        return reply

    def handle_all(
        self, handle: HandleAll, works: list[Work], this_round: ServiceRound, runs: Runs
    ) -> None:
        locks = self._runner.locks
        if locks is None:
            handle(works, this_round, runs)
            return
        if locks is not self._locks:
            self._recover_waits()
        for work in works:
            self._waits.arrived(work.command)
        handle(works, this_round, runs)
        if locks.changed:
            self._check_chains(locks, this_round)
        self._check_waits(locks, this_round)
        self._note_holds(locks, works)
        self._world.speculation.note_entries(self._service, locks.entries.values())

    def _check_doubted(self, command: Command) -> None:
        entry = self._locks.entries.get(command.transaction) if self._locks else None
        if not (self._is_trusted and entry and entry.needs is not None):
            return
        for other in sorted(self._world.speculation.voiding_services(command) - {self._service}):
            self._report(
                Guarantee.SERIALIZABLE,
                f"trusts the request of {command.transaction} {command.step} after a wait, "
                f"although {other} has voided an earlier vote",
            )

    def _recover_waits(self) -> None:
        """Start from the recovered votes and holds, after a restart or a failed round."""
        runner = self._runner
        self._locks = self._runner.locks
        votes = runner.still_open(runner.open_keys(ALL_ROWS)).values() if self._locks else ()
        voted = {inquiry.transaction: inquiry.execution for inquiry in votes}
        holders = self._locks.holds.executions if self._locks else ()
        self._waits = WaitCheck(self._footprints, voted, holders)

    def _note_holds(self, locks: LockTable, works: list[Work]) -> None:
        """Record the holds for the serial replay, which computes them independently."""
        holds = locks.holds
        service = self._service
        for txn in holds.executions.keys() & (work.command.transaction for work in works):
            amounts = {
                hold.key: hold.amount for hold in holds.listed("") if hold.transaction == txn
            }
            self._world.seen_holds[txn, holds.executions[txn], service] = amounts

    def _check_waits(self, locks: LockTable, this_round: ServiceRound) -> None:
        for outcome in self._runner._outcomes:
            if outcome.reply is not None:
                self._waits.replied(outcome.work, outcome.reply)
        for txn, why in self._waits.needless(this_round.state.value, locks.holds.changers):
            self._report(Guarantee.EFFICIENT, f"lets {txn} wait, although {why}")
        for entry in locks.waiters.values():
            if entry.rivals:
                self._world.reach(Situation.OVERDUE if entry.claimed_uses else Situation.UNDECIDED)

    def _check_chains(self, locks: LockTable, this_round: ServiceRound) -> None:
        """Check that two steps that hold conflicting locks are in one chain, and in its order."""
        # Others see only the net effect of an entry's steps, because they commit together.
        writes: dict[Entry, Writes] = {entry: {} for entry in locks.entries.values()}
        readers = []
        for entry, net in writes.items():
            for lock in steps_of(entry.current_rows()):
                net.update({} if lock.undone else lock.writes)
            readers += [(entry, lock.row.step) for lock in entry.current_rows()]
        for (reader, step), writer in product(readers, writes):
            state = self._ran.get((reader.transaction, step))
            # A step that has met a hold keeps only some of its locks.
            if state is None or reader is writer or reader.rows[step].row.code == ErrorCode.HELD:
                continue
            for key in state.affected_by(writes[writer], this_round):
                if not _is_behind(*sorted((reader, writer), key=attrgetter("order"), reverse=True)):
                    self._report(
                        Guarantee.SERIALIZABLE,
                        f"lets {reader.transaction} {step} read {key!r}, which "
                        f"{writer.transaction} is changing, without a condition between them",
                    )

    def _check_stamp(self, command: Command) -> None:
        """Check that a snapshot positioned before a decision can undo that decision's round."""
        undo = self._runner.undo
        position = self._world.undecided_at.get(command.transaction)
        if undo is not None and undo.is_valid and position is not None and undo.stamp <= position:
            self._report(
                Guarantee.SERIALIZABLE,
                f"would show {command.transaction} in a snapshot at position {position}, "
                "which is before its decision",
            )


def _is_behind(entry: Entry, other: Entry) -> bool:
    seen = {entry}
    stack = [entry]
    while stack:
        ahead = stack.pop().ahead.keys() - seen
        seen |= ahead
        stack += ahead
    return other in seen


class _WatchedState(State):
    """Records the ranges that a handler lists, and the keys that it reads before writing them."""

    def __init__(self, state: State, footprint: Footprint) -> None:
        self.takes = Counter[str]()
        self.adds = Counter[str]()
        self._footprint = footprint
        self.reads: set[str] = set()
        self._state = state
        self._written: set[str] = set()
        self._ranges: list[KeyRange] = []

    def affected_by(self, writes: Writes, this_round: ServiceRound) -> Iterator[str]:
        """Yield the written keys that the handler read, or that change a range that it listed."""
        for key, value in writes.items():
            is_listed = covers(self._ranges, key)
            if key in self.reads or (
                is_listed and (value is None) != (this_round.state.value(key) is None)
            ):
                yield key

    @override
    def __getitem__(self, key: str) -> Any:
        self._read(key)
        return self._state[key]

    @override
    def get(self, key: str, default: Any = None) -> Any:
        self._read(key)
        return self._state.get(key, default)

    @override
    def __contains__(self, key: object) -> bool:
        self._read(key)
        return key in self._state

    @override
    def __setitem__(self, key: str, value: Any) -> None:
        self._state[key] = value
        self._wrote(key)

    @override
    def __delitem__(self, key: str) -> None:
        self._read(key)
        del self._state[key]
        self._wrote(key)

    @override
    def take(self, key: str, amount: int, *, floor: int | None = 0) -> None:
        _count(self.takes, key, amount)
        if key in self.takes and isinstance(floor, int | None):
            lowest = -inf if floor is None or not amount else floor
            self._footprint.asks.add((key, amount, lowest))
        try:
            self._state.take(key, amount, floor=floor)
        except TooLittle as short:
            self._footprint.refusals.add(key)
            with_lock(short, partial(self._reveal, key, short._lock))
            raise

    def _reveal(self, key: str, lock: Callable[[], None] | None) -> None:
        self._read(key)
        if lock is not None:
            lock()

    @override
    def add(self, key: str, amount: int) -> None:
        _count(self.adds, key, amount)
        self._state.add(key, amount)

    @override
    def held(self, key: str) -> int:
        return self._state.held(key)

    @override
    def __iter__(self) -> Iterator[str]:
        return (key for key, _ in self._listed(ALL_KEYS, ((key, None) for key in self._state)))

    @override
    def clear(self) -> None:
        self._ranges.append(ALL_KEYS)
        self._footprint.is_unbounded = True
        self._state.clear()

    @override
    def _scan(self, prefix: str, after: str | None, limit: int, *, reverse: bool) -> Items:
        whole = key_range(prefix, after, reverse=reverse)
        items = self._state.scan(prefix, after, limit, reverse=reverse)
        return self._noted(islice(self._listed(whole, items, reverse=reverse), limit))

    def _noted(self, items: Items) -> Items:
        for key, value in items:
            self._read(key)
            yield key, value

    def _listed(self, whole: KeyRange, items: Items, *, reverse: bool = False) -> Items:
        self._footprint.ranges.add(whole)
        start, end = whole
        for key, value in items:
            self._ranges.append((key, end) if reverse else (start, key + "\0"))
            yield key, value
        self._ranges.append(whole)

    def _read(self, key: object) -> None:
        if isinstance(key, str) and key not in self._written:
            self.reads.add(key)
            self._footprint.reads.add(key)

    def _wrote(self, key: str) -> None:
        self._written.add(key)
        self._footprint.writes.add(key)


def _count(amounts: Counter[str], key: object, amount: object) -> None:
    """Leave wrong arguments to the real state, which explains them."""
    if isinstance(key, str) and isinstance(amount, int) and amount >= 0:
        amounts[key] += amount
