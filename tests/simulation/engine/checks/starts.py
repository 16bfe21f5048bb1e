"""Checks that each start, signal and tick takes effect exactly once, and never too early."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial

from raytx.admin.audit.sends import broken_links
from raytx.application.schedule import Schedule
from raytx.wire.batches import BATCH_SERVICE
from raytx.wire.messages import Parent, Tick
from raytx.wire.records import Begun, Decided, Record, Signalled, StoredTransaction, Woken


def broken_history(history: dict[str, StoredTransaction], oldest: str) -> Iterator[str]:
    """Apply the audit's rules to all transactions, including those that the log has purged."""
    check = partial(broken_links, find=history.get, oldest=oldest)
    return (f"{txn}: {text}" for txn, stored in history.items() for text in check(stored))


def repeated_effects(records: Sequence[Record]) -> Iterator[str]:
    """Find steps and ticks that took effect twice or out of order, and early starts."""
    effects: Counter[tuple[str, str]] = Counter()
    ticks_ms: dict[str, int] = {}
    starts_ms: dict[str, int] = {}
    for record in records:
        origin = record.origin if isinstance(record, Begun | Signalled) else None
        if isinstance(origin, Tick):
            if origin.at_ms <= ticks_ms.get(origin.schedule, 0):
                yield f"{record.transaction} repeats a tick of {origin.schedule}, or comes too late"
            ticks_ms[origin.schedule] = origin.at_ms
        elif isinstance(origin, Parent):
            # A batch starts each of its children with the same step.
            key = record.key if isinstance(record, Begun) and origin.step == BATCH_SERVICE else ""
            effects[origin.transaction, origin.step + key] += 1
        if isinstance(record, Begun):
            starts_ms[record.transaction] = record.start_ms
        elif isinstance(record, Decided):
            starts_ms.pop(record.transaction, None)
        elif isinstance(record, Woken) and record.at_ms < starts_ms.pop(record.transaction, 0):
            yield f"{record.transaction} woke before its start time"
    for (txn, step), count in effects.items():
        if count > 1:
            yield f"step {step!r} of {txn} took effect {count} times"


def missing_ticks(schedule: Schedule, records: Sequence[Record]) -> Iterator[str]:
    """Find the ticks after the first started one that have no transaction with their key."""
    begun = [record for record in records if isinstance(record, Begun)]
    keys = {record.key for record in begun}
    origins = [record.origin for record in begun if isinstance(record.origin, Tick)]
    started = [tick.at_ms for tick in origins if tick.schedule == schedule.name]
    if (schedule.missed, schedule.overlap) == ("all", "allow") and started:
        for tick_ms in schedule.ticks_after(started[0]):
            if schedule.key_of(tick_ms) not in keys:
                yield f"the tick {schedule.key_of(tick_ms)} was never started"
