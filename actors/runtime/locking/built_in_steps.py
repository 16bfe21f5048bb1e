"""What a service does for a flow without the app's code: holds, resumes and undos."""

import msgspec

from raytx.actors.runtime import ledger
from raytx.actors.runtime.ledger import Key
from raytx.actors.runtime.locking.changes import changes_without, hold_of, tangle_of
from raytx.actors.runtime.locking.locks import LockRow, LockTable
from raytx.actors.runtime.quantities import shown
from raytx.actors.runtime.store import Store
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.wire.messages import HOLD, NO_FIELDS, Command


class StoredHolds:
    """Keeps the rows of holds in the store, and their keys in the lock table's index."""

    def __init__(self, locks: LockTable, store: Store) -> None:
        self._locks, self._store = locks, store
        self._changed: dict[Key, LockRow | None] = {}

    def convert(self, command: Command, now_ms: int) -> bool:
        """Turn the entry of the execution that a command names as held into a hold, if it exists.

        The hold replaces the flow's previous one, whose steps the entry has resumed.
        """
        transaction = command.transaction
        entry = self._locks.entries.get(transaction)
        if entry is None or entry.execution != command.held or not entry.placed:
            return False
        hold = hold_of(entry.current_rows(), now_ms)
        self.end(transaction)
        self._locks.drop(entry)
        self._locks.add_hold(hold)
        self._changed[transaction, HOLD] = hold
        return True

    def resume(self, command: Command, now_ms: int) -> LockRow | None:
        """Return the row of a resume, or None if the hold that it names is missing."""
        hold = self._row_of(command.transaction)
        if hold is None or hold.execution != command.held:
            return None
        row = ledger.prepared(command, NO_FIELDS, now_ms)
        return LockRow(row, command.execution, command.position, {}, {}, earlier=hold.earlier)

    def end(self, transaction: str) -> LockRow | None:
        """Remove a transaction's hold, if it has one, and return its row."""
        if (hold := self._row_of(transaction)) is not None:
            self._locks.remove_hold(hold)
            self._changed[transaction, HOLD] = None
        return hold

    def take_changed(self) -> dict[Key, LockRow | None]:
        """Return the rows to store with the batch. None deletes a row."""
        changed, self._changed = self._changed, {}
        return changed

    def _row_of(self, transaction: str) -> LockRow | None:
        if transaction not in self._locks.holds.executions:
            return None
        return self._changed.get((transaction, HOLD)) or next(
            lock for lock in self._store.lock_rows([transaction]) if lock.is_hold
        )


def run_undo(command: Command, steps: list[LockRow], now_ms: int) -> LockRow:
    """Return the row of an undo. It is a refusal if a step that stays has read an undone change."""
    names = msgspec.msgpack.decode(command.request, type=tuple[str, ...])
    place = command.execution, command.position
    if (tangle := tangle_of(steps, names)) is not None:
        step, key = tangle
        message = (
            f"step {step!r} has read key {shown(key)!r} after a step of a failed tx.gather had "
            "changed it, so that gather cannot be undone: run the two one after the other"
        )
        return LockRow(
            ledger.refused(command, ErrorCode.FLOW_FAILED, message, now_ms), *place, {}, {}
        )
    net = changes_without(steps, names)
    row = ledger.prepared(command, NO_FIELDS, now_ms)
    return LockRow(row, *place, {}, net.writes, deltas=net.deltas, undone=names)
