"""Checks that no transaction aborts because of another one's trouble.

Such an abort leaves the books right, so no other check notices it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from math import inf

from raytx.errors import ErrorCode
from raytx.orchestrator.transaction_log.reader import StoredRecord
from raytx.testing.simulation.world import World
from raytx.wire.reasons import DEADLOCK, Reason
from raytx.wire.records import Begun, Decided, Staged, Woken

# Like the app's own codes, these mean a refusal, a cancel or an expired wait.
_LISTED = (ErrorCode.TOO_LITTLE, ErrorCode.TOO_LARGE, ErrorCode.CANCELLED, ErrorCode.WAIT_TIMEOUT)
_UNLISTED = frozenset(ErrorCode).difference(_LISTED)
# These aborts name no step, but are never a flow's own choice.
_FAULTS = (ErrorCode.FLOW_FAILED, ErrorCode.REPLAY, ErrorCode.FINGERPRINT, ErrorCode.QUARANTINED)
_HOLDER = re.compile(r"is held by transaction (\w+)")
# The values of `slept_until` other than the position in the log at which a flow was woken.
_NOT_YET_SLEPT = 0
_STILL_ASLEEP = inf


def lost_work(world: World, records: Sequence[StoredRecord]) -> Iterator[str]:
    """Find work without a caller that has aborted for a reason that the manual does not list."""
    begun: dict[str, tuple[Begun, int]] = {}
    # The position up to which each flow has slept with a hold. Flows without one are absent.
    slept_until: dict[str, float] = {}
    # A flow that has logged a step's refusal has caught it, and chooses whether to abort later.
    caught: set[tuple[str, str]] = set()
    # No flow can release the holds that it has taken before a pivot, as before a sleep.
    pivoted = {one.record.transaction for one in records if _has_pivot(one)}
    for stored in records:
        record = stored.record
        txn = stored.record.transaction
        if isinstance(record, Staged) and record.part:
            caught.update((txn, answered.step.name) for answered in record.part.steps)
        if isinstance(record, Begun) and record.has_no_caller:
            begun[txn] = record, stored.sequence
        elif isinstance(record, Staged) and (record.part or txn in slept_until):
            slept_until[txn] = (
                _STILL_ASLEEP if record.wait else slept_until.get(txn, _NOT_YET_SLEPT)
            )
        elif isinstance(record, Woken) and slept_until.get(txn) == _STILL_ASLEEP:
            slept_until[txn] = stored.sequence
        elif isinstance(record, Decided) and record.code in _UNLISTED and txn in begun:
            first, since = begun[txn]
            holder = _HOLDER.search(record.message) if record.code == ErrorCode.HELD else None
            if holder is None:
                is_listed = _is_apps_choice(world, first, record)
            else:
                holder_id = holder[1]
                holder_sleep = slept_until.get(holder_id, _NOT_YET_SLEPT)
                is_listed = holder_sleep > since or (txn, record.step) in caught
                must_both_keep = all(
                    one in pivoted or slept_until.get(one, _NOT_YET_SLEPT) > _NOT_YET_SLEPT
                    for one in (txn, holder_id)
                )
                is_listed |= must_both_keep and record.message.endswith(DEADLOCK)
            if not is_listed:
                yield f"{txn} has no caller, but was aborted with {record.code}: {record.message}"


def _has_pivot(stored: StoredRecord) -> bool:
    return isinstance(stored.record, Staged) and bool(stored.record.pivot)


def harmed(world: World, bystanders: Iterable[Begun]) -> Iterator[str]:
    """Find the aborts among the transactions that the workload expects to commit."""
    for begun in bystanders:
        if (decided := world.decisions.get(begun.transaction)) and decided.code:
            why = f"{decided.code}: {decided.message}"
            yield f"without any fault, the good order {begun.transaction} was aborted with {why}"


def _is_apps_choice(world: World, begun: Begun, decided: Decided) -> bool:
    """Whether the flow has raised `Abort` with one of raytx's codes, or its time limit expired."""
    is_timeout = decided.code == ErrorCode.TIMEOUT
    has_missed_deadline = is_timeout and decided.message.startswith("not decided within")
    if has_missed_deadline:
        saga = world.flows.get((begun.flow, begun.version))
        return saga is not None and saga.has_own_deadline
    is_raised = begun.is_flow and not decided.step and decided.code not in _FAULTS
    return is_raised or decided.reason_code == Reason.STEP_TIMEOUT
