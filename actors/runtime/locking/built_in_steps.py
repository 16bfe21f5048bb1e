"""What a service does for a flow without the app's code: holds, resumes and undos."""

from collections.abc import Callable, Iterable
from functools import partial

import msgspec

from raytx.actors.runtime.handler_state.quantities import AMOUNT_MAX, shown
from raytx.actors.runtime.steps import ledger
from raytx.actors.runtime.steps.changes import bounds_without, changes_without, hold_of, tangle_of
from raytx.actors.runtime.steps.escrow import Amounts, Stake
from raytx.actors.runtime.steps.ledger import Key
from raytx.actors.runtime.steps.locks import LockRow, LockTable
from raytx.actors.runtime.steps.stored_form import completed, split
from raytx.actors.runtime.stored_state.store import Store
from raytx.errors import ErrorCode
from raytx.wire.messages import NO_FIELDS, Command, Kind
from raytx.wire.step_names import StepKind


class StoredHolds:
    """Keeps the rows of holds in the store, and their keys in the lock table's index."""

    def __init__(self, locks: LockTable, store: Store) -> None:
        self._locks = locks
        self._store = store
        self._changed: dict[Key, LockRow | None] = {}
        # The rows of the holds that this round has used, as the round will leave them.
        self._rows: dict[str, list[LockRow]] = {}

    def read_ahead(self, commands: Iterable[Command]) -> None:
        """Read the holds that a round may resume or end in one query, instead of one for each."""
        if not self._locks.holds.executions:
            return
        self._read(
            command.transaction
            for command in commands
            if command.kind is not Kind.PREPARE or command.step_kind is StepKind.RESUME
        )

    def convert(self, command: Command, now_ms: int) -> bool:
        """Turn the entry of the execution that a command names as held into a hold, if it exists.

        The hold replaces the flow's previous one, whose steps the entry has resumed.
        """
        transaction = command.transaction
        entry = self._locks.entries.get(transaction)
        if entry is None or entry.execution != command.locks.held or not entry.placed:
            return False
        read = partial(self._locks.value_before, entry)
        hold = hold_of(entry.current_rows(), command.locks.unsettled, read, now_ms)
        self._replace(transaction, split(hold))
        self._locks.drop(entry)
        self._locks.add_hold(hold)
        return True

    def resume(self, command: Command, now_ms: int) -> LockRow | None:
        """Return the row of a resume, or None if the hold that it names is missing."""
        hold = self._row_of(command.transaction)
        if hold is None or hold.execution != command.locks.held:
            return None
        row = ledger.prepared(command, NO_FIELDS, now_ms)
        return LockRow(row, command.execution, command.position, {}, {}, earlier=hold.earlier)

    def end(self, transaction: str) -> LockRow | None:
        """Remove a transaction's hold, if it has one, and return its row."""
        has_hold = transaction in self._locks.holds.executions
        return self._replace(transaction, []) if has_hold else None

    def take_changed(self) -> dict[Key, LockRow | None]:
        """Return the rows to store with the round. None deletes a row."""
        changed = self._changed
        self._changed = {}
        self._rows = {}
        return changed

    def _replace(self, transaction: str, rows: list[LockRow]) -> LockRow | None:
        """Remove and return the previous hold, and store those of the new rows that differ."""
        if (hold := self._row_of(transaction)) is not None:
            self._locks.remove_hold(hold)
        before = {lock.row.step: lock for lock in self._rows.get(transaction, ())}
        for lock in rows:
            if before.pop(lock.row.step, None) != lock:
                self._changed[transaction, lock.row.step] = lock
        self._changed.update(((transaction, step), None) for step in before)
        self._rows[transaction] = rows
        return hold

    def _row_of(self, transaction: str) -> LockRow | None:
        if transaction not in self._locks.holds.executions:
            return None
        self._read([transaction])
        return completed(self._rows[transaction])[0]

    def _read(self, transactions: Iterable[str]) -> None:
        held = self._locks.holds.executions
        if ids := sorted({txn for txn in transactions if txn in held and txn not in self._rows}):
            stored = self._store.stored_lock_rows(ids)
            self._rows.update((txn, []) for txn in ids)
            for lock in stored:
                if lock.row.step_kind is StepKind.HOLD:
                    self._rows[lock.row.transaction].append(lock)


def run_undo(
    command: Command,
    steps: list[LockRow],
    stake: Stake,
    replaced: Amounts,
    *,
    high: Callable[[str], int],
    now_ms: int,
) -> LockRow:
    """Return the row of an undo, or a refusal if a step that stays depends on an undone change.

    The undone takes keep their bounds, because the flow has seen their answers, but they reserve
    nothing any more. `stake` is that of `steps`, and `high` returns the most of a quantity that
    may become available. For `replaced`, see `Entry.replaced_lowest`.
    """
    names = msgspec.msgpack.decode(command.request, type=tuple[str, ...])

    def refusal(use: str, key: str) -> LockRow:
        message = (
            f"{use} key {shown(key)!r} after a step of a failed tx.gather or tx.attempt had "
            "changed it, so that block cannot be undone: run the two one after the other"
        )
        row = ledger.refused(command, ErrorCode.FLOW_FAILED, message, now_ms)
        return LockRow(row, command.execution, command.position, {}, {})

    if (tangle := tangle_of(steps, names)) is not None:
        reader, key = tangle
        return refusal(f"step {reader!r} has read", key)
    least = bounds_without(steps, names)
    writes, deltas, lowest = changes_without(steps, names, stake.lowest, replaced)
    for key, need in least.items():
        if need > min(high(key), AMOUNT_MAX):
            return refusal("another branch has taken from", key)
    for key, delta in deltas.items():
        if max(delta, -lowest[key]) > AMOUNT_MAX:
            return refusal("another branch has moved too large an amount of", key)
    row = ledger.prepared(command, NO_FIELDS, now_ms)
    return LockRow(
        row,
        command.execution,
        command.position,
        {},
        writes,
        least=least,
        deltas=deltas,
        undone=names,
        lowest=lowest,
    )
