"""Loads open transactions from the log after a restart, and any transaction on request.

**Pace.** After a restart a shard may find 100,000 open transactions. Resuming them all at once
would block the event loop, flood the services, and make all retries due at the same time.
`Recovery` therefore only restores them to memory. `RecoveryQueue` then releases them for resumption
a batch at a time, and limits how many are active. A transaction that makes no progress, for example
because its service is down, stops counting as active after a while, so that it does not hold up the
others.

**Quarantine.** A transaction becomes a suspect if it was open during `quarantine_after` consecutive
crashes without writing a new record. A suspect may be crashing its shard, or may merely have been
open at the same time as the culprit. Suspects are tried one at a time: each is marked in the log
and then resumed while the others wait. If the suspect does no harm, its mark is cleared. A shard
that finds a mark after a crash quarantines the marked transaction, and runs no more user code for
it. After a stop or a deploy, the shard repeats the trial instead. Commits and rollbacks need no
user code in the shard, so they do not wait for a trial. A committed suspect is tried only when it
has a request to build.

**Lost decisions.** After a database failover that may have lost commits, a transaction that looks
undecided may already have been decided. The ledgers have lost the same commits as the log, but
external systems have not; for example, a payment may have been captured. A transaction with
external steps is therefore parked. An operator's retry prepares the transaction again with a new
deadline. If a refusal, a timeout or a restart occurs before the commit, the transaction is parked
again.

**Results.** Only the ledgers store a saga's results. To report the outcome of a committed
transaction that has ended, the shard sends the commits again. It sends them to the steps that the
decision names, because the saga may have been edited or removed since. A flow's records contain its
results and name its steps, so a flow can be finished without its code. The COMMIT of a delayed saga
contains its results too.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple

from msgspec.structs import replace
from pydantic import BaseModel

from raytx.orchestrator.core import admission
from raytx.orchestrator.core.delivery import Delivery
from raytx.orchestrator.core.effects import CoreCall, LogEvent, Subscriber
from raytx.orchestrator.core.flows.progress import FlowProgress
from raytx.orchestrator.core.flows.run import FlowRun
from raytx.orchestrator.core.not_yet import is_confirmed, restore_waits
from raytx.orchestrator.core.open_transactions import OpenTransactions
from raytx.orchestrator.core.states import Phase, RunEvent, RunState, StepEvent, Trust
from raytx.orchestrator.core.transaction import Fault, Transaction, outcome_of
from raytx.orchestrator.core.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.definitions.flow import Flow
from raytx.orchestrator.definitions.saga import Saga, steps_of
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.values.notes import members_of
from raytx.orchestrator.wire.erasure import ERASED
from raytx.orchestrator.wire.ids import began_ms_of, input_fingerprint, partition_of
from raytx.orchestrator.wire.messages import Parent
from raytx.orchestrator.wire.records import (
    WHOLE_TRANSACTION,
    Begun,
    Decided,
    Decision,
    Parked,
    StoredTransaction,
    TransactionState,
)

# The longest time for which an undecided suspect is tried alone.
TRIAL_MS = 2_000
# One batch is resumed per interval, which gives 6,400 transactions per second.
INTERVAL_MS = 20
BATCH_MAX = 128
# The maximum number of resumed transactions that have not ended. A transaction counts towards this
# limit for at most `ACTIVE_MS`.
ACTIVE_MAX = 4_096
ACTIVE_MS = 1_000
# After a restart, a transaction parked with one of these codes runs again, in case of a fix.
_FAULTS = (
    ErrorCode.FLOW_FAILED,
    ErrorCode.REPLAY,
    ErrorCode.INVALID_INPUT,
    ErrorCode.SERVICE_ERROR,
    ErrorCode.SERVICE_UNAVAILABLE,
    ErrorCode.BUILDER_FAILED,
)


class Recovery:
    """Restores stored transactions and resumes them."""

    def __init__(
        self,
        call: CoreCall,
        delivery: Delivery,
        open_transactions: OpenTransactions,
        protocol: TwoPhaseCommit,
        sagas: Mapping[tuple[str, int], Saga],
        *,
        services: Collection[str],
        external: Collection[tuple[str, str]],
        quarantine_after: int,
    ) -> None:
        self._delivery, self._external = delivery, external
        self._call, self._open, self._protocol = call, open_transactions, protocol
        self._sagas, self._services, self._quarantine_after = sagas, services, quarantine_after
        self._newest = admission.newest(sagas.values())
        self._queue = RecoveryQueue()
        protocol.finishing.request_trial = self._request_trial
        # The suspects by id, in the order of their trials.
        self._suspects: dict[str, _Suspect] = {}
        # The suspect on trial, and the time at which the trial ends. That time is 0 until the
        # suspect's mark is durable.
        self._trial: _Suspect | None = None
        self._trial_ends_ms = 0

    def take_over(self, transactions: Iterable[StoredTransaction]) -> int:
        """Restore and queue the open transactions of new partitions, and return their number."""
        restored = [self._restore(stored) for stored in transactions]
        self._queue.add(pending for pending in restored if pending.may_resume)
        self._resume_next()
        return len(restored)

    def answer(
        self, stored: StoredTransaction, subscribers: Iterable[Subscriber], watermark_ms: int
    ) -> None:
        """Answer callers with a transaction that the log has returned.

        The transaction is reopened if its results must first be collected from the services.
        """
        txn = self._open.by_id.get(stored.begun.transaction)
        fitting = self.fitting(stored, subscribers)
        if not fitting:
            return
        if (
            txn is None
            and stored.decided is not None
            and self._has_final_outcome(stored, watermark_ms)
        ):
            self._answer_ended(stored, stored.decided, fitting)
        elif txn is None and not self._open.holds(stored.begun.transaction):
            for subscriber in fitting:
                self._call.ask_to_retry(subscriber.caller)
        else:
            self.join(txn or self.restore_now(stored), fitting)

    def join(self, txn: Transaction, subscribers: Iterable[Subscriber]) -> None:
        """Add callers that wait for the outcome, and propose ABORT if one of them cancels."""
        for subscriber in subscribers:
            if subscriber.until_accepted:
                self._accept(subscriber, txn.begun, txn.decided)
                continue
            if subscriber.caller not in txn.callers:
                txn.callers.append(subscriber.caller)
            if txn.decision_may_be_lost:
                continue
            if subscriber.cancel:
                txn.cancelled = True
                self._release(txn)
                if txn.run_state in (RunState.RUNNING, RunState.RESUMED):
                    self._protocol.decisions.decide_abort(
                        txn, ErrorCode.CANCELLED, "cancelled by the caller"
                    )
        self._protocol.finishing.report_outcome(txn)

    def retry_held(self, txn: Transaction) -> None:
        """Resume an undecided transaction that is parked."""
        if not self._release(txn):
            return
        txn.deadline_ms = self._call.now_ms + txn.duration_ms
        stored = StoredTransaction(txn.begun, TransactionState.PREPARING)
        txn.move_run(RunEvent.QUEUE)
        if txn.trust is Trust.QUARANTINED and (txn.woken_ms or txn.has_no_caller):
            txn.trust = Trust.SUSPECT
            self._request_trial(txn, stored)
        else:
            self._resume(txn, stored)

    def allow_abort(self, txn: Transaction) -> None:
        """Let an operator cancel a transaction even if its decision may have been lost."""
        txn.decision_may_be_lost = False
        if self._release(txn) and txn.saga is None:
            self._mark_undefined(txn, None)

    def fits(self, subscriber: Subscriber, begun: Begun) -> bool:
        """Whether the caller's submitted input matches this transaction.

        After a deploy the same input may have another encoding, for example if its model has gained
        a field with a default. So the stored input is also compared as it would be encoded now.
        """
        if subscriber.fits(begun.fingerprint):
            return True
        if members_of(begun.input) is None and (subscriber.fingerprint or b"").startswith(
            begun.fingerprint
        ):
            # An earlier release stored this input, and did not record the classes of its union
            # members.
            return True
        txn, saga = self._open.by_id.get(begun.transaction), self._newest.get(begun.saga)
        if saga is None or (txn is not None and txn.trust is not Trust.TRUSTED):
            return False
        return subscriber.fits(input_fingerprint(saga.name, saga.encode_again(begun.input)))

    def on_parked(self, record: Parked) -> None:
        """Resume the suspect on trial once its mark, a Parked record, is durable."""
        if (
            self._trial is None
            or record.code != ErrorCode.SUSPECT
            or record.transaction != self._trial.txn.id
        ):
            return
        txn, stored = self._trial
        txn.trust = Trust.TRUSTED
        if stored is not None and self._is_open(txn):
            self._trial_ends_ms = self._call.now_ms + TRIAL_MS
            self._delivery.arm_tick(self._call.now_ms + INTERVAL_MS)
            self._resume(txn, stored)
            return
        if self._is_open(txn) and txn.performs_waiting:
            self._protocol.finishing.perform_ready(txn)
            # A request builder that is still waiting for a result gets a separate trial later.
            if any(p.phase is Phase.WAITING and not p.parked for p in txn.steps.values()):
                txn.trust = Trust.SUSPECT
        self._end_trial(txn)

    def tick(self) -> None:
        """Resume the next batch, and start the next suspect's trial if the last one is over."""
        self._resume_next()
        if self._trial is None:
            return
        txn, now_ms = self._trial.txn, self._call.now_ms
        is_over = self._trial_ends_ms and (
            txn.decided is not None
            or txn.run_state is RunState.HELD
            or is_confirmed(txn)
            or now_ms >= self._trial_ends_ms
        )
        if is_over or not self._is_open(txn):
            self._end_trial(txn)
        elif self._trial_ends_ms:
            self._delivery.arm_tick(now_ms + INTERVAL_MS)

    def acquit(self, txn: Transaction) -> None:
        """End the trial of a flow that is about to sleep, so that it does not stay marked."""
        if self._is_on_trial(txn):
            self._end_trial(txn)

    def restore_now(self, stored: StoredTransaction, run: FlowRun | None = None) -> Transaction:
        """Restore a stored transaction and resume it at once, unless it waits for a trial.

        `run` is the flow's function, if the function stayed open while the flow slept.
        """
        pending = self._restore(stored)
        if pending.txn.flow is not None:
            pending.txn.flow.run = run
        if pending.may_resume:
            self._resume(pending.txn, stored)
        return pending.txn

    def fitting(
        self, stored: StoredTransaction, subscribers: Iterable[Subscriber]
    ) -> list[Subscriber]:
        """Return the subscribers that are still waiting for this transaction's outcome.

        A subscriber is answered at once instead if its input conflicts with the transaction, or if
        it only waits for the transaction to be accepted.
        """
        # Do not decode the input of a quarantined transaction, because its validators may crash the
        # shard.
        is_harmless = stored.decided is None or stored.decided.code != ErrorCode.QUARANTINED
        found = []
        for subscriber in subscribers:
            is_meant = subscriber.fits(stored.begun.fingerprint) or (
                is_harmless and self.fits(subscriber, stored.begun)
            )
            if not is_meant:
                self._call.reject_key_conflict(subscriber.caller, stored.begun.transaction)
            elif subscriber.until_accepted:
                self._accept(subscriber, stored.begun, stored.decided)
            else:
                found.append(subscriber)
        return found

    def _accept(self, subscriber: Subscriber, begun: Begun, decided: Decided | None) -> None:
        """Confirm that a transaction is durable, unless a `Tx.start` has found it aborted."""
        parent, starter = subscriber.origin, begun.origin
        is_aborted = decided is not None and decided.decision is Decision.ABORT
        if decided and is_aborted and isinstance(parent, Parent) and not parent.is_same(starter):
            why = f"the key belongs to transaction {begun.transaction}, which has aborted"
            message = f"nothing was started: {why} with {decided.code}"
            self._call.reject(subscriber.caller, ErrorCode.KEY_ABORTED, message)
        else:
            self._call.accept(subscriber.caller, begun.transaction)

    def _release(self, txn: Transaction) -> bool:
        if txn.run_state is not RunState.HELD:
            return False
        self._protocol.decisions.start_over(txn)
        if txn.fault is None:
            self._unmark(txn)
        return True

    def _resume_next(self) -> None:
        for txn, stored in self._queue.take(self._call.now_ms, self._is_open):
            self._resume(txn, stored)
        if self._queue.next_ms is not None:
            self._delivery.arm_tick(self._queue.next_ms)

    def _is_open(self, txn: Transaction) -> bool:
        return self._open.by_id.get(txn.id) is txn

    def _request_trial(self, txn: Transaction, stored: StoredTransaction | None = None) -> None:
        if not self._is_on_trial(txn):
            self._suspects[txn.id] = _Suspect(txn, stored)
            self._start_trial()

    def _start_trial(self) -> None:
        while self._trial is None and self._suspects:
            suspect = self._suspects.pop(next(iter(self._suspects)))
            if self._is_open(suspect.txn):
                self._trial = suspect
                why = f"open at {self._quarantine_after} or more crashes without progress"
                self._mark(suspect.txn, ErrorCode.SUSPECT, f"{why}: tried alone")

    def _end_trial(self, txn: Transaction) -> None:
        # If the flow was parked during its trial, the parking mark has replaced the trial's mark.
        if self._is_open(txn) and txn.run_state is not RunState.HELD:
            if txn.fault is not None:
                # Keep the mark; see `Decisions.clear_fault`.
                code, why = ErrorCode.FLOW_FAILED, "the transaction is running again after a fault"
                self._call.append(
                    Parked.park(
                        txn.id, WHOLE_TRANSACTION, self._call.wall_ms, code=code, message=why
                    )
                )
            else:
                self._unmark(txn)
        self._trial, self._trial_ends_ms = None, 0
        self._start_trial()

    def _restore(self, stored: StoredTransaction) -> PendingRecovery:
        """Open a stored transaction, and quarantine it if the shard crashed during the trial."""
        txn = self._transaction_of(stored)
        self._open.add(txn)
        restore_waits(txn, stored, self._call.wall_ms)
        if txn.may_be_parked or txn.waits:
            self._open.update_slot(txn)
        mark = _mark_of(stored)
        if stored.decided is None and (
            mark == ErrorCode.FAILOVER or (stored.predates_loss and self._is_external(txn.saga))
        ):
            txn.decision_may_be_lost = True
            self._protocol.decisions.hold_lost_decision(txn)
            return PendingRecovery(txn, stored)
        # After an operator's retry, the flow may commit but must not abort, even if the flow has
        # slept again since.
        txn.decision_may_be_lost = stored.retried_after_loss and stored.decided is None
        # Every record resets `recoveries`, including the mark, so the value is the number of
        # crashes since the trial began.
        is_interrupted = mark == ErrorCode.SUSPECT and not stored.recoveries
        if mark in (ErrorCode.SUSPECT, ErrorCode.QUARANTINED) and not is_interrupted:
            txn.trust = Trust.QUARANTINED
            if mark == ErrorCode.SUSPECT:
                self._mark(
                    txn,
                    ErrorCode.QUARANTINED,
                    "its shard crashed while it was tried alone, so no more user code runs for it",
                )
        pending = PendingRecovery(txn, stored)
        is_doubted = is_interrupted or stored.recoveries >= self._quarantine_after
        if is_doubted and not txn.ended and _needs_user_code(txn, stored):
            txn.trust = Trust.SUSPECT
        if is_interrupted:
            # Clear the mark, so that a crash before the next trial is not blamed on this
            # transaction.
            self._unmark(txn)
        if not pending.may_resume:
            self._request_trial(txn, stored)
        return pending

    def _is_external(self, saga: Saga | None) -> bool:
        """Whether the saga may have effects that a failover of the database does not undo."""
        if isinstance(saga, Flow) and any(
            one.part == "perform" or (one.service, one.operation) in self._external
            for one in saga.targets.values()
        ):
            return True
        return saga is None or any(
            step.is_performed or (step.service, step.operation) in self._external
            for step in saga.steps
        )

    def _definition_of(self, stored: StoredTransaction) -> Saga | None:
        """Return the deployed saga, or a stand-in with the logged steps of an ended commit."""
        begun = stored.begun
        saga = self._sagas.get((begun.saga, begun.version))
        if isinstance(saga, Flow) is not begun.is_flow:
            saga = None
        if (
            begun.is_flow
            or stored.state is not TransactionState.COMMITTED
            or stored.decided is None
        ):
            return saga
        outline = stored.decided.outline
        if not outline or (saga is not None and saga.outline == outline):
            return saga
        steps = [step for step in steps_of(outline) if step.service in self._services]
        return Saga(name=begun.saga, input=_NoInput, steps=steps) if steps else None

    def _transaction_of(self, stored: StoredTransaction) -> Transaction:
        begun, now_ms = stored.begun, self._call.now_ms
        saga = self._definition_of(stored)
        flow = FlowProgress(stored.flow) if stored.flow else None
        txn = Transaction(begun, saga, self._open.epochs[partition_of(begun.transaction)], flow)
        txn.move_run(RunEvent.QUEUE)
        wakes = stored.flow.wakes if stored.flow else None
        txn.woken_ms = wakes[-1].at_ms if wakes else stored.woken_ms
        txn.deadline_ms = now_ms + _time_left_ms(txn, stored, self._call.wall_ms)
        mark = _mark_of(stored)
        if mark in _FAULTS or (flow is not None and mark == ErrorCode.UNKNOWN_SAGA):
            txn.fault = Fault()
        if stored.decided is not None:
            txn.plan_finish(stored.decided)
            for sent in stored.flow.sent if stored.flow else ():
                txn.move_step(txn.steps[sent.step], StepEvent.SKIP)
        if saga is None and flow is None:
            txn.resolved_steps = {one.step: one.awaited for one in stored.resolved}
        for resolved in stored.resolved:
            if resolved.step in txn.steps and txn.steps[resolved.step].phase is not Phase.DONE:
                txn.resolve(txn.steps[resolved.step])
        if stored.state in (TransactionState.COMMITTED, TransactionState.ABORTED):
            txn.reopen_for_results()
        _restore_parked_steps(txn, stored)
        return txn

    def _resume(self, txn: Transaction, stored: StoredTransaction) -> None:
        """Resume a restored transaction: finish it if decided, otherwise abort or prepare it."""
        txn.move_run(RunEvent.RESUME)
        if txn.decided is not None:
            # The sleeper's cancellation was stored while the flow was queued for resumption.
            return
        # A flow can be cancelled and finished without its definition.
        if txn.saga is None and (txn.flow is None or not (stored.decided or txn.cancelled)):
            self._mark_undefined(txn, stored.decided)
            return
        is_defined_again = _mark_of(stored) == ErrorCode.UNKNOWN_SAGA and txn.flow is None
        if is_defined_again and not self._is_on_trial(txn):
            self._unmark(txn)
        if stored.decided is not None:
            self._protocol.decisions.on_decided(txn, stored.decided)
        elif txn.trust is Trust.QUARANTINED and not (
            txn.cancelled and (txn.flow or txn.has_no_caller)
        ):
            self._protocol.decisions.on_fault(
                txn, ErrorCode.QUARANTINED, "its shard crashed whenever it was resumed"
            )
        elif txn.cancelled:
            self._protocol.decisions.decide_abort(
                txn, ErrorCode.CANCELLED, "cancelled by the caller"
            )
        elif self._call.now_ms >= txn.deadline_ms:
            self._protocol.decisions.decide_abort(
                txn,
                ErrorCode.TIMEOUT,
                f"not decided within {txn.duration_ms} ms; found after a restart",
            )
        elif (problem := self._load_input(txn)) is not None:
            self._protocol.decisions.on_fault(txn, problem.code, problem.message)
        else:
            self._protocol.start(txn)

    def _load_input(self, txn: Transaction) -> DefiniteError | None:
        """Decode the stored input, and return an error if the input no longer fits its model."""
        assert txn.saga is not None
        try:
            txn.input = txn.saga.decode_input(txn.begun.input)
        except DefiniteError as error:
            return error
        return None

    def _mark_undefined(self, txn: Transaction, decided: Decided | None) -> None:
        """Park a transaction until its saga version is deployed."""
        txn.decided = decided
        if txn.flow is not None:
            txn.fault = txn.fault or Fault()
        self._mark(
            txn,
            ErrorCode.UNKNOWN_SAGA,
            f"saga {txn.begun.saga!r} version {txn.begun.version} is not in the deployed app",
        )
        self._protocol.finishing.report_outcome(txn)

    def _is_on_trial(self, txn: Transaction) -> bool:
        return self._trial is not None and self._trial.txn is txn

    def _mark(self, txn: Transaction, code: ErrorCode, message: str) -> None:
        """Park the whole transaction."""
        self._call.append(
            Parked.park(txn.id, WHOLE_TRANSACTION, self._call.wall_ms, code=code, message=message)
        )
        self._call.log(LogEvent("parked", "ERROR", txn.id, code=code, message=message))

    def _unmark(self, txn: Transaction) -> None:
        self._call.append(Parked.unpark(txn.id, WHOLE_TRANSACTION, self._call.wall_ms))

    def _has_final_outcome(self, stored: StoredTransaction, watermark_ms: int) -> bool:
        """Whether the outcome can be reported without asking the services for results.

        Only the ledgers store a committed saga's results, unless the saga was delayed. For a
        transaction below the watermark, the ledgers may have purged the results, and the outcome
        then reports them as missing.
        """
        has_results = stored.flow is not None or (stored.decided and stored.decided.flow)
        if stored.state is TransactionState.COMMITTED and not has_results:
            is_expired = began_ms_of(stored.begun.transaction) < watermark_ms
            is_forgotten = stored.begun.input == ERASED
            return is_expired or is_forgotten or self._definition_of(stored) is None
        return stored.state in (TransactionState.COMMITTED, TransactionState.ABORTED)

    def _answer_ended(
        self, stored: StoredTransaction, decided: Decided, subscribers: Iterable[Subscriber]
    ) -> None:
        txn = Transaction(
            stored.begun, None, 0, decided=decided, run_state=RunState.RESUMED, ended=True
        )
        txn.flow = FlowProgress(stored.flow) if stored.flow else None
        txn.resolved_steps = {one.step: one.awaited for one in stored.resolved}
        for subscriber in subscribers:
            outcome = outcome_of(txn, subscriber.caller.number)
            if stored.begun.input == ERASED and decided.decision is Decision.COMMIT:
                outcome = replace(
                    outcome, results=[], value=b"", incomplete=True, is_forgotten=True
                )
            self._call.answer(subscriber.caller, outcome)


