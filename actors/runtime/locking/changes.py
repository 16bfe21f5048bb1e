"""Derives an entry's net changes from its lock rows, and builds the rows of undos and holds."""

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import reduce

from msgspec.structs import replace

from raytx.actors.runtime.ledger import Row, RowState
from raytx.actors.runtime.locking.locks import NOTHING, LockRow, LockSet, Writes, covers
from raytx.actors.runtime.state import decode_value, encode_quantity
from raytx.orchestrator.wire.ids import begin_order
from raytx.orchestrator.wire.messages import BUILT_IN, HOLD, Committing

Read = Callable[[str], bytes | None]


def steps_of(rows: Iterable[LockRow]) -> list[LockRow]:
    """Return a row for each step of an execution and of its hold, in order.

    A step that was undone is ROLLED_BACK, and has no changes.
    """
    steps: dict[str, LockRow] = {}
    for lock in rows:
        if lock.earlier:
            steps.update((one.row.step, one) for one in lock.earlier)
        for name in lock.undone:
            steps[name] = _emptied(steps[name], RowState.ROLLED_BACK)
        steps[lock.row.step] = lock
    return list(steps.values())


def changes_without(steps: Iterable[LockRow], undone: Collection[str]) -> LockSet:
    """Return the net changes of the app's steps that stay."""
    kept = (
        one for one in steps if one.row.operation not in BUILT_IN and one.row.step not in undone
    )
    net = reduce(LockSet.joined, map(LockSet.of, kept), NOTHING)
    return LockSet({}, {}, net.writes, (), {}, net.deltas, is_undo=True)


def tangle_of(steps: Iterable[LockRow], undone: Collection[str]) -> tuple[str, str] | None:
    """Return a step that stays although it has read a change to be undone, and that key."""
    changed: dict[str, None] = {}
    for lock in steps:
        if lock.row.step in undone:
            changed |= dict.fromkeys((*lock.writes, *lock.deltas))
        elif lock.row.state is RowState.PREPARED:
            for key in changed:
                if key in lock.own_reads or covers(lock.ranges, key):
                    return lock.row.step, key
    return None


def hold_of(rows: list[LockRow], now_ms: int) -> LockRow:
    """Return the row that replaces the lock rows of a part that has ended."""
    steps = [
        _emptied(one, RowState.REFUSED) if one.row.state is RowState.REFUSED else one
        for one in steps_of(rows)
        if one.row.operation not in BUILT_IN
    ]
    last = rows[-1]
    row = Row(
        last.row.transaction, HOLD, HOLD, RowState.PREPARED, b"", b"", b"", "", "", 0, now_ms, 0
    )
    return LockRow(row, last.execution, 0, {}, {}, shard=last.shard, earlier=tuple(steps))


def applied(changes: LockSet, read: Read) -> Writes:
    """Return the values that result from net changes; `read` returns the values before them."""
    if not changes.deltas:
        return changes.writes
    values = dict(changes.writes)
    for key, delta in changes.deltas.items():
        before = read(key)
        values[key] = encode_quantity(delta if before is None else decode_value(before) + delta)
    return values


def decided_writes(
    locks: Iterable[LockRow], committing: Mapping[str, Committing], read: Read
) -> Writes:
    """Return the values that the decided executions leave; other lock rows have had no effect.

    The executions are applied in the order of their chains.
    """
    decided: dict[str, LockSet] = {}
    for lock in sorted(locks, key=lambda lock: (begin_order(lock.row.transaction), lock.position)):
        transaction = lock.row.transaction
        if transaction in committing and committing[transaction].execution == lock.execution:
            decided[transaction] = decided.get(transaction, NOTHING).joined(LockSet.of(lock))
    writes: Writes = {}
    for changes in decided.values():
        writes.update(applied(changes, lambda key: writes[key] if key in writes else read(key)))
    return writes


def _emptied(lock: LockRow, state: RowState) -> LockRow:
    row = replace(lock.row, state=state)
    return LockRow(row, lock.execution, lock.position, {}, {})
