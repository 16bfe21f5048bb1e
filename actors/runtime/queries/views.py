"""A service's part in a snapshot: a view of its state at one position of the log.

The service may be ahead of the position, so it keeps an undo log of its recent rounds. The service
may also be behind the position, so the view commits the steps that were decided by then, and rolls
back all other holds.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, NamedTuple, Self
from weakref import WeakSet

from raytx.actors.runtime.handler_state.state import OperationState, QueryState, RoundState
from raytx.actors.runtime.handlers.operation import Operation
from raytx.actors.runtime.handlers.quarantine import MarkSlot, Quarantine
from raytx.actors.runtime.handlers.suspects import Mark, crash_mark_of
from raytx.actors.runtime.queries.query import failed_read
from raytx.actors.runtime.steps.changes import decided_writes
from raytx.actors.runtime.steps.ledger import Key, Row, RowState
from raytx.actors.runtime.steps.locks import LockRow, LockTable, Writes
from raytx.actors.runtime.stored_state.store import Store
from raytx.app_code.user_code import context_maker, is_app_error
from raytx.errors import DefiniteError, ErrorCode
from raytx.wire.messages import Command, CommandBundle, Committing, Kind, Position
from raytx.wire.step_names import StepKind

# How far back the undo log reaches.
UNDO_MS: Final = 2_000
# A service stops keeping an undo log after this time without a snapshot.
UNDO_IDLE_S: Final = 60.0
# Each hold in a view needs a handler call, during which transactions must wait.
HOLDS_MAX: Final = 10_000


class Before(NamedTuple):
    """The previous contents of the data that some rounds have changed; None means absent."""

    values: Writes
    # Only PREPARED rows are recorded.
    holds: dict[Key, Row | None]
    locks: dict[Key, LockRow | None]


class UndoLog:
    """The state before each recent round; used from the store's writer.

    Attributes:
        history: the history id of the log's database, to which all stamps belong.
        floor: the lowest position that the undo log can restore.
        views: the views in use. Each view keeps its state for as long as the view is needed.
        stamp: the running round's stamp, which is the highest log sequence that any shard had
            reported.
    """

    def __init__(self, history: str, floor: int) -> None:
        self.history = history
        self.floor = floor
        self.stamp = floor
        self.is_valid = True
        # Each round's stamp, time in Unix ms, and undo data. Stamps never decrease.
        self._rounds: deque[tuple[int, int, Before]] = deque()
        self.views: WeakSet[View] = WeakSet()

    def add(self, before: Before, now_ms: int) -> None:
        """Record a round before it is written. If the write fails, the entry is harmless."""
        for view in self.views:
            view.keep(before.values)
        if self.stamp > self.floor:
            self._rounds.append((self.stamp, now_ms, before))
        while self._rounds:
            stamp, added_ms, _ = self._rounds[0]
            if abs(now_ms - added_ms) <= UNDO_MS:
                break
            self._rounds.popleft()
            self.floor = stamp

    def reaches(self, position: Position) -> bool:
        return (
            self.is_valid and position.history == self.history and position.sequence >= self.floor
        )

    def back_to(self, position: Position) -> Before:
        """Return the data needed to undo every round whose stamp is above the position."""
        found = Before({}, {}, {})
        for stamp, _, before in reversed(self._rounds):
            if stamp <= position.sequence:
                break
            found.values.update(before.values)
            found.holds.update(before.holds)
            found.locks.update(before.locks)
        return found


class Stamps:
    """Tracks the shards' stamps while snapshots are being taken; used from the event loop.

    A service that takes part in no snapshots has no `undo`, so its rounds have no overhead.
    """

    def __init__(
        self, position: Callable[[], Awaitable[Position]], monotonic_s: Callable[[], float]
    ) -> None:
        self._position = position
        self._monotonic_s = monotonic_s
        self.undo: UndoLog | None = None
        self.highest = 0
        self._used_s = 0.0
        self._starting = asyncio.Lock()
        # The highest stamp seen for each history while the log is asked for its position.
        self._heard: dict[str, int] | None = None

    def note(self, bundle: CommandBundle) -> None:
        """Record the stamp of some commands before they are queued."""
        if self._heard is not None:
            self._heard[bundle.history] = max(self._heard.get(bundle.history, 0), bundle.stamp)
        if self.undo is None:
            return
        if bundle.history != self.undo.history or self._monotonic_s() - self._used_s > UNDO_IDLE_S:
            self._stop()
        else:
            self.highest = max(self.highest, bundle.stamp)

    async def undo_for(self, position: Position) -> UndoLog | None:
        """Return the undo log, started on demand. Raises `IndefiniteError` if the log is down."""
        self._used_s = self._monotonic_s()
        async with self._starting:
            if self.undo is None or self.undo.history != position.history:
                await self._start()
        return self.undo

    async def _start(self) -> None:
        """Start the undo log at the transaction log's position, which no earlier stamp exceeds."""
        heard: dict[str, int] = {}
        self._heard = heard
        try:
            now = await self._position()
        finally:
            self._heard = None
        if self.undo is not None and self.undo.history == now.history:
            return
        self._stop()
        # Start only if all stamps belong to one history. After a failover, sequence numbers repeat,
        # and there is no way to tell which history is newer.
        if heard.keys() <= {now.history}:
            self.highest = max(now.sequence, heard.get(now.history, 0))
            self.undo = UndoLog(now.history, self.highest)

    def _stop(self) -> None:
        if self.undo is not None:
            # Invalidate the undo log, because a queued snapshot may still refer to it.
            self.undo.is_valid = False
            self.undo = None


