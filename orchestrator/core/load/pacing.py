"""Lets background transactions begin only as fast as the shard's process keeps up.

A priority cannot help a caller whose process is busy with the first steps of a whole batch. The
measure of that load is how late the shard's own timer fires. The pace rises slowly while the timer
is on time, and is halved when it is late.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from raytx.orchestrator.core.commit.delivery import Delivery
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.flows.wake_cause import is_woken_by_timer
from raytx.orchestrator.core.policy import deadlines
from raytx.orchestrator.core.state.open_transactions import OpenTransactions
from raytx.orchestrator.core.state.snapshots import order_facts
from raytx.orchestrator.core.state.states import RunState, Trust
from raytx.orchestrator.core.state.timers import BUCKET_MS
from raytx.orchestrator.core.state.transaction import Transaction

# The pace is the number of transactions that may begin in each `BUCKET_MS`.
PACE_FIRST: Final = 4.0
PACE_MIN: Final = 0.25
PACE_MAX: Final = 128.0
GROWTH: Final = 1.1
# How late the timer may fire. The lower limit applies for a while after each submit of a caller.
LATE_MS_MAX: Final = 50
LATE_MS_MAX_FOR_CALLERS: Final = 10
CALLER_MS: Final = 10_000
_RUNNING: Final = (RunState.RUNNING, RunState.RESUMED)


class Pacer:
    """Holds transactions back before their driver starts. Their flows take turns."""

    def __init__(self, call: CoreCall, delivery: Delivery, transactions: OpenTransactions) -> None:
        self._call = call
        self._delivery = delivery
        self._open = transactions
        self._queues = transactions.paced
        self._pace = PACE_FIRST
        self._allowance = PACE_FIRST
        # When the allowance is renewed, and until when a caller counts as present.
        self._due_ms = 0
        self._caller_until_ms = 0

    def note_caller(self) -> None:
        """Each submit earns one start, so that busy callers cannot starve the work they cause."""
        self._caller_until_ms = self._call.now_ms + CALLER_MS
        if self._queues:
            self._allowance += 1

    def start(self, txn: Transaction) -> None:
        """Start a transaction's driver, or queue the transaction if it has to wait."""
        txn.set_paced(is_paced=False)
        if not _may_wait(txn) or self._take_allowance():
            txn.driver.start(txn)
            return
        if not self._queues:
            self._delivery.arm_tick(self._due_ms)
        txn.set_paced(is_paced=True)
        self._queues.setdefault(txn.begun.saga, deque()).append(txn)

    def release(self, txn: Transaction) -> None:
        """Start a transaction if it is being held back. The wait costs it none of its time."""
        if not txn.is_paced:
            return
        txn.set_paced(is_paced=False)
        if self._open.has(txn) and txn.is_undecided and txn.run_state in _RUNNING:
            order = order_facts(txn, self._call)
            self._call.enforce(txn, deadlines.after_pacing(order))
            txn.driver.start(txn)

    def tick(self) -> None:
        now_ms = self._call.now_ms
        if not self._queues or now_ms < self._due_ms:
            return
        has_caller = now_ms < self._caller_until_ms
        is_late = now_ms - self._due_ms > (LATE_MS_MAX_FOR_CALLERS if has_caller else LATE_MS_MAX)
        self._pace = (
            max(self._pace / 2, PACE_MIN) if is_late else min(self._pace * GROWTH, PACE_MAX)
        )
        self._allowance += self._pace
        self._due_ms = _next_bucket_ms(now_ms)
        while self._queues and self._allowance >= 1:
            self._allowance -= 1
            self.release(self._take_next())
        if self._queues:
            self._delivery.arm_tick(self._due_ms)

    def _take_allowance(self) -> bool:
        now_ms = self._call.now_ms
        if self._queues:
            return False
        if now_ms >= self._due_ms + CALLER_MS:
            # After a pause, nothing is known about the load, so a burst begins slowly again.
            self._pace = PACE_FIRST
        if now_ms >= self._due_ms:
            self._allowance = max(self._pace, 1)
            self._due_ms = _next_bucket_ms(now_ms)
        if self._allowance < 1:
            return False
        self._allowance -= 1
        return True

    def _take_next(self) -> Transaction:
        saga = next(iter(self._queues))
        queue = self._queues.pop(saga)
        txn = queue.popleft()
        if queue:
            self._queues[saga] = queue
        return txn


def _may_wait(txn: Transaction) -> bool:
    """Only work for which neither a caller, another flow nor an operator may be waiting."""
    begun = txn.begun
    if begun.called_by or txn.trust is not Trust.TRUSTED or txn.holds.is_holding:
        return False
    if txn.is_hurried or txn.protection is not None or txn.lost_run.is_in_doubt:
        return False
    return begun.has_no_caller or (is_woken_by_timer(txn) and txn.woken_ms >= begun.deadline_ms)


def _next_bucket_ms(now_ms: int) -> int:
    return (now_ms // BUCKET_MS + 1) * BUCKET_MS
