"""The protocol of one transaction: prepare its steps in order, decide once, then finish every step.

The coordinator calls a method here when something has happened to a transaction: its Begun is
durable, a participant replied, the log stored a decision, a timer is due.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raytx.orchestrator.core.counters import Counts
from raytx.orchestrator.core.effects import CoreCall, LogEvent
from raytx.orchestrator.core.flow_control import FlowControl, FlowControlPolicy
from raytx.orchestrator.core.messages import Command, Kind, Reply, Status
from raytx.orchestrator.core.records import Decided, Decision, Ended, Parked, State
from raytx.orchestrator.core.retry import CALL_AGAIN_MS, CALL_MS_MAX, CALLS_MAX
from raytx.orchestrator.core.saga import DEADLINE_MS_MAX, BuilderError, RollbackOrder, Step
from raytx.orchestrator.core.transaction import (
    NEVER_MS,
    Event,
    OpenTransactions,
    Phase,
    Stage,
    StepProgress,
    Timers,
    Transaction,
    Trust,
    build_request,
    durable_event,
    is_ready,
    outcome_of,
    pending_kind,
    unknown_results,
)
from raytx.orchestrator.core.waiting import note_wait, review_waits
from raytx.orchestrator.errors import ErrorCode, InvariantViolation
from raytx.orchestrator.limits import clipped

# The id of a timer that concerns no transaction
NO_TRANSACTION = ""
# How often a message to a paused service is looked at again
PAUSED_CHECK_MS = 1_000
# How long an outcome waits for its commits or rollbacks by default
APPLY_WAIT_MS = 1_000

# Members of enums that are needed for every message, bound once: looking one up costs as much as
# calling a function. Other modules of the core do the same.
_PREPARING, _COMMITTING, _ABORTING = State.PREPARING, State.COMMITTING, State.ABORTING
_WAITING, _SENT, _VOTED, _FINISHING, _DONE = (
    Phase.WAITING,
    Phase.SENT,
    Phase.YES,
    Phase.FINISHING,
    Phase.DONE,
)
_NEW, _RUNNING, _SUSPECT, _QUARANTINED = Stage.NEW, Stage.RUNNING, Trust.SUSPECT, Trust.QUARANTINED
_PREPARE, _COMMIT, _YES, _ACK, _FENCED = (
    Kind.PREPARE,
    Kind.COMMIT,
    Status.YES,
    Status.ACK,
    Status.FENCED,
)


class TwoPhaseCommit:
    """Moves open transactions forward.

    The public methods come in the order of a transaction's life: `start` to `forget`, then its
    timers.
    """

    def __init__(
        self,
        call: CoreCall,
        timers: Timers,
        open_transactions: OpenTransactions,
        policy: FlowControlPolicy,
        apply_wait_ms: int,
    ) -> None:
        self._call = call
        self._apply_wait_ms = apply_wait_ms
        self.flow_control = FlowControl(policy, call.log)
        self.counts = Counts()
        # Services that get no prepare and no perform, since an operator paused them
        self.paused: frozenset[str] = frozenset()
        # Set by `Recovery`: gets a committed suspect when it has a request to build
        self.request_trial: Callable[[Transaction], None]
        self._timers = timers
        self._open = open_transactions

    def start(self, txn: Transaction) -> None:
        """Begun is durable: send the first prepares, or abort if a caller cancelled meanwhile."""
        if txn.stage is _NEW:
            txn.stage = _RUNNING
        if txn.cancelled:
            self.decide_abort(txn, ErrorCode.CANCELLED, "cancelled by the caller")
            return
        assert txn.saga is not None
        for step in txn.saga.roots:
            if txn.deciding is None:
                self._send_prepare(txn, txn.steps[step.name])
        # After the prepares: their attempts are mostly due earlier, so that one timer is enough
        self.arm(txn, txn.deadline_ms)

    def on_reply(self, txn: Transaction, reply: Reply) -> None:
        progress = txn.steps.get(reply.step)
        if progress is None:
            self._log(
                txn,
                "unknown_step",
                "ERROR",
                step=reply.step,
                code=reply.code,
                message=reply.message,
            )
        elif reply.status is _FENCED:
            self._call.effects.fenced.add(txn.partition)
        elif reply.kind is not progress.kind:
            # It answers an earlier message of the step
            return
        elif progress.phase is _SENT:
            self._on_vote(txn, progress, reply)
        elif progress.phase is _FINISHING:
            self._on_finish_reply(txn, progress, reply)
        if txn.waits:
            self._review_waits(txn)

    def decide_abort(
        self, txn: Transaction, code: str, message: str, progress: StepProgress | None = None
    ) -> None:
        """Propose ABORT, unless there is a decision or one is on its way to the log.

        `progress` is the step that caused the abort, if one did.
        """
        if txn.deciding is not None or txn.decided is not None:
            return
        step = progress.step if progress else None
        attempts = progress.tries if progress else 0
        # For a COMMIT this is not needed: no step is due when all have voted yes
        for each in txn.steps.values():
            each.due_ms = NEVER_MS
        self._decide(
            txn,
            Decided(
                txn.id,
                Decision.ABORT,
                self._call.wall_ms,
                str(code),
                message,
                step.service if step else "",
                step.name if step else "",
                attempts,
            ),
        )

    def hold(self, txn: Transaction, detail: str = "") -> None:
        """Park an undecided transaction whose decision the log may have lost."""
        txn.stage = Stage.HELD
        for progress in txn.steps.values():
            progress.waits = False
            if progress.awaits_service or progress.awaits_outside:
                self.flow_control.stop_waiting(progress)
        self._review_waits(txn)
        self._open.update_slot(txn)
        message = clipped(
            "a failover or restore of the database may have lost its decision, and other systems "
            f"may have acted on it{detail}"
        )
        self._call.append(Parked(txn.id, "", ErrorCode.FAILOVER, message, self._call.wall_ms))
        self._log(txn, "parked", "ERROR", code=ErrorCode.FAILOVER, message=message)

    def on_decided(self, txn: Transaction, decided: Decided) -> None:
        """The log has stored this decision: finish every step, and report the outcome."""
        if txn.decided is not None:
            if txn.decided.decision is not decided.decision:
                raise InvariantViolation(f"{txn!r}: the log answered two decisions")
            return
        # Otherwise an earlier incarnation has counted it
        if txn.deciding is not None:
            self.counts.decide(
                txn.begun.saga, decided.code, self._call.wall_ms - txn.begun.began_ms
            )
        txn.deciding = None
        txn.decided = decided
        txn.move(durable_event(decided.decision))
        if not txn.may_be_parked or not txn.has_parked_finish:
            txn.apply_until_ms = self._call.now_ms + self._apply_wait_ms
        if decided.decision is Decision.ABORT:
            # Steps that are performed after a commit have nothing to do
            txn.unfinished -= txn.performs_waiting
            self._log(
                txn,
                "aborted",
                "INFO",
                service=decided.service,
                step=decided.step,
                attempt=decided.attempts,
                code=decided.code,
                message=decided.message,
            )
        if txn.waits:
            self._review_waits(txn)
        self.finish(txn)

    def finish(self, txn: Transaction) -> None:
        """Send commits, rollbacks and performs and report the outcome, as far as possible now."""
        commit = txn.state is _COMMITTING
        for progress in txn.steps.values():
            if progress.phase >= _FINISHING or progress.step.after_commit:
                continue
            if commit:
                self._send_finish(txn, progress, _COMMIT)
            elif progress.phase is not Phase.WAITING or txn.recovered:
                self._rollback_in_order(txn, progress)
            else:
                # Its prepare was never sent: there is nothing to undo
                progress.phase = Phase.DONE
                txn.unfinished -= 1
                txn.unapplied -= 1
        self.report_outcome(txn)
        if commit:
            self.perform_ready(txn)
        self.end_if_done(txn)

    def report_outcome(self, txn: Transaction) -> None:
        """Answer all callers, if the decision is durable and the results of a commit are known.

        The answer also waits until the services have applied the decision, so that a caller reads
        its own writes. That wait ends after `apply_wait_ms`, or when a step is parked.
        """
        if (
            not txn.callers
            or txn.decided is None
            or (txn.state is _COMMITTING and not txn.results_known)
        ):
            return
        if self._call.now_ms < txn.apply_until_ms and not txn.is_applied:
            self.arm(txn, txn.apply_until_ms)
            return
        for caller in txn.callers:
            self._call.effects.outcomes.append((caller, outcome_of(txn, caller.number)))
        txn.callers.clear()

    def perform_ready(self, txn: Transaction, acknowledged: Step | None = None) -> None:
        """Send Perform to the steps after the commit whose inputs are known.

        A step is parked if it reads the result of a step that an operator resolved, because that
        result stays unknown. Pass `acknowledged` if only that step has changed.
        """
        assert txn.saga is not None
        if not txn.performs_waiting:
            return
        steps = txn.saga.performs
        if acknowledged is not None and not txn.recovered and not txn.may_be_parked:
            # The results of all prepares are known, so only the direct successors can be ready
            steps = txn.saga.followers[acknowledged.name]
        for step in steps:
            progress = txn.steps[step.name]
            if progress.phase is not _WAITING or (progress.parked and progress.due_ms != NEVER_MS):
                # One that an earlier incarnation parked has no due time, and is tried again
                continue
            unknown = unknown_results(txn, step)
            if not unknown:
                self._perform(txn, progress)
            elif all(txn.steps[name].resolved for name in unknown):
                self._park(
                    txn,
                    progress,
                    ErrorCode.SERVICE_UNAVAILABLE,
                    f"it reads the result of {', '.join(unknown)}, which an operator resolved: the "
                    "service has not reported that result",
                )

    def end_if_done(self, txn: Transaction) -> None:
        """End the transaction if every step has been acknowledged or resolved."""
        if txn.may_be_parked:
            self._open.update_slot(txn)
        if txn.unfinished or txn.saga is None or txn.state not in (_COMMITTING, _ABORTING):
            # Without the saga's definition it is unknown which steps must be acknowledged
            return
        if not txn.ended:
            txn.ended = True
            assert txn.decided is not None
            self._call.append(Ended(txn.id, self._call.wall_ms))
            self.counts.end(
                txn.begun.saga, txn.decided.code, self._call.wall_ms - txn.decided.at_ms
            )
        # Resolved steps are retried until their ledgers agree
        if txn.unsettled:
            self._open.update_slot(txn)
            return
        txn.move(Event.ALL_ACKNOWLEDGED)
        self.forget(txn)

    def forget(self, txn: Transaction) -> None:
        """Remove a transaction that has ended or belongs to another shard."""
        for progress in txn.steps.values():
            if progress.awaits_service or progress.awaits_outside:
                self.flow_control.stop_waiting(progress)
        self._open.forget(txn)

    def on_due(self, txn: Transaction) -> None:
        """A timer of the transaction is due: its deadline, attempts to retry, or its outcome."""
        if (
            txn.state is State.PREPARING
            and txn.deciding is None
            and self._call.now_ms >= txn.deadline_ms
        ):
            self._abort_at_deadline(txn)
        for progress in txn.steps.values():
            # No step is due while a decision is on its way
            if progress.due_ms <= self._call.now_ms:
                self.retry_step(txn, progress)
        if txn.waits:
            self._review_waits(txn)
        self._rearm(txn)
        self.report_outcome(txn)

    def retry_step(
        self, txn: Transaction, progress: StepProgress, *, by_operator: bool = False
    ) -> None:
        """Send a step's message again, or for the first time if it was held back.

        If an operator asks for it, the previous attempt counts as neither unanswered nor the last.
        """
        if self.paused and self._blocked_by_pause(txn, progress, pending_kind(txn, progress)):
            return
        unanswered = progress.attempt > progress.answered_attempt and not by_operator
        if unanswered:
            self.flow_control.on_timeout(txn.id, progress, self._call.now_ms)
        if progress.phase is Phase.SENT:
            if (unanswered or progress.working) and progress.step.prepare_retry.exhausted(
                progress.attempt - progress.polls
            ):
                self._abort_unavailable(txn, progress)
            elif not self._postponed(txn, progress):
                self._resend(txn, progress, unanswered=unanswered)
        elif progress.phase is Phase.FINISHING:
            if (
                not by_operator
                and not progress.parked
                and progress.step.finish_retry.exhausted(progress.attempt - progress.polls)
            ):
                self._park(
                    txn,
                    progress,
                    progress.error_code or ErrorCode.SERVICE_UNAVAILABLE,
                    progress.error_message or f"no answer after {progress.attempt} attempts",
                )
            if not self._postponed(txn, progress):
                self._resend(txn, progress, unanswered=unanswered)
        else:
            # A prepare that was held back, or a perform whose request could not be built
            progress.due_ms = NEVER_MS
            (self._perform if progress.step.after_commit else self._send_prepare)(txn, progress)

    def arm(self, txn: Transaction, due_ms: int) -> None:
        """Set a timer for the transaction, unless it has one that is due earlier."""
        if due_ms < txn.armed_ms:
            txn.armed_ms = due_ms
            self._timers.arm(txn.id, due_ms)

    def arm_tick(self, due_ms: int) -> None:
        """Set a timer that concerns no transaction, so that `Coordinator.tick` is called."""
        self._timers.arm(NO_TRANSACTION, due_ms)

    def _rearm(self, txn: Transaction) -> None:
        txn.armed_ms = NEVER_MS
        due_ms = min((p.due_ms for p in txn.steps.values()), default=NEVER_MS)
        if txn.state is State.PREPARING and txn.deciding is None:
            due_ms = min(due_ms, txn.deadline_ms)
        if due_ms < NEVER_MS:
            self.arm(txn, due_ms)

    def _review_waits(self, txn: Transaction) -> None:
        self._call.effects.records += review_waits(txn, self._call.now_ms, self._call.wall_ms)
        self._open.update_slot(txn)

    def _on_vote(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        if txn.state is not _PREPARING or txn.deciding is not None:
            return
        status = reply.status
        if status is _YES:
            self.flow_control.on_answer(progress, reply.attempt, self._call.now_ms)
            progress.phase, progress.result, progress.due_ms = _VOTED, reply.result, NEVER_MS
            self._on_yes(txn, progress)
        elif status in (Status.NO, Status.VIOLATION):
            self.flow_control.on_answer(progress, reply.attempt, self._call.now_ms)
            progress.phase = Phase.REFUSED
            self.decide_abort(txn, reply.code or ErrorCode.VIOLATION, reply.message, progress)
        elif status is Status.WORKING:
            self._on_working(txn, progress, reply)
        elif reply.attempt == progress.attempt:
            self._note_transient(txn, progress, reply)
            self._retry_prepare(txn, progress, reply)

    def _on_yes(self, txn: Transaction, progress: StepProgress) -> None:
        """Decide COMMIT if this is the last vote, else prepare the steps that waited for it."""
        assert txn.saga is not None
        txn.votes_missing -= 1
        if not txn.votes_missing:
            decided = Decided(txn.id, Decision.COMMIT, self._call.wall_ms, outline=txn.saga.outline)
            self._decide(txn, decided)
            return
        for step in txn.saga.dependents[progress.step.name]:
            if txn.deciding is None and is_ready(txn, step):
                self._send_prepare(txn, txn.steps[step.name])

    def _decide(self, txn: Transaction, decided: Decided) -> None:
        txn.deciding = decided
        if txn.decision_may_be_lost and decided.decision is Decision.ABORT:
            self.hold(txn, f"; the retry did not commit ({decided.code}: {decided.message})")
            return
        self._call.append(decided)

    def _retry_prepare(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        policy = progress.step.prepare_retry
        failed = reply.status is not Status.NOT_YET
        progress.error_code = reply.code if failed else ""
        progress.error_message = reply.message
        self._log_step(txn, "retry", "DEBUG", progress, reply)
        if failed and policy.exhausted(progress.attempt - progress.polls):
            self._abort_unavailable(txn, progress)
            return
        delay_ms = policy.delay_ms(progress.attempt, f"{txn.id}/{progress.step.name}")
        progress.due_ms = self._call.now_ms + max(delay_ms, reply.retry_after_ms)
        self.arm(txn, progress.due_ms)

    def _abort_unavailable(self, txn: Transaction, progress: StepProgress) -> None:
        step, tries = progress.step, progress.tries
        if progress.error_code:
            last = f"{progress.error_code}: {progress.error_message}"
            why = f"step {step.name!r} failed at {step.service}, attempts: {tries}; last: {last}"
        else:
            why = f"{step.service} did not answer step {step.name!r} after {tries} attempts"
        self.decide_abort(txn, ErrorCode.SERVICE_UNAVAILABLE, why, progress)

    def _abort_at_deadline(self, txn: Transaction) -> None:
        # Sent, or held back
        pending = [p for p in txn.steps.values() if p.due_ms < NEVER_MS]
        failing = next((p for p in pending if p.error_code), None)
        if failing is not None:
            self._abort_unavailable(txn, failing)
            return
        # There is none where the saga is not deployed
        first = pending[0] if pending else None
        waits = f" while step {first.step.name!r} waited for {first.step.service}" if first else ""
        if first and first.outside_calls:
            waits += f", which waited for an answer from outside (calls: {first.outside_calls})"
        elif first and first.waits:
            waits += f": {txn.waits[first.step.name].reason}"
        self.decide_abort(
            txn, ErrorCode.TIMEOUT, f"not decided within {txn.begun.duration_ms} ms{waits}", first
        )

    def _on_finish_reply(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        if reply.status is not _ACK and not _has_no_result(txn, progress, reply):
            self._on_not_acknowledged(txn, progress, reply)
            return
        progress.phase, progress.due_ms = _DONE, NEVER_MS
        self.flow_control.on_answer(progress, reply.attempt, self._call.now_ms)
        if progress.resolved:
            # `resolve` has counted it as finished
            txn.unsettled -= 1
        else:
            txn.unfinished -= 1
        if progress.result is None:
            progress.result = reply.result
        if progress.parked and (progress.resolved or not txn.ended):
            progress.parked = False
            self._call.append(Parked(txn.id, progress.step.name, "", "", self._call.wall_ms))
        if not progress.step.after_commit:
            txn.unapplied -= 1
        if txn.callers and (txn.recovered or not txn.unapplied):
            self.report_outcome(txn)
        if txn.state is _COMMITTING:
            if txn.performs_waiting:
                self.perform_ready(txn, progress.step)
        elif txn.saga is not None and txn.saga.rollback_order is RollbackOrder.REVERSED:
            self._rollback_before(txn, progress.step)
        if not txn.unfinished or txn.may_be_parked:
            self.end_if_done(txn)

    def _on_not_acknowledged(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        if reply.status is Status.VIOLATION:
            # Retrying it would not help
            progress.due_ms = NEVER_MS
            self.flow_control.on_transient(progress, self._call.now_ms)
            self._park(txn, progress, reply.code or ErrorCode.VIOLATION, reply.message)
        elif reply.status is Status.WORKING:
            self._on_working(txn, progress, reply)
        elif reply.attempt == progress.attempt:
            self._note_transient(txn, progress, reply)
            self._retry_finish(txn, progress, reply)

    def _retry_finish(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        policy = progress.step.finish_retry
        progress.error_code, progress.error_message = reply.code, reply.message
        self._log_step(txn, "retry", "DEBUG", progress, reply)
        # A perform, or a commit at a provider outside. An operator has to look at it
        refused = reply.status is Status.NO
        if refused or policy.exhausted(progress.attempt - progress.polls):
            self._park(txn, progress, reply.code, reply.message)
        elif (
            progress.waits
            and self._call.wall_ms - txn.waits[reply.step].since_ms >= DEADLINE_MS_MAX
        ):
            # It has no deadline, and would keep the log from forgetting anything
            self._park(txn, progress, ErrorCode.TIMEOUT, f"has waited for a day: {reply.message}")
        delay_ms = policy.delay_ms(progress.attempt, f"{txn.id}/{progress.step.name}/finish")
        if progress.parked:
            delay_ms = policy.backoff_ms_max
        progress.due_ms = self._call.now_ms + max(delay_ms, reply.retry_after_ms)
        self.arm(txn, progress.due_ms)

    def _park(self, txn: Transaction, progress: StepProgress, code: str, message: str) -> None:
        """Mark a step as one that needs an operator; its message is retried slowly."""
        if progress.parked or txn.ended:
            return
        progress.parked = txn.may_be_parked = True
        self._open.update_slot(txn)
        # It may take long, and must not keep new transactions out meanwhile
        self.flow_control.stop_waiting(progress)
        self._call.append(
            Parked(
                txn.id,
                progress.step.name,
                str(code),
                message,
                self._call.wall_ms,
                progress.step.service,
            )
        )
        self._log(
            txn,
            "parked",
            "ERROR",
            service=progress.step.service,
            step=progress.step.name,
            attempt=progress.attempt,
            code=str(code),
            message=message,
        )
        if not progress.step.after_commit:
            txn.apply_until_ms = 0
        self.report_outcome(txn)
        if (
            txn.state is State.ABORTING
            and txn.saga is not None
            and txn.saga.rollback_order is RollbackOrder.REVERSED
        ):
            self.finish(txn)

    def _note_transient(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        progress.answered_attempt = progress.attempt
        progress.earlier_tries, progress.outside_calls = progress.tries, 0
        if reply.status is Status.NOT_SERVING:
            self.flow_control.on_not_serving(txn.id, progress, reply.code, self._call.now_ms)
            return
        progress.waits = False
        # A commit or rollback has to succeed: if it cannot be done yet, it is parked in the end
        may_wait = progress.kind in (Kind.PREPARE, Kind.PERFORM) and not progress.parked
        if reply.status is Status.NOT_YET and may_wait:
            note_wait(txn, progress, reply.message, self._call.wall_ms)
        self.flow_control.on_transient(progress, self._call.now_ms, outside_call=reply.calls > 0)

    def _on_working(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        """The service works on the step: repeat the message only if an external call hangs."""
        progress.answered_attempt, progress.working = progress.attempt, True
        progress.outside_calls = reply.calls
        self.flow_control.on_working(progress, self._call.now_ms)
        policy = (
            progress.step.prepare_retry if progress.phase is _SENT else progress.step.finish_retry
        )
        # Two calls for one step are enough: a slow system outside must not get more and more calls
        again_ms = CALL_MS_MAX if reply.calls >= CALLS_MAX else CALL_AGAIN_MS
        progress.due_ms = self._call.now_ms + max(policy.attempt_timeout_ms, again_ms)
        self.arm(txn, progress.due_ms)

    def _send_prepare(self, txn: Transaction, progress: StepProgress) -> None:
        if self.flow_control.open_breakers and self._blocked_by_breaker(txn, progress):
            # The step stays unsent: if the transaction aborts meanwhile, there is nothing to undo
            return
        try:
            progress.request = build_request(txn, progress.step, self._call.new_context)
        except BuilderError as error:
            self._on_builder_error(txn, progress, error)
            return
        progress.phase = _SENT
        self._send(txn, progress)

    def _rollback_before(self, txn: Transaction, step: Step) -> None:
        """A step is rolled back: go on with the steps that were prepared before it."""
        for name in txn.steps if txn.may_be_parked else step.after:
            progress = txn.steps[name]
            if progress.phase < _FINISHING and not progress.step.after_commit:
                self._rollback_in_order(txn, progress)

    def _rollback_in_order(self, txn: Transaction, progress: StepProgress) -> None:
        """Send the rollback, unless the saga's order asks for another step's rollback first.

        A parked step does not hold up the others.
        """
        assert txn.saga is not None
        if txn.saga.rollback_order is RollbackOrder.REVERSED:
            # A direct successor waits for its own successors, unless it is parked
            name = progress.step.name
            for step in txn.saga.prepares if txn.may_be_parked else txn.saga.dependents[name]:
                other = txn.steps[step.name]
                if (
                    name in txn.saga.ancestors[step.name]
                    and other.phase is not Phase.DONE
                    and not other.parked
                    and (other.phase is not Phase.WAITING or txn.recovered)
                ):
                    return
        self._send_finish(txn, progress, Kind.ROLLBACK)

    def _perform(self, txn: Transaction, progress: StepProgress) -> None:
        if txn.trust is _SUSPECT:
            self.request_trial(txn)
            return
        if txn.trust is _QUARANTINED:
            self._park(
                txn,
                progress,
                ErrorCode.QUARANTINED,
                "quarantined: no user code runs for this transaction",
            )
            return
        try:
            request = build_request(txn, progress.step, self._call.new_context)
        except BuilderError as error:
            self._on_builder_error(txn, progress, error)
            return
        txn.performs_waiting -= 1
        self._send_finish(txn, progress, Kind.PERFORM, request)

    def _on_builder_error(
        self, txn: Transaction, progress: StepProgress, error: BuilderError
    ) -> None:
        message = clipped(f"step {progress.step.name!r}: its request builder {error}")
        self._log(
            txn,
            "builder_failed",
            "ERROR",
            service=progress.step.service,
            step=progress.step.name,
            code=ErrorCode.BUILDER_FAILED,
            message=message,
            traceback=error.traceback,
        )
        if progress.step.after_commit:
            self._park(txn, progress, ErrorCode.BUILDER_FAILED, message)
            progress.due_ms = self._call.now_ms + progress.step.finish_retry.backoff_ms_max
            self.arm(txn, progress.due_ms)
        else:
            self.decide_abort(txn, ErrorCode.BUILDER_FAILED, message, progress)

    def _send_finish(
        self, txn: Transaction, progress: StepProgress, kind: Kind, request: bytes = b""
    ) -> None:
        """Send the first commit, rollback or perform of a step."""
        progress.phase, progress.kind, progress.request = _FINISHING, kind, request
        progress.attempt = progress.answered_attempt = 0
        progress.outside_calls = progress.earlier_tries = progress.polls = 0
        if txn.callers and self._apply_wait_ms and not progress.step.after_commit:
            self._call.effects.urgent.add(progress.step.service)
        if not self.flow_control.open_breakers or not self._blocked_by_breaker(txn, progress):
            self._send(txn, progress)

    def _resend(self, txn: Transaction, progress: StepProgress, *, unanswered: bool) -> None:
        if unanswered:
            self._log_step(txn, "attempt_timeout", "DEBUG", progress, None)
        self._send(txn, progress)

    def _send(self, txn: Transaction, progress: StepProgress) -> None:
        kind, step, now_ms = progress.kind, progress.step, self._call.now_ms
        if self.paused and self._blocked_by_pause(txn, progress, kind):
            return
        progress.attempt = attempt = progress.attempt + 1
        progress.working = False
        policy = step.prepare_retry if kind is _PREPARE else step.finish_retry
        progress.due_ms = due_ms = now_ms + self.flow_control.on_send(progress, policy, now_ms)
        if due_ms < txn.armed_ms:
            self.arm(txn, due_ms)
        self._call.effects.commands[step.service].append(
            Command(
                txn.id,
                step.name,
                kind,
                attempt,
                txn.epoch,
                step.operation,
                progress.request,
                resolved=progress.resolved,
            )
        )

    def _blocked_by_pause(self, txn: Transaction, progress: StepProgress, kind: Kind) -> bool:
        """Whether to look at the message later, since an operator paused the service.

        Commits and rollbacks are sent all the same: they release what is held.
        """
        if progress.step.service not in self.paused or kind not in (Kind.PREPARE, Kind.PERFORM):
            return False
        progress.error_code, progress.error_message = (
            ErrorCode.PAUSED,
            f"{progress.step.service} is paused by an operator",
        )
        progress.due_ms = self._call.now_ms + PAUSED_CHECK_MS
        self.arm(txn, progress.due_ms)
        return True

    def _blocked_by_breaker(self, txn: Transaction, progress: StepProgress) -> bool:
        """Whether to look at the message later, since the service's circuit breaker is open."""
        wait_ms = self.flow_control.breaker_wait_ms(txn.id, progress, self._call.now_ms)
        if not wait_ms:
            return False
        if txn.state is State.PREPARING and not progress.error_code:
            progress.error_code, progress.error_message = (
                ErrorCode.UNAVAILABLE,
                "its circuit breaker is open",
            )
        progress.due_ms = self._call.now_ms + wait_ms
        self.arm(txn, progress.due_ms)
        return True

    def _postponed(self, txn: Transaction, progress: StepProgress) -> bool:
        """Whether to retry a message later, because of the breaker or the retry budget."""
        if self.flow_control.open_breakers and self._blocked_by_breaker(txn, progress):
            return True
        if not progress.attempt or self.flow_control.may_retry(progress, self._call.now_ms):
            return False
        policy = (
            progress.step.prepare_retry
            if progress.phase is Phase.SENT
            else progress.step.finish_retry
        )
        # Spread, so that what waits does not all come back at the same time
        progress.due_ms = self._call.now_ms + policy.postponed_ms(
            self._call.now_ms, f"{txn.id}/{progress.step.name}"
        )
        self.arm(txn, progress.due_ms)
        return True

    def _log(self, txn: Transaction, event: str, level: str, **fields: Any) -> None:
        self._call.log(LogEvent(event, level, txn.id, **fields))

    def _log_step(
        self, txn: Transaction, event: str, level: str, progress: StepProgress, reply: Reply | None
    ) -> None:
        code, message = (reply.code, reply.message) if reply else ("", "")
        self._log(
            txn,
            event,
            level,
            service=progress.step.service,
            step=progress.step.name,
            attempt=progress.attempt,
            code=code,
            message=message,
        )


def _has_no_result(txn: Transaction, progress: StepProgress, reply: Reply) -> bool:
    """Whether a commit that was repeated only to fetch its result found no committed row.

    That happens if the step was added to the saga after the transaction had ended.
    """
    return txn.ended and reply.status is Status.VIOLATION and not progress.resolved