class View:
    """The state at one position, on a scratch copy that later rounds do not change.

    Call `finish` before the next round runs. If the service has a quarantine, `finished` lists the
    crash marks of the handlers that the view has run.

    Raises:
        DefiniteError: E_EXPIRED (retry at a new position) or E_OVERLOADED.
    """

    def __init__(
        self,
        service: str,
        operations: Mapping[str, Operation],
        store: Store,
        position: Position,
        *,
        locks: LockTable | None,
        undo: UndoLog | None,
    ) -> None:
        if undo is None or not undo.reaches(position):
            raise _expired(service)
        self._service = service
        self._operations = operations
        self._undo = undo
        self._committing = {commit.transaction: commit for commit in position.committing}
        before = undo.back_to(position)
        self._scratch = RoundState(
            store.value_for_query,
            store.sorted_keys,
            store.tables.key_length_max,
            store.scan_for_query,
        )
        self._scratch.writes.update(before.values)
        self.holds = [] if locks is not None else self._open_holds(store, before)
        self.finished: list[Mark] = []
        if locks is not None:
            self._apply_lock_rows(locks, before)
        undo.views.add(self)

    def finish(self, quarantine: Quarantine | None) -> Self:
        """Commit or roll back the holds. Raises `DefiniteError` if a handler fails to do so."""
        self._finish_holds(quarantine)
        return self

    def keep(self, values: Writes) -> None:
        """Keep the stored values that a round is about to overwrite."""
        for key, value in values.items():
            self._scratch.writes.setdefault(key, value)

    def state(self) -> QueryState:
        """Return a state valid until the next round, or raise E_EXPIRED without an undo log."""
        if not self._undo.is_valid:
            raise _expired(self._service)
        return QueryState(self._scratch.value, self._scratch.keys, self._scratch.scan)

    def _open_holds(self, store: Store, before: Before) -> list[Row]:
        """The steps that were prepared at the position, oldest first."""
        keys = store.open_keys(limit=HOLDS_MAX + 1)
        if len(keys) > HOLDS_MAX:
            raise DefiniteError(
                ErrorCode.OVERLOADED,
                f"service {self._service!r} has more than {HOLDS_MAX} open steps, too many to "
                "undo for a snapshot: use a plain query, or a SerializableService",
            )
        rows = {**store.load(keys), **before.holds}.values()
        holds = [row for row in rows if row is not None and row.state is RowState.PREPARED]
        return sorted(holds, key=lambda row: (row.prepared_ms, row.transaction, row.step))

    def _apply_lock_rows(self, locks: LockTable, before: Before) -> None:
        rows: dict[Key, LockRow | None] = {
            (transaction, step): lock
            for transaction in self._committing
            for step, lock in locks.rows_of(transaction).items()
        }
        rows.update(before.locks)
        found = filter(None, rows.values())
        scratch = self._scratch
        scratch.writes.update(decided_writes(found, self._committing, scratch.value))

    def _finish_holds(self, quarantine: Quarantine | None) -> None:
        """Roll back undecided or aborted holds, newest first; commit the rest, oldest first."""
        commits = [(Kind.COMMIT, row) for row in self.holds if self._commits(row)]
        rollbacks = [(Kind.ROLLBACK, row) for row in reversed(self.holds) if not self._commits(row)]
        new_context = context_maker()
        for kind, row in rollbacks + commits:
            command = Command(
                row.transaction, row.step, kind, attempt=0, epoch=0, operation=row.operation
            )
            if quarantine is None:
                new_context().run(self._finish, command, row)
                continue
            mark = crash_mark_of(command)
            if why := quarantine.refusal(mark):
                problem = (
                    f"a snapshot has to commit or roll back an open step of {row.transaction}, "
                    f"but {why}"
                )
                raise DefiniteError(ErrorCode.QUARANTINED, problem)
            new_context().run(quarantine.run, MarkSlot.ROUNDS, mark, self._finish, command, row)
            self.finished.append(mark)

    def _commits(self, row: Row) -> bool:
        return is_committed(row, self._committing)

    def _finish(self, command: Command, row: Row) -> None:
        finish_hold(self._operations, self._scratch, command, row)


def is_committed(row: Row, committing: Mapping[str, Committing]) -> bool:
    decided = committing.get(row.transaction)
    return decided is not None and (decided.commits is None or row.step in decided.commits)


def finish_hold(
    operations: Mapping[str, Operation], scratch: RoundState, command: Command, row: Row
) -> None:
    """Run a hold's commit or rollback on a scratch state, or raise `DefiniteError`."""
    if row.step_kind is StepKind.PIVOT:
        # An awaited `perform_` step has changed no state, and has neither handler.
        return
    operation = operations.get(row.operation)
    state = OperationState(scratch)
    try:
        if operation is None or not operation.prepares:
            raise LookupError(  # noqa: TRY301 - reported like a handler's error
                "the service no longer has this operation: deploy a version that has it"
            )
        request = operation.read_stored_request(row.request)
        operation.finish(command, state, request, operation.read_result(row.result))
    except BaseException as error:
        if not is_app_error(error):
            raise
        what = (
            f"{command.kind.name.lower()}_{row.operation} failed on the open step "
            f"{row.step!r} of {row.transaction}, which a snapshot has to commit or roll back"
        )
        raise failed_read(what, error) from None
    state.merge()


def _expired(service: str) -> DefiniteError:
    return DefiniteError(
        ErrorCode.EXPIRED,
        f"service {service!r} no longer has the state at the snapshot's log position",
    )