class PendingRecovery(NamedTuple):
    """A stored transaction that has been restored and not resumed yet."""

    txn: Transaction
    stored: StoredTransaction

    @property
    def may_resume(self) -> bool:
        """Whether the transaction can resume without a trial.

        A suspect that is already decided can resume too.
        """
        if self.txn.run_state is RunState.HELD:
            return False
        return self.txn.trust is not Trust.SUSPECT or self.stored.decided is not None


class _NoInput(BaseModel):
    """The input model of a saga that only collects results."""


class _Suspect(NamedTuple):
    """A transaction that must be tried alone.

    `stored` is None if the transaction has committed and has already been resumed.
    """

    txn: Transaction
    stored: StoredTransaction | None


class RecoveryQueue:
    """Orders the restored transactions, and limits the rate at which they are resumed.

    Decided transactions come first, since their outcome may have been reported. The others follow
    in order of deadline.
    """

    def __init__(self) -> None:
        self._waiting: deque[PendingRecovery] = deque()
        # The active transactions, each with the time at which it stops counting as active.
        self._active: list[tuple[Transaction, int]] = []
        self._next_ms = 0

    def add(self, pending: Iterable[PendingRecovery]) -> None:
        self._waiting = deque(sorted([*self._waiting, *pending], key=_order))

    def take(self, now_ms: int, is_open: Callable[[Transaction], bool]) -> list[PendingRecovery]:
        """Remove and return the transactions to resume now, skipping those no longer open."""
        if not self._waiting or now_ms < self._next_ms:
            return []
        self._next_ms = now_ms + INTERVAL_MS
        self._active = [
            (txn, until_ms) for txn, until_ms in self._active if until_ms > now_ms and is_open(txn)
        ]
        found: list[PendingRecovery] = []
        room = min(BATCH_MAX, ACTIVE_MAX - len(self._active))
        while self._waiting and len(found) < room:
            pending = self._waiting.popleft()
            if is_open(pending.txn):
                found.append(pending)
        self._active += [(pending.txn, now_ms + ACTIVE_MS) for pending in found]
        return found

    @property
    def next_ms(self) -> int | None:
        """When to call `take` again; None if nothing waits."""
        return self._next_ms if self._waiting else None


