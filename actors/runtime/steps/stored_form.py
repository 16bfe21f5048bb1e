"""The form in which lock rows are stored, so that a flow's writes grow in step with its parts.

In memory, a hold, a resume and an undo each contain all changes of their flow. In the store, a hold
keeps only its latest part, and each earlier part has a row of its own. A resume is stored without
its steps and an undo without its writes, because both follow from the other rows.
"""

from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter

from msgspec.structs import replace

from raytx.actors.runtime.steps.locks import LockRow, net_of
from raytx.wire.step_names import BUILT_IN, StepKind


def split(hold: LockRow) -> list[LockRow]:
    """Return the stored rows of a hold."""
    parts = [tuple(steps) for _, steps in groupby(hold.earlier, attrgetter("execution"))]
    rows = [replace(hold, earlier=parts.pop() if parts else ())]
    for number, steps in enumerate(parts, 1):
        # Nothing in this row depends on later parts, so they need not rewrite it.
        row = replace(hold.row, step=f"(held {number})", prepared_ms=steps[-1].row.prepared_ms)
        rows.append(
            LockRow(row, steps[0].execution, position=0, modes={}, writes={}, earlier=steps)
        )
    return rows


def shortened(lock: LockRow) -> LockRow:
    """Return the stored form of a step's row."""
    return replace(lock, earlier=(), writes={}) if lock.earlier or lock.undone else lock


def completed(stored: Iterable[LockRow]) -> list[LockRow]:
    """Undo `split` and `shortened`, given all stored rows of some transactions."""
    by_transaction: dict[str, list[LockRow]] = {}
    for lock in stored:
        by_transaction.setdefault(lock.row.transaction, []).append(lock)
    order = attrgetter("execution", "position")
    locks = (
        lock for rows in by_transaction.values() for lock in _completed(sorted(rows, key=order))
    )
    return sorted(locks, key=attrgetter("row.transaction", "row.step"))


def _completed(rows: list[LockRow]) -> Iterator[LockRow]:
    held = tuple(
        step for lock in rows if lock.row.step_kind is StepKind.HOLD for step in lock.earlier
    )
    yield from (replace(lock, earlier=held) for lock in rows if lock.is_hold)
    steps = (lock for lock in rows if lock.row.step_kind is not StepKind.HOLD)
    for _, execution in groupby(steps, attrgetter("execution")):
        kept: list[LockRow] = []
        for lock in execution:
            if lock.row.step_kind not in BUILT_IN:
                kept.append(lock)
                yield lock
            elif lock.modes:
                # `LockTable.supersede` has replaced this row's writes by their locks.
                yield lock
            elif lock.row.step_kind is StepKind.RESUME:
                kept += held
                yield replace(lock, earlier=held)
            else:
                kept = [row for row in kept if row.row.step not in lock.undone]
                yield replace(lock, writes=net_of(kept).writes) if lock.undone else lock
