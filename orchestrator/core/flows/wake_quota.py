"""Limits how many sleepers of each saga may wake, so that no saga starves the others.

Undecided flows that have woken share half of a shard's slots. A saga may use only as many of those
slots as remain free. A single saga thus gets a quarter of the shard's slots, and other sagas always
find some room. As in admission, a parked or polling flow takes an eighth of a slot. So does
a committed flow that waits to start others, or such flows could accumulate without limit.
"""

from __future__ import annotations

from collections import Counter

from raytx.orchestrator.core.open_transactions import PARKED_PER_SLOT, OpenTransactions
from raytx.orchestrator.core.recovery import BATCH_MAX
from raytx.orchestrator.core.states import Phase
from raytx.orchestrator.core.transaction import Transaction
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.wire.sends import OWN_SERVICE, SignalStep, decode_send


class WakeQuota:
    """Counts the flows that have woken; call `measure` before `room`."""

    def __init__(self, open_transactions: OpenTransactions, open_max: int) -> None:
        self._open, self._shared = open_transactions, max(2, open_max // 2) * PARKED_PER_SLOT
        self._woken: set[str] = set()
        # The capacity that each saga uses, in eighths of a slot.
        self._used: Counter[str] = Counter()

    def add(self, transaction: str) -> None:
        self._woken.add(transaction)

    def measure(self) -> dict[str, int]:
        """Recount the woken flows, and return the remaining capacity of each of their sagas."""
        by_id, is_idle = self._open.by_id, self._open.is_idle
        self._woken = {txn for txn in self._woken if txn in by_id}
        self._used.clear()
        for identity in self._woken:
            txn = by_id[identity]
            is_parent = identity in self._open.parents.get(txn.begun.saga, ())
            if txn.decided is None or (is_parent and not _waits_for_a_wake(txn)):
                self._used[txn.begun.saga] += 1 if is_idle(identity) else PARKED_PER_SLOT
        return {saga: self.room(saga) for saga in sorted(self._used)}

    def room(self, saga: str = "") -> int:
        """Return how many more flows of a saga may wake.

        Without a saga's name, the result applies to any saga that has no flow awake.
        """
        used = self._used[saga]
        free = (self._shared - self._used.total() - used) // (2 * PARKED_PER_SLOT)
        return max(min(BATCH_MAX, free), 0 if used else 1)

    def take(self, saga: str) -> bool:
        """Reserve room for one flow until the next `measure`; return False if there is no room."""
        if not self.room(saga):
            return False
        self._used[saga] += PARKED_PER_SLOT
        return True


def _waits_for_a_wake(txn: Transaction) -> bool:
    """Whether a signal is held until its target wakes, which may need the sender's room."""
    return any(
        progress.step.service == OWN_SERVICE
        and progress.phase is not Phase.DONE
        and progress.error_code == ErrorCode.NOT_READY
        and isinstance(decode_send(progress.request), SignalStep)
        for progress in txn.steps.values()
    )
