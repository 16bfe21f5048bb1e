"""Locking steps: their entries at the services, waits for locks, and giving way.

An execution is one run of a transaction's locking steps. A service replaces the transaction's entry
when a step of a later execution arrives, so a new execution begins without any round trip. It is
not logged. The transaction keeps its id, so it eventually becomes the oldest.

A new execution begins if a step's request has changed with an earlier result, or if the transaction
gives way to others; see `policy/isolation.py` and `policy/locks.py`. After a stall, it is
*suspended* until the stalled step is retried or, if that is a compensating step, has voted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable

from msgspec.structs import replace

from raytx.errors import InvariantViolation
from raytx.limits import LOCK_MS_MAX
from raytx.orchestrator.core.commit.delivery import Delivery
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.locks.chains import Chains
from raytx.orchestrator.core.locks.spared_flows import SparedFlows
from raytx.orchestrator.core.policy import deadlines, isolation, locks
from raytx.orchestrator.core.policy.explanations import describe_key
from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.state import views
from raytx.orchestrator.core.state.execution import Execution
from raytx.orchestrator.core.state.hold_waits import HoldWait
from raytx.orchestrator.core.state.open_transactions import OpenTransactions
from raytx.orchestrator.core.state.snapshots import lock_facts, order_facts, step_facts
from raytx.orchestrator.core.state.states import Phase, RunState, StepEvent
from raytx.orchestrator.core.state.step_progress import StepProgress, is_locking
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.messages import (
    ALL_EXECUTIONS,
    EXECUTIONS_PER_WAKE,
    Caution,
    Command,
    Inquiry,
    Kind,
    LockTerms,
    LockWait,
    first_execution,
)
from raytx.wire.records import Decided, Part
from raytx.wire.statuses import LockWaitReport
from raytx.wire.step_names import seal_name

_NEW = RunState.NEW


class Executions:
    """Begins, restarts and releases executions.

    Attributes:
        serializable: the services whose steps are locking steps.
        waits: how many steps have had to wait for a lock, by service.
        restarts: by flow.
    """

    def __init__(
        self,
        call: CoreCall,
        delivery: Delivery,
        open_transactions: OpenTransactions,
        serializable: Collection[str],
    ) -> None:
        self.serializable = frozenset(serializable)
        self.chains = Chains(call, delivery, open_transactions)
        self.spared = SparedFlows(call, delivery, open_transactions)
        self.waits: Counter[str] = Counter()
        self.restarts: Counter[str] = Counter()
        self._call = call
        self._delivery = delivery
        self._open = open_transactions
        self._wounded: dict[Transaction, None] = {}

    def add_step(self, txn: Transaction, progress: StepProgress) -> None:
        """Add a locking step to its service's entry, before the step's first prepare is sent."""
        execution = txn.execution or execution_of(txn)
        may_store = not (execution.sent or execution.caution) and txn.run_state is not _NEW
        execution.add_step(progress, runs_alone=may_store and txn.driver.will_freeze(txn))

    def on_vote(self, txn: Transaction, execution: Execution, progress: StepProgress) -> None:
        """Record that a locking step has acquired its locks."""
        if execution.waiters:
            execution.end_waits(progress.step.name)
        if execution.expires_ms == NEVER_MS:
            self._delivery.arm(txn, execution.limit_locks(self._call.now_ms))
        entry = execution.entries[progress.step.service]
        if entry[-1] is not progress:
            following = entry[progress.vote.position + 1]
            if following.vote.is_out_of_order:
                # The service could not run the following step before this one.
                self._delivery.repeat(txn, following)
        if not progress.vote.after:
            return
        for other in self.chains.ahead_of(progress):
            # This vote now rests on that transaction, which may have to give way if it is stalled.
            if other.waits or (other.execution and other.execution.has_stalled):
                self.give_way_if_stalled(other)

    def on_wait(
        self,
        txn: Transaction,
        progress: StepProgress,
        lock: LockWait | None,
        *,
        is_hold: bool = False,
    ) -> None:
        """Record that a step waits for a lock or, without `lock`, for an earlier step of its entry.

        The service votes once the lock is granted.
        """
        execution = execution_of(txn)
        step = progress.step
        progress.note_answer()
        progress.vote.is_out_of_order = lock is None
        self._delivery.service_limits.on_lock_wait(progress, self._call.now_ms)
        self._delivery.retry_at(txn, progress, step.prepare_retry.attempt_timeout_ms)
        if lock is not None:
            self.waits[step.service] += 0 if step.name in execution.waiters else 1
            execution.await_lock(step.name, lock, self._call.wall_ms, is_hold=is_hold)
            progress.note_error("", progress.error_message)
        elif all(
            other.phase is Phase.YES or other.vote.has_locks
            for other in _before(execution, progress)
        ):
            # The prepare has overtaken an earlier one, or the service has lost the entry.
            self._delivery.retry_at(txn, progress, 0)

    def remind(self, txn: Transaction, progress: StepProgress) -> None:
        """Resend a prepare whose vote or new vote may have been lost, without counting an attempt.

        The void steps before it are resent too, because a service does not store its waiters. A
        step behind a frozen or slow transaction leaves the chain instead.
        """
        execution = execution_of(txn)
        ahead = [other.execution for other in self.chains.ahead_of(progress) if other.execution]
        if verdict := locks.on_chain_wait(
            self._call.now_ms - progress.first_sent_ms,
            progress.load.answer_ms if progress.load else 0,
            is_behind_frozen=any(other.is_frozen for other in ahead),
            is_behind_first=any(map(_is_first, ahead)),
        ):
            self._call.enforce(txn, verdict)
            return
        for earlier in _before(execution, progress):
            if earlier in execution.unsettled or earlier.step.name in execution.waiters:
                self._delivery.repeat(txn, earlier)
        self._delivery.repeat(txn, progress)

    def on_inquiry(self, txn: Transaction, inquiry: Inquiry) -> None:
        """Handle a service's inquiry about a lock row, which may wound the transaction."""
        # Ignore wounds once a decision has been proposed, because the locks must then stay.
        if not txn.is_undecided or txn.run_state is RunState.QUEUED or views.is_parked(txn):
            return
        execution = execution_of(txn)
        if inquiry.is_for_connection and not self.chains.leads_to_waiter(txn, {}):
            # The service repeats the wound for as long as the older order has no connection.
            inquiry = replace(inquiry, wound=False)
        execution.note_inquiry(inquiry)
        if execution.expires_ms == NEVER_MS and _shows_locks(txn, inquiry):
            self._delivery.arm(txn, execution.limit_locks(self._call.now_ms))
        if inquiry.execution != execution.number:
            return
        if inquiry.keeps_predicate_locks:
            self._free_predicate_locks(txn)
        elif inquiry.wound:
            self._on_wound(txn, inquiry)
        else:
            self.give_way_if_stalled(txn)

    def break_deadlocks(self) -> None:
        """Restart the wounded transactions that may be part of a deadlock, or watch them."""
        if not self._wounded:
            return
        known: dict[str, bool] = {}
        for txn in list(self._wounded):
            if not (self._may_give_way(txn) and execution_of(txn).is_wounded):
                del self._wounded[txn]
            elif not self.chains.leads_to_waiter(txn, known):
                continue
            elif execution_of(txn).may_replace_call:
                self.spared.watch(txn, execution_of(txn))
            else:
                del self._wounded[txn]
                self._yield_to_older(txn)

    def tick(self) -> None:
        """Restart the spared flows that have turned out to be in a deadlock."""
        for txn in self.spared.take_victims():
            if self._may_give_way(txn):
                self._yield_to_older(txn)

    def give_way_if_stalled(self, txn: Transaction) -> bool:
        """Release the locks of a stalled transaction if others need them; return True if so."""
        execution = txn.execution
        if not execution:
            return False
        stalled = next(filter(_is_stalled, txn.steps.values()), None)
        if not stalled:
            return False
        execution.note_stall()
        if not self._may_give_way(txn):
            return False
        order = order_facts(txn, self._call)
        step = step_facts(txn, stalled)
        verdict = locks.on_stall(order, lock_facts(txn), step, views.call_budget(txn))
        self._call.enforce(txn, verdict, stalled)
        return verdict is not None

    def suspend(self, txn: Transaction, stalled: StepProgress) -> None:
        """Give up the transaction's locks until a step's timer is due."""
        self._end_execution(txn, execution_of(txn).caution, stalled)

    def await_hold(
        self, txn: Transaction, progress: StepProgress, lock: LockWait, waited_ms: int
    ) -> None:
        """Suspend a step that has met a hold. It keeps its timeout, and loses no attempt."""
        progress.note_answer()
        progress.excuse_attempt()
        execution_of(txn).note_failure(progress)
        self.suspend(txn, progress)
        since_ms = self._call.wall_ms - waited_ms
        execution_of(txn).await_lock(progress.step.name, lock, since_ms, is_hold=True)
        self._open.update_slot(txn)

    def resume(self, txn: Transaction) -> None:
        """Begin a suspended execution."""
        if txn.holds.is_waiting(txn.execution):
            order = order_facts(txn, self._call)
            self._call.enforce(txn, deadlines.after_hold(order, has_waiting_step=bool(txn.waits)))
        stalled = execution_of(txn).resume()
        if txn.holds.waits:
            self._open.update_slot(txn)
        if is_locking(stalled.step, self.serializable):
            self._reset_step(txn, stalled)
        txn.driver.proceed(txn)

    def rerun(self, txn: Transaction, caution: Caution) -> None:
        """Give up the transaction's locks, and run its locking steps again."""
        ended = execution_of(txn)
        revisits = len(ended.sent) > len(ended.entries)
        caution = isolation.caution_after(caution, ended.caution, ended.restarts, revisits=revisits)
        self._end_execution(txn, caution, None)
        txn.driver.proceed(txn)

    def hold(self, txn: Transaction, part: Part) -> Execution:
        """End and return the execution of a stored part. `release` turns its entries into holds."""
        ended = execution_of(txn)
        txn.holds.note_part(part)
        assert ended.number == part.execution, "a part keeps its locks until it is logged"
        txn.begin_execution(part.execution + 1)
        for progress in ended.sent:
            txn.remove_step(progress.step.name)
        return ended

    def release(self, txn: Transaction, ended: Execution, heir: str = "") -> None:
        """Roll back an execution. A lost rollback is resent in reply to the next inquiry."""
        effects = self._call.effects
        for progress in ended.sent:
            step = progress.step
            held = txn.holds.part
            command = release_command(txn.id, step.name, txn.epoch, ended.number, held, heir=heir)
            effects.urgent.add(step.service)
            effects.commands[step.service].append(command)

    def release_idle(self, txn: Transaction) -> None:
        """Release a parked transaction's locks."""
        if txn.execution is not None:
            self.release(txn, txn.execution)
            txn.begin_execution(txn.execution.number + 1)

    def release_abandoned(self, txn: Transaction) -> None:
        """Release the locks and votes of a transaction whose executions so far will not commit."""
        ended = execution_of(txn)
        self.release(txn, ended)
        for service in sorted(txn.databases):
            self._call.effects.commands[service].append(
                release_command(txn.id, seal_name(service), txn.epoch, ended.number, txn.holds.part)
            )

    def _free_predicate_locks(self, txn: Transaction) -> None:
        if self._may_give_way(txn):
            may_replace_call = execution_of(txn).may_replace_call
            self._call.enforce(txn, locks.on_full_database(may_replace_call=may_replace_call))

    def _on_wound(self, txn: Transaction, inquiry: Inquiry) -> None:
        self._wounded[txn] = None
        is_waiting = self._may_give_way(txn) and self.chains.leads_to_waiter(txn, {})
        if is_waiting and self.spared.take_if_overdue(txn, inquiry):
            self._yield_to_older(txn)
        else:
            self.give_way_if_stalled(txn)

    def _yield_to_older(self, txn: Transaction) -> None:
        execution = execution_of(txn)
        waiter = txn.steps.get(next(iter(execution.waiters), "")) if execution.has_called else None
        verdict = locks.on_wound(
            order_facts(txn, self._call),
            None if waiter is None else step_facts(txn, waiter),
            views.call_budget(txn),
            frees_rows=txn.driver.frees_rows(txn),
        )
        self._call.enforce(txn, verdict, waiter)

    def _may_give_way(self, txn: Transaction) -> bool:
        is_open = self._open.has(txn) and txn.run_state is not RunState.PARKED
        return is_open and txn.is_undecided and not execution_of(txn).is_frozen

    def _end_execution(
        self, txn: Transaction, caution: Caution, stalled: StepProgress | None
    ) -> None:
        """Replace the execution. A `stalled` step keeps its timer, and suspends the new one."""
        if not txn.is_undecided:
            raise InvariantViolation(f"{txn!r}: its locks must stay, because it may have committed")
        ended = execution_of(txn)
        self.restarts[txn.begun.flow] += 1
        self._delivery.log(txn, "restarted", "DEBUG", step=next(iter(ended.waiters), ""))
        self.release(txn, ended)
        txn.restart_execution(ended.successor(caution, stalled))
        if txn.holds.waits:
            self._open.update_slot(txn)
        for progress in list(txn.steps.values()):
            if not is_locking(progress.step, self.serializable):
                continue
            progress.stop_awaiting()
            if progress is not stalled:
                self._reset_step(txn, progress)
            elif progress.phase is Phase.SENT:
                txn.move_step(progress, StepEvent.SUSPEND)

    def _reset_step(self, txn: Transaction, progress: StepProgress) -> None:
        # A lock wait clears the code, and each attempt of an SQL step may have to wait and rerun.
        has_failed = progress.error_code or (txn.databases and progress.error_message)
        if has_failed and not progress.has_voted:
            execution_of(txn).note_failure(progress)
        progress.stop_timers()
        txn.driver.reset_locking_step(txn, progress)


