"""Derives an entry's net changes from its lock rows, and builds the rows of undos and holds."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping

from msgspec.structs import replace

from raytx.actors.runtime.handler_state.quantities import AMOUNT_MAX
from raytx.actors.runtime.handler_state.state import decode_value, encode_quantity
from raytx.actors.runtime.steps.escrow import UNBOUNDED, Amounts
from raytx.actors.runtime.steps.ledger import RowState, prepared
from raytx.actors.runtime.steps.locks import (
    NOTHING,
    LockRow,
    LockSet,
    NetChanges,
    Writes,
    covers,
    net_of,
)
from raytx.wire.ids import begin_order
from raytx.wire.messages import Command, Committing, Kind
from raytx.wire.step_names import BUILT_IN, HOLD

Read = Callable[[str], bytes | None]


def steps_of(rows: Iterable[LockRow]) -> list[LockRow]:
    """Return a row for each step of an execution and of its hold, in order.

    A step that was undone is ROLLED_BACK, and has no changes.
    """
    steps: dict[str, LockRow] = {}
    for lock in rows:
        if lock.earlier:
            steps.update((row.row.step, row) for row in lock.earlier)
        for name in lock.undone:
            steps[name] = _emptied(steps[name], RowState.ROLLED_BACK)
        steps[lock.row.step] = lock
    return list(steps.values())


def changes_without(
    steps: Iterable[LockRow], undone: Collection[str], before: Amounts, replaced: Amounts
) -> NetChanges:
    """Return the net changes of the app's steps that stay.

    `before` is the entry's `Stake.lowest`, and `replaced` is its `Entry.replaced_lowest`.
    """
    own = [lock for lock in steps if lock.row.step_kind not in BUILT_IN]
    kept = [lock for lock in own if lock.row.step not in undone]
    # Up to the first undone step, nothing changes, so nothing more needs to be reserved.
    first = next((n for n, lock in enumerate(own) if lock.row.step in undone), len(own))
    writes, deltas, since = net_of(kept, first)
    # No later undo or hold can go below the lowest point of the steps that stay.
    ever = net_of(kept).lowest
    for key, amount in replaced.items():
        ever[key] = min(ever.get(key, 0), max(amount, -AMOUNT_MAX))
    lowest = {
        key: max(min(before.get(key, 0), since.get(key, 0)), min(ever.get(key, 0), 0))
        for key in before | since
    }
    return NetChanges(writes, deltas, lowest)


def bounds_without(steps: Iterable[LockRow], undone: Collection[str]) -> Amounts:
    """Return what must be available for the takes that stay, but have counted on an undone add."""
    least: Amounts = {}
    kept = Counter[str]()
    lost = Counter[str]()
    for lock in steps:
        if lock.row.step in undone:
            lost.update(lock.deltas)
        elif lock.row.state is RowState.PREPARED and lock.row.step_kind not in BUILT_IN:
            for key, need in lock.least.items():
                if lost[key] > 0 and need != UNBOUNDED:
                    least[key] = max(need - kept[key], least.get(key, UNBOUNDED))
            kept.update(lock.deltas)
    return least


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


def hold_of(
    rows: list[LockRow], unsettled: Collection[str] | None, read: Read, now_ms: int
) -> LockRow:
    """Return the row that replaces the lock rows of a part that has ended.

    See `Part.unsettled`. `read` returns the values on which the part's changes are based.
    """
    steps = [
        _emptied(lock, RowState.REFUSED) if lock.row.state is RowState.REFUSED else lock
        for lock in steps_of(rows)
        if lock.row.step_kind not in BUILT_IN
    ]
    is_open = [unsettled is None or lock.row.step in unsettled for lock in steps]
    settled = [*is_open, True].index(True)
    writes = net_of(steps[:settled]).writes
    if gone := {key for key, value in writes.items() if value is None and read(key) is None}:
        steps[:settled] = (_without_keys(lock, gone) for lock in steps[:settled])
    last = rows[-1]
    hold = Command(last.row.transaction, HOLD, Kind.PREPARE, attempt=0, epoch=0, operation=HOLD)
    row = replace(prepared(hold, b"", now_ms), fingerprint=b"", request=b"")
    return LockRow(row, last.execution, settled, {}, {}, shard=last.shard, earlier=tuple(steps))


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
    """Return the values that the decided executions leave, in the order of their chains."""
    decided: dict[str, LockSet] = {}
    for lock in sorted(locks, key=lambda lock: (begin_order(lock.row.transaction), lock.position)):
        transaction = lock.row.transaction
        if transaction in committing and committing[transaction].execution == lock.execution:
            decided[transaction] = decided.get(transaction, NOTHING).joined(LockSet.of(lock))
    writes: Writes = {}
    for changes in decided.values():
        writes.update(applied(changes, lambda key: writes[key] if key in writes else read(key)))
    return writes


def _without_keys(lock: LockRow, keys: Collection[str]) -> LockRow:
    writes = {key: value for key, value in lock.writes.items() if key not in keys}
    deltas = {key: delta for key, delta in lock.deltas.items() if key not in keys}
    return replace(lock, writes=writes, deltas=deltas)


def _emptied(lock: LockRow, state: RowState) -> LockRow:
    row = replace(lock.row, state=state)
    return LockRow(row, lock.execution, lock.position, {}, {})
