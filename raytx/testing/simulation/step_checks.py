"""Checks each message as a service handles it, for mistakes that only rare schedules would show.

A step that ignores a lock, or a commit under an old stamp, does harm only if another transaction or
a snapshot happens to depend on the affected data. These checks report the mistake itself, so they
work with the examples of any app.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from raytx.actors.runtime.batch import BatchRunner, Runs, ServiceBatch, Work
from raytx.actors.runtime.ledger import Key
from raytx.actors.runtime.locks import Writes
from raytx.actors.runtime.state import State
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.wire.messages import Command, Kind, Reply, Status
from raytx.testing.simulation.world import World

Handle = Callable[[Work, ServiceBatch, Runs], Reply | None]


class StepChecks:
    """Observes the runner of one process; `report` gets the description of a mistake."""

    def __init__(self, world: World, runner: BatchRunner, report: Callable[[str], None]) -> None:
        self._world, self._runner, self._report = world, runner, report
        self._watched: _WatchedState | None = None
        # The reads of each step, as of its last yes vote in this process.
        self._holders: dict[Key, _WatchedState] = {}

    def watched(self, state: State) -> State:
        """Return a state that records the reads of a locking step's handler."""
        self._watched = _WatchedState(state)
        return self._watched

    def handle(self, handle: Handle, work: Work, batch: ServiceBatch, runs: Runs) -> Reply | None:
        command, self._watched = work.command, None
        reply = handle(work, batch, runs)
        if reply is not None and reply.lock is None and reply.code != ErrorCode.TOO_LARGE:
            self._check_reads(command, reply, batch)
        is_applied = (command.transaction, command.step) in batch.changed
        if is_applied and command.kind in (Kind.COMMIT, Kind.PERFORM):
            self._check_stamp(command)
        return reply

    def _check_reads(self, command: Command, reply: Reply, batch: ServiceBatch) -> None:
        """Check that no step reads or changes a key that another transaction holds."""
        state, locks = self._watched, self._runner.locks
        if state is None or locks is None:
            return
        own = locks.rows_of(command.transaction).get(command.step)
        if reply.status is Status.YES and own is not None:
            self._holders[command.transaction, command.step] = state
        else:
            own = None
        answered = f"answered {reply.status.name} to {command.transaction} {command.step}"
        for lock in locks.rows():
            other = lock.row.transaction
            if other == command.transaction:
                continue
            for key in state.affected_by(lock.writes, batch):
                self._report(f"{answered} after reading {key!r}, which {other} is changing")
            if own and (theirs := self._holders.get((other, lock.row.step))) is not None:
                for key in theirs.affected_by(own.writes, batch):
                    self._report(f"{answered} after writing {key!r}, which {other} has read")

    def _check_stamp(self, command: Command) -> None:
        """Check that a snapshot positioned before a decision can undo that decision's batch."""
        undo, position = self._runner.undo, self._world.undecided_at.get(command.transaction)
        if undo is not None and undo.is_valid and position is not None and undo.stamp <= position:
            self._report(
                f"would show {command.transaction} in a snapshot at position {position}, "
                "which is before its decision"
            )


class _WatchedState(State):
    """Records the ranges that a handler lists, and the keys that it reads before writing them."""

    def __init__(self, state: State) -> None:
        self.reads: set[str] = set()
        self._state = state
        self._written: set[str] = set()
        self._prefixes: list[str] = []

    def affected_by(self, writes: Writes, batch: ServiceBatch) -> Iterator[str]:
        """Yield the written keys that the handler read, or that change a range that it listed."""
        for key, value in writes.items():
            is_listed = key.startswith(tuple(self._prefixes))
            if key in self.reads or (
                is_listed and (value is None) != (batch.state.value(key) is None)
            ):
                yield key

    def __getitem__(self, key: str) -> Any:
        self._read(key)
        return self._state[key]

    def get(self, key: str, default: Any = None) -> Any:
        self._read(key)
        return self._state.get(key, default)

    def __contains__(self, key: object) -> bool:
        self._read(key)
        return key in self._state

    def __setitem__(self, key: str, value: Any) -> None:
        self._state[key] = value
        self._written.add(key)

    def __delitem__(self, key: str) -> None:
        self._read(key)
        del self._state[key]
        self._written.add(key)

    def __iter__(self) -> Iterator[str]:
        self._prefixes.append("")
        return iter(self._state)

    def clear(self) -> None:
        self._prefixes.append("")
        self._state.clear()

    def _scan(self, prefix: str, after: str | None, limit: int) -> Iterator[tuple[str, Any]]:
        return self._noted(prefix, self._state.scan(prefix, after, limit))

    def _noted(self, prefix: str, items: Iterator[tuple[str, Any]]) -> Iterator[tuple[str, Any]]:
        self._prefixes.append(prefix)
        for key, value in items:
            self._read(key)
            yield key, value

    def _read(self, key: object) -> None:
        if isinstance(key, str) and key not in self._written:
            self.reads.add(key)