def release_command(
    transaction: str, step: str, epoch: int, execution: int, held: Part, *, heir: str = ""
) -> Command:
    """Return the rollback that drops an execution's entry or, if it is `held`, makes it a hold."""
    return Command(
        transaction,
        step,
        Kind.ROLLBACK,
        attempt=0,
        epoch=epoch,
        operation="",
        execution=execution,
        locks=LockTerms(held=held.execution, unsettled=held.unsettled, heir=heir),
    )


def _shows_locks(txn: Transaction, inquiry: Inquiry) -> bool:
    """Whether a running transaction has locks, which may be left over from before a crash.

    A late inquiry may instead name an execution that this shard has already released.
    """
    execution = execution_of(txn)
    is_released = first_execution(txn.epoch) <= inquiry.execution < execution.number
    return not (is_released or execution.stalled or txn.holds.aside)


def _is_first(execution: Execution) -> bool:
    """Whether an execution delays its chain, and is neither delayed by it nor being decided."""
    return not (execution.unsettled or execution.passed)


def _before(execution: Execution, progress: StepProgress) -> list[StepProgress]:
    return execution.entries[progress.step.service][: progress.vote.position]


def _is_stalled(progress: StepProgress) -> bool:
    """Whether a step is waiting to be retried after an error, a pause or `NotYet`.

    A locking step counts only between its attempts, because a restart would discard the attempt.
    """
    if progress.phase > Phase.SENT or progress.due_ms == NEVER_MS or progress.has_voted:
        return False
    if progress.is_locking:
        return bool(progress.error_code) and progress.answered_attempt == progress.attempt
    return progress.waits or bool(progress.error_code) or progress.tries > locks.TIMEOUTS_TO_STALL