def _restore_parked_steps(txn: Transaction, stored: StoredTransaction) -> None:
    for parked in stored.parked:
        if (progress := txn.steps.get(parked.step)) is not None:
            progress.parked = txn.may_be_parked = True
            # This code keeps the step from being sent again.
            progress.error_code = parked.code if parked.code == ErrorCode.KEY_ABORTED else ""


def _needs_user_code(txn: Transaction, stored: StoredTransaction) -> bool:
    """Whether the shard must decode the transaction's input and build requests for it."""
    if txn.saga is None or txn.trust is Trust.QUARANTINED:
        return False
    if stored.decided is None:
        return True
    # The requests of a flow's after_commit steps are already stored in the log.
    is_logged = txn.flow is not None and stored.decided.decision is Decision.COMMIT
    return txn.performs_waiting > 0 and not is_logged


def _mark_of(stored: StoredTransaction) -> str:
    """Return the code with which the whole transaction is parked, or "" if it is not parked."""
    return next((p.code for p in stored.parked if p.step == WHOLE_TRANSACTION), "")


def _time_left_ms(txn: Transaction, stored: StoredTransaction, wall_ms: int) -> int:
    """Return how much time a restored transaction has for its decision.

    The time counts from the latest wake. It starts afresh for a transaction that has slept and is
    parked, and for one without a caller whose deadline passed while no shard was running it.
    """
    deadline_ms = txn.woken_ms + txn.duration_ms if txn.woken_ms else stored.begun.deadline_ms
    left_ms = min(max(deadline_ms - wall_ms, 0), txn.duration_ms)
    if (txn.woken_ms and _mark_of(stored)) or (txn.has_no_caller and not left_ms):
        return txn.duration_ms
    return left_ms


def _order(pending: PendingRecovery) -> tuple[bool, int]:
    return pending.stored.decided is None, pending.txn.deadline_ms
