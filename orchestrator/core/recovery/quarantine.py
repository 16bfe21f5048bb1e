"""Finds the transaction that keeps crashing its shard, and quarantines it.

A transaction becomes a suspect if it was open during `quarantine_after` consecutive crashes without
writing a new record. A suspect may be crashing its shard, or may merely have been open at the same
time as the culprit. Suspects are tried one at a time: each is recorded as parked with E_SUSPECT,
and then resumed while the others wait. If the suspect does no harm, its record is cleared. A shard
that finds such a record after a crash quarantines the transaction, and runs no more user code for
it. After a stop or a deploy, the shard repeats the trial instead. Commits and rollbacks need no
user code in the shard, so they do not wait for a trial. A committed suspect is tried only when it
has a request to build.
"""

from __future__ import annotations

from typing import NamedTuple

from raytx.errors import ErrorCode
from raytx.orchestrator.core.commit.delivery import Delivery
from raytx.orchestrator.core.commit.parking import Parking, parked_code
from raytx.orchestrator.core.commit.requests import logged_request
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.policy.parking import for_crashes
from raytx.orchestrator.core.state.not_yet import is_confirmed
from raytx.orchestrator.core.state.open_transactions import OpenTransactions
from raytx.orchestrator.core.state.states import Phase, RunState, Trust
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.records import Parked, ParkedKind, StoredTransaction

# The longest time for which an undecided suspect is tried alone, and how often it is looked at.
TRIAL_MS = 2_000
CHECK_MS = 20


class SuspectTransaction(NamedTuple):
    """A transaction that must be tried alone.

    `stored` is None if the transaction has committed and has already been resumed.
    """

    txn: Transaction
    stored: StoredTransaction | None


class Trials:
    """Keeps the suspects in line; `Recovery` runs the one whose trial begins."""

    def __init__(
        self,
        call: CoreCall,
        delivery: Delivery,
        open_transactions: OpenTransactions,
        parking: Parking,
        quarantine_after: int,
    ) -> None:
        self._call = call
        self._delivery = delivery
        self._open = open_transactions
        self._parking = parking
        self._quarantine_after = quarantine_after
        # The suspects by id, in the order of their trials.
        self._suspects: dict[str, SuspectTransaction] = {}
        # The suspect on trial, and the time at which the trial ends. That time is 0 until the
        # suspect's record is durable.
        self._trial: SuspectTransaction | None = None
        self._ends_ms = 0

    def judge(self, txn: Transaction, stored: StoredTransaction) -> None:
        """Set the trust in a restored transaction."""
        code = parked_code(stored)
        # Every record resets `recoveries`, so the value is the number of crashes since the trial
        # began.
        is_interrupted = code == ErrorCode.SUSPECT and not stored.recoveries
        if code in (ErrorCode.SUSPECT, ErrorCode.QUARANTINED) and not is_interrupted:
            txn.set_trust(Trust.QUARANTINED)
            if code == ErrorCode.SUSPECT:
                why = "its shard crashed while it was tried alone, so no more user code runs for it"
                self._parking.record(txn, for_crashes(ErrorCode.QUARANTINED, why))
        is_doubted = is_interrupted or stored.recoveries >= self._quarantine_after
        if is_doubted and not txn.ended and _needs_user_code(txn, stored):
            txn.set_trust(Trust.SUSPECT)
        if is_interrupted:
            # A crash before the next trial must not be blamed on this transaction.
            self._parking.clear_record(txn)

    def request(self, txn: Transaction, stored: StoredTransaction | None = None) -> None:
        if not self.is_on_trial(txn):
            self._suspects[txn.id] = SuspectTransaction(txn, stored)
            self._call_next()

    def begin(self, record: Parked) -> SuspectTransaction | None:
        """Return the suspect to run now, if this durable record is the one of its trial."""
        trial = self._trial
        if trial is None or (record.kind, record.transaction) != (
            ParkedKind.ON_TRIAL,
            trial.txn.id,
        ):
            return None
        trial.txn.set_trust(Trust.TRUSTED)
        if trial.stored is not None and self._open.has(trial.txn):
            self._ends_ms = self._call.now_ms + TRIAL_MS
            self._delivery.arm_tick(self._call.now_ms + CHECK_MS)
        return trial

    def tick(self) -> None:
        """Call the next suspect if the current trial is over."""
        if self._trial is None:
            return
        txn = self._trial.txn
        now_ms = self._call.now_ms
        is_over = self._ends_ms and (
            txn.decided is not None
            or txn.run_state is RunState.PARKED
            or is_confirmed(txn)
            or now_ms >= self._ends_ms
        )
        if is_over or not self._open.has(txn):
            self.end_trial(txn)
        elif self._ends_ms:
            self._delivery.arm_tick(now_ms + CHECK_MS)

    def end_trial(self, txn: Transaction) -> None:
        """End the transaction's trial, if it is on trial."""
        if not self.is_on_trial(txn):
            return
        # If the transaction was parked during its trial, that record has replaced the trial's.
        if self._open.has(txn) and txn.run_state is not RunState.PARKED:
            self._parking.clear_record(txn)
        self._trial = None
        self._ends_ms = 0
        self._call_next()

    def is_on_trial(self, txn: Transaction) -> bool:
        return self._trial is not None and self._trial.txn is txn

    def _call_next(self) -> None:
        while self._trial is None and self._suspects:
            suspect = self._suspects.pop(next(iter(self._suspects)))
            if self._open.has(suspect.txn):
                self._trial = suspect
                why = f"open at {self._quarantine_after} or more crashes without progress"
                verdict = for_crashes(ErrorCode.SUSPECT, f"{why}: tried alone")
                self._parking.record(suspect.txn, verdict)


def _needs_user_code(txn: Transaction, stored: StoredTransaction) -> bool:
    """Whether the shard must decode the transaction's input and build requests for it."""
    if txn.definition is None or txn.trust is Trust.QUARANTINED:
        return False
    return stored.decided is None or any(
        progress.step.is_performed and logged_request(progress.step) is None
        for progress in txn.steps.values()
        if progress.phase is Phase.WAITING
    )