def execution_of(txn: Transaction) -> Execution:
    """Return the current execution. Its number includes the epoch, and so rises after recovery."""
    wakes = txn.wakes * EXECUTIONS_PER_WAKE
    return txn.execution or txn.begin_execution(first_execution(txn.epoch) + wakes)


def finishing_execution(decided: Decided, kind: Kind) -> int:
    """Return which execution to finish: the decided one for a commit, or all for a rollback."""
    return decided.execution if kind is Kind.COMMIT else ALL_EXECUTIONS


def lock_waits(transactions: Iterable[Transaction], clock_step_ms: int) -> list[LockWaitReport]:
    """The steps that wait for a lock or for a transaction ahead, the longest wait first."""
    found = []
    for txn in transactions:
        if txn.execution is None or not txn.is_undecided:
            continue
        if txn.holds.aside is not None:
            found.append(_report_aside(txn, txn.holds.aside.wait, clock_step_ms))
        for progress in txn.steps.values():
            if (lock := views.lock_wait(txn, progress)) is None:
                continue
            step = progress.step
            waiter = execution_of(txn).waiters.get(progress.step.name)
            since_ms = waiter.since_ms if waiter else progress.first_sent_ms + clock_step_ms
            found.append(
                LockWaitReport(
                    transaction=txn.id,
                    saga=txn.begun.flow,
                    step=step.name,
                    service=step.service,
                    key=lock.key,
                    holder=lock.holder,
                    since_ms=since_ms,
                )
            )
    return sorted(found, key=lambda report: report.since_ms)


def _report_aside(txn: Transaction, wait: HoldWait, clock_step_ms: int) -> LockWaitReport:
    since_ms = wait.limits.since_ms + clock_step_ms
    return LockWaitReport(
        transaction=txn.id,
        saga=txn.begun.flow,
        step=wait.refusal.step,
        service=wait.terms.service,
        key=wait.lock.key,
        holder=wait.lock.holder,
        since_ms=since_ms,
        stands_aside=True,
    )


def describe_locks(txn: Transaction) -> str:
    """Say which locks a transaction has held for too long."""
    services = {p.step.service for p in txn.steps.values() if p.is_locking and p.phase is Phase.YES}
    what = f"locks at {', '.join(sorted(services))}" if services else "locks"
    if (locked := execution_of(txn).locked) is not None:
        step, key = locked
        what += f", such as {describe_key(key)} of step {step!r},"
    return f"transaction {txn.id} held {what} for {LOCK_MS_MAX} ms"
