"""The protocol of one transaction: prepare its steps in order, decide once, then finish every step.

The coordinator calls a method here when something has happened to a transaction: its Begun is
durable, a participant replied, the log stored a decision, a timer is due. A saga's definition says
which steps are prepared next, and a flow's function does. Everything else is the same for both.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Protocol

from raytx.orchestrator.core.counters import Counts
from raytx.orchestrator.core.delivery import Delivery
from raytx.orchestrator.core.effects import CoreCall
from raytx.orchestrator.core.executions import (
    Executions,
    describe_hold,
    describe_wait,
    execution_of,
    finishing_execution,
)
from raytx.orchestrator.core.flow_progress import UNLOGGED, StagedStep
from raytx.orchestrator.core.messages import Kind, Reply, Status
from raytx.orchestrator.core.open_transactions import OpenTransactions
from raytx.orchestrator.core.records import (
    WHOLE_TRANSACTION,
    Decided,
    Decision,
    Ended,
    Parked,
    State,
    StepAnswer,
)
from raytx.orchestrator.core.retry import CALL_AGAIN_MS, CALL_MS_MAX, CALLS_MAX, RetryPolicy
from raytx.orchestrator.core.saga import DEADLINE_MS_MAX, BuilderError, Step
from raytx.orchestrator.core.states import Phase, RunEvent, RunState, StateEvent, StepEvent, Trust
from raytx.orchestrator.core.transaction import (
    NEVER_MS,
    StepProgress,
    Transaction,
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

# How long an outcome waits for its commits or rollbacks by default
APPLY_WAIT_MS = 1_000
# A timer takes memory until it is due, and most flows end or sleep long before their deadline
FIRST_TIMER_MS = 1_000
# A flow that has slept is parked when a handler has raised at this attempt, after a few seconds
FAULT_ATTEMPTS = 8
# It is then retried after a pause that doubles each time
FAULT_RETRY = RetryPolicy(backoff_ms=2_000, backoff_ms_max=60_000)
# Refusals that come from the app's code not fitting a request, and not from a business rule
_MISFITS = (ErrorCode.INVALID_INPUT, ErrorCode.SERVICE_DEFINITION, ErrorCode.QUARANTINED)
# The codes of a step that failed without having been refused
STEP_TIMEOUTS = (ErrorCode.TIMEOUT, ErrorCode.SERVICE_UNAVAILABLE)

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
_NEW, _RUNNING, _SUSPECT, _QUARANTINED = (
    RunState.NEW,
    RunState.RUNNING,
    Trust.SUSPECT,
    Trust.QUARANTINED,
)
_PREPARE, _COMMIT, _YES, _ACK, _FENCED = (
    Kind.PREPARE,
    Kind.COMMIT,
    Status.YES,
    Status.ACK,
    Status.FENCED,
)
_SEND_PREPARE, _VOTE_YES = StepEvent.SEND_PREPARE, StepEvent.VOTE_YES
_SEND_FINISH, _ACKNOWLEDGE = StepEvent.SEND_FINISH, StepEvent.ACKNOWLEDGE
_ROLLBACK, _PERFORM, _ABORT, _HELD = Kind.ROLLBACK, Kind.PERFORM, Decision.ABORT, RunState.HELD


class FlowDriver(Protocol):
    """Chooses the steps of flows, and proposes their decisions; see `FlowStages`."""

    def start(self, txn: Transaction) -> None:
        """Run the function from its first line, also for a new execution."""

    def on_answer(self, txn: Transaction, progress: StepProgress, answer: StepAnswer) -> None:
        """A step has voted or failed."""

    def on_rollback_reply(self, txn: Transaction, progress: StepProgress) -> None:
        """A service has replied to the rollback of an abandoned step before the decision."""

    def on_due(self, txn: Transaction) -> None:
        """The flow's own timer is due."""


class TwoPhaseCommit:
    """Moves open transactions forward.

    The public methods come in the order of a transaction's life: `start` to `forget`, then its
    timers.
    """

    def __init__(
        self,
        call: CoreCall,
        delivery: Delivery,
        open_transactions: OpenTransactions,
        *,
        serializable: Collection[str],
        apply_wait_ms: int,
    ) -> None:
        self._call, self._delivery, self._open = call, delivery, open_transactions
        self._apply_wait_ms = apply_wait_ms
        self.flow_control = delivery.flow_control
        self.executions = Executions(call, delivery, serializable)
        self._serializable = self.executions.serializable
        self.counts = Counts()
        # Set by `Recovery`: gets a decided suspect when it has a request to build
        self.request_trial: Callable[[Transaction], None]
        # Set by `FlowStages`
        self.flows: FlowDriver

    def start(self, txn: Transaction) -> None:
        """Begun is durable: send the first prepares, or abort if a caller cancelled meanwhile."""
        if txn.run_state is _NEW:
            txn.move_run(RunEvent.BEGIN)
        if txn.cancelled:
            self.decide_abort(txn, ErrorCode.CANCELLED, "cancelled by the caller")
            return
        assert txn.saga is not None
        if txn.flow is not None:
            self.flows.start(txn)
            self._delivery.arm(txn, min(txn.deadline_ms, self._call.now_ms + FIRST_TIMER_MS))
            return
        for step in txn.saga.roots:
            if txn.deciding is None:
                self.send_prepare(txn, txn.steps[step.name])
        # After the prepares: their attempts are mostly due earlier, so that one timer is enough
        self._delivery.arm(txn, txn.deadline_ms)

    def send_prepare(self, txn: Transaction, progress: StepProgress) -> None:
        """Send a step's first prepare, unless the breaker of its service holds it back."""
        if self.flow_control.open_breakers and self._delivery.blocked_by_breaker(txn, progress):
            # The step stays unsent: if the transaction aborts meanwhile, there is nothing to undo
            return
        step = progress.step
        if isinstance(step, StagedStep):
            progress.request = step.request
        else:
            try:
                progress.request = build_request(txn, step, self._call.new_context)
            except BuilderError as error:
                self._on_builder_error(txn, progress, error)
                return
        txn.move_step(progress, _SEND_PREPARE)
        if step.service in self._serializable:
            progress.execution = execution_of(txn).number
        self._delivery.send(txn, progress)

    def on_reply(self, txn: Transaction, reply: Reply) -> None:
        progress = txn.steps.get(reply.step)
        if progress is None:
            self._on_unknown_step(txn, reply)
        elif reply.status is _FENCED:
            self._call.effects.fenced.add(txn.partition)
        elif reply.kind is not progress.kind or reply.execution != progress.execution:
            # It answers an earlier message of the step
            return
        elif progress.phase is _SENT:
            self._on_vote(txn, progress, reply)
        elif progress.phase is _FINISHING:
            self._on_finish_reply(txn, progress, reply)
            if txn.decided is None:
                self.flows.on_rollback_reply(txn, progress)
        elif progress.phase is Phase.RELEASING:
            self._on_release_reply(txn, progress, reply)
        if txn.waits:
            self.review_waits(txn)

    def decide_abort(
        self, txn: Transaction, code: str, message: str, progress: StepProgress | None = None
    ) -> None:
        """Propose ABORT, unless there is a decision or one is on its way to the log.

        `progress` is the step that caused the abort, if one did. A flow that has slept may be
        parked instead; see `_is_parked_by`.
        """
        if txn.deciding is not None or txn.decided is not None:
            return
        if progress and code in STEP_TIMEOUTS and _is_parked_by(txn, progress):
            self._hold_for_service(txn, progress, progress.error_message or message)
            return
        step = progress.step if progress else None
        attempts = progress.tries if progress else 0
        self.decide(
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
                flow=txn.flow.end_of_abort() if txn.flow else None,
            ),
        )

    def decide(self, txn: Transaction, decided: Decided) -> None:
        """Propose a decision. From now on no prepare is sent, and no execution restarts."""
        txn.deciding = decided
        # For a COMMIT this is not needed: no step is due when all have answered
        if decided.decision is _ABORT:
            txn.stop_preparing()
            if txn.decision_may_be_lost:
                detail = f"; the retry did not commit ({decided.code}: {decided.message})"
                self.hold_lost_decision(txn, detail)
                return
        self._call.append(decided)

    def on_fault(self, txn: Transaction, code: str, message: str, service: str = "") -> None:
        """The app's code fails for an undecided transaction: abort it, unless it has slept.

        A flow that has slept is parked with its holds, so that a bad release cannot abort weeks of
        transactions.
        """
        if txn.flow is None or not _parks_on_fault(txn):
            self.decide_abort(txn, code, message)
            return
        txn.stop_preparing()
        txn.deadline_ms, txn.flow.is_marked = NEVER_MS, True
        self._hold(txn, code, message, service)

    def hold_if_failing(self, txn: Transaction, progress: StepProgress) -> bool:
        """Park a flow that has slept if this step's handler keeps raising; returns whether it did.

        A step with a limit of its own is left to reach it, since the flow may have a fallback.
        """
        if progress.error_code != ErrorCode.SERVICE_ERROR or not _is_parked_by(txn, progress):
            return False
        assert txn.flow is not None
        has_limit = progress.timeout_ms < NEVER_MS or progress.step.prepare_retry.attempts_max
        # A retry gives its locks back at once if the same step fails again
        attempts_min = 1 if progress.step.name in txn.flow.attempts else FAULT_ATTEMPTS
        if has_limit or progress.attempt - progress.polls < attempts_min:
            return False
        self._hold_for_service(txn, progress, progress.error_message)
        return True

    def start_over(self, txn: Transaction) -> None:
        """Forget the votes and attempts of a parked transaction, as a restart does."""
        for progress in txn.steps.values():
            self.flow_control.stop_waiting(progress)
        if txn.flow is not None:
            txn.flow.due_ms = 0
        txn.start_over()
        self._open.update_slot(txn)

    def roll_back_abandoned(self, txn: Transaction, progress: StepProgress) -> None:
        """Roll back a flow's step before the decision, once a durable stage has abandoned it."""
        self._call.effects.urgent.add(progress.step.service)
        self._send_finish(txn, progress, _ROLLBACK)

    def hold_lost_decision(self, txn: Transaction, detail: str = "") -> None:
        """Park an undecided transaction whose decision the log may have lost."""
        message = clipped(
            "a failover or restore of the database may have lost its decision, and other systems "
            f"may have acted on it{detail}"
        )
        self._hold(txn, ErrorCode.FAILOVER, message)

    def on_decided(self, txn: Transaction, decided: Decided) -> None:
        """The log has stored this decision: finish every step, and report the outcome."""
        if txn.decided is not None:
            if txn.decided.decision is not decided.decision:
                raise InvariantViolation(f"{txn!r}: the log answered two decisions")
            return
        # Otherwise an earlier incarnation has counted it
        if txn.deciding is not None:
            wakes = txn.flow.records.wakes if txn.flow else None
            began_ms = wakes[-1].at_ms if wakes else txn.begun.began_ms
            self.counts.decide(txn.begun.saga, decided.code, self._call.wall_ms - began_ms)
        txn.deciding = None
        txn.decided = decided
        if txn.run_state is _HELD:
            # The cancel of a sleeper has crossed its wake
            txn.move_run(RunEvent.RELEASE)
        txn.move(durable_event(decided.decision))
        if not txn.may_be_parked or not txn.has_parked_finish:
            txn.apply_until_ms = self._call.now_ms + self._apply_wait_ms
        if decided.decision is _ABORT or txn.flow is not None:
            txn.stop_preparing()
            txn.plan_finish(decided)
            self.unmark_flow(txn)
        if decided.decision is _ABORT:
            self._delivery.log(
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
            self.review_waits(txn)
        self.finish(txn)

    def unmark_flow(self, txn: Transaction) -> None:
        """Record that a parked flow has got past its fault: it is decided, or about to sleep.

        Until then the mark stays, because it keeps a recovery from applying the old deadline.
        """
        if txn.flow is not None and txn.flow.is_marked:
            txn.flow.is_marked = False
            self._call.append(Parked.unpark(txn.id, WHOLE_TRANSACTION, self._call.wall_ms))

    def finish(self, txn: Transaction) -> None:
        """Send commits, rollbacks and performs and report the outcome, as far as possible now."""
        assert txn.decided is not None
        commit = txn.state is _COMMITTING
        # A flow's COMMIT names its steps; every other step is rolled back, even one that refused
        named = None if txn.decided.commits is None else set(txn.decided.commits)
        for progress in txn.steps.values():
            if progress.phase >= _FINISHING or progress.step.is_performed:
                continue
            if commit and (named is None or progress.step.name in named):
                self._send_finish(txn, progress, _COMMIT)
            elif progress.phase is not Phase.WAITING or txn.recovered or txn.flow is not None:
                self._rollback_in_order(txn, progress)
            else:
                # Its prepare was never sent: there is nothing to undo
                txn.move_step(progress, StepEvent.SKIP)
        self.report_outcome(txn)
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
        if txn.unapplied and self._call.now_ms < txn.apply_until_ms and not txn.ended:
            self._delivery.arm(txn, txn.apply_until_ms)
            return
        for caller in txn.callers:
            self._call.effects.outcomes.append((caller, outcome_of(txn, caller.number)))
        txn.callers.clear()

    def perform_ready(
        self, txn: Transaction, acknowledged: Step | StagedStep | None = None
    ) -> None:
        """Send Perform to the steps after the decision whose inputs are known.

        Steps after an abort wait for the rollbacks. A step is parked if it reads the result of a
        step that an operator resolved, because that result stays unknown. Pass `acknowledged` if
        only that step has changed.
        """
        if not txn.performs_waiting or txn.state is _PREPARING:
            return
        if txn.state is _ABORTING and not txn.is_rolled_back:
            return
        for step in _performs_to_try(txn, acknowledged):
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
        if not txn.is_finished or txn.state not in (_COMMITTING, _ABORTING):
            return
        if txn.saga is None and txn.flow is None:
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
        if txn.is_unsettled:
            self._open.update_slot(txn)
            return
        txn.move(StateEvent.ALL_ACKNOWLEDGED)
        self.forget(txn)

    def forget(self, txn: Transaction) -> None:
        """Remove a transaction that has ended, sleeps, or belongs to another shard."""
        for progress in txn.steps.values():
            if progress.awaits_service or progress.awaits_outside:
                self.flow_control.stop_waiting(progress)
        if txn.flow is not None:
            txn.flow.stop()
        self._open.forget(txn)

    def on_due(self, txn: Transaction) -> None:
        """A timer of the transaction is due: its deadline, attempts to retry, or its outcome."""
        now_ms = self._call.now_ms
        if txn.flow is not None and 0 < txn.flow.due_ms <= now_ms:
            self.flows.on_due(txn)
        if txn.state is State.PREPARING and txn.deciding is None and now_ms >= txn.expires_ms:
            self._abort_at_deadline(txn)
        # A flow that gives up on a step may add others
        for progress in list(txn.steps.values()):
            # No step is due while a decision is on its way
            if progress.timeout_ms <= now_ms:
                self._time_out(txn, progress)
            elif progress.due_ms <= now_ms:
                self.retry_step(txn, progress)
        if txn.waits:
            self.review_waits(txn)
        self._rearm(txn)
        self.report_outcome(txn)

    def retry_step(
        self, txn: Transaction, progress: StepProgress, *, by_operator: bool = False
    ) -> None:
        """Send a step's message again, or for the first time if it was held back.

        If an operator asks for it, the previous attempt counts as neither unanswered nor the last.
        """
        delivery = self._delivery
        if delivery.paused and delivery.blocked_by_pause(txn, progress, pending_kind(progress)):
            return
        unanswered = progress.attempt > progress.answered_attempt and not by_operator
        if unanswered:
            self.flow_control.on_timeout(txn.id, progress, self._call.now_ms)
        if progress.phase is Phase.SENT:
            self._resend_prepare(txn, progress, unanswered=unanswered)
        elif progress.phase in (Phase.FINISHING, Phase.RELEASING):
            if (
                not by_operator
                and not progress.parked
                and progress.phase is Phase.FINISHING
                and progress.step.finish_retry.exhausted(progress.attempt - progress.polls)
            ):
                self._park(
                    txn,
                    progress,
                    progress.error_code or ErrorCode.SERVICE_UNAVAILABLE,
                    progress.error_message or f"no answer after {progress.attempt} attempts",
                )
            delivery.resend(txn, progress, unanswered=unanswered)
        else:
            # A prepare that was held back, or a perform whose request could not be built
            progress.due_ms = NEVER_MS
            (self._perform if progress.step.is_performed else self.send_prepare)(txn, progress)

    def review_waits(self, txn: Transaction) -> None:
        """Bring the log up to date with the steps that wait on `NotYet`."""
        self._call.effects.records += review_waits(txn, self._call.now_ms, self._call.wall_ms)
        self._open.update_slot(txn)

    def _rearm(self, txn: Transaction) -> None:
        txn.armed_ms = NEVER_MS
        due_ms = min((min(p.due_ms, p.timeout_ms) for p in txn.steps.values()), default=NEVER_MS)
        if txn.state is State.PREPARING and txn.deciding is None:
            due_ms = min(due_ms, txn.expires_ms, (txn.flow and txn.flow.due_ms) or NEVER_MS)
        self._delivery.arm(txn, due_ms)

    def _hold_for_service(self, txn: Transaction, progress: StepProgress, why: str) -> None:
        """Park a flow whose step cannot run, and retry it regularly: the error may pass."""
        step, flow = progress.step, txn.flow
        assert flow is not None
        message = clipped(f"step {step.name!r} failed at {step.service}: {why}")
        self.on_fault(txn, ErrorCode.SERVICE_ERROR, message, step.service)
        flow.retries, flow.attempts[step.name] = flow.retries + 1, progress.attempt
        pause_ms = FAULT_RETRY.backoff_ms + FAULT_RETRY.delay_ms(flow.retries, txn.id)
        flow.due_ms = self._call.now_ms + pause_ms
        self._delivery.arm(txn, flow.due_ms)

    def _hold(self, txn: Transaction, code: str, message: str, service: str = "") -> None:
        """Park an undecided transaction until it is retried or cancelled."""
        txn.move_run(RunEvent.HOLD)
        for progress in txn.steps.values():
            progress.waits = False
            if progress.phase is _SENT:
                # Nothing is left that could take its vote
                txn.move_step(progress, StepEvent.FAIL)
            if progress.awaits_service or progress.awaits_outside:
                self.flow_control.stop_waiting(progress)
        self.executions.release_idle(txn)
        self.review_waits(txn)
        wall_ms = self._call.wall_ms
        self._call.append(
            Parked.park(
                txn.id, WHOLE_TRANSACTION, wall_ms, code=code, message=message, service=service
            )
        )
        self._delivery.log(txn, "parked", "ERROR", service=service, code=code, message=message)

    def _on_unknown_step(self, txn: Transaction, reply: Reply) -> None:
        # A flow forgets the steps of its earlier executions
        if txn.flow is None or not reply.execution:
            self._delivery.log(
                txn,
                "unknown_step",
                "ERROR",
                step=reply.step,
                code=reply.code,
                message=reply.message,
            )

    def _on_vote(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        if txn.state is not _PREPARING or txn.deciding is not None:
            return
        status = reply.status
        if status is _YES:
            self.flow_control.on_answer(progress, reply.attempt, self._call.now_ms)
            txn.move_step(progress, _VOTE_YES)
            txn.set_result(progress, reply.result)
            progress.due_ms = NEVER_MS
            if progress.execution:
                self.executions.on_yes(txn, progress)
            self._on_yes(txn, progress)
        elif status in (Status.NO, Status.VIOLATION):
            self.flow_control.on_answer(progress, reply.attempt, self._call.now_ms)
            self._fail_step(txn, progress, reply.code or ErrorCode.VIOLATION, reply.message)
        elif reply.lock is not None:
            self.executions.on_wait(txn, progress, reply.lock)
        elif status is Status.WORKING:
            self._on_working(txn, progress, reply)
        elif reply.attempt == progress.attempt:
            self._note_transient(txn, progress, reply)
            self._retry_prepare(txn, progress, reply)

    def _on_yes(self, txn: Transaction, progress: StepProgress) -> None:
        """Decide COMMIT if this is a saga's last vote, else prepare the steps that follow it."""
        if txn.flow is not None:
            answer = StepAnswer(progress.step.name, progress.result or b"")
            self.flows.on_answer(txn, progress, answer)
            return
        assert txn.saga is not None
        if not txn.votes_missing:
            decided = Decided(
                txn.id,
                Decision.COMMIT,
                self._call.wall_ms,
                outline=txn.saga.outline,
                execution=txn.execution_number,
            )
            self.decide(txn, decided)
        elif txn.execution is None:
            self._prepare_ready(txn, txn.saga.dependents[progress.step.name])
        else:
            self._prepare_ready(txn, self.executions.unblocked(txn))

    def _prepare_ready(self, txn: Transaction, steps: Iterable[Step]) -> None:
        for step in steps:
            if txn.deciding is None and is_ready(txn, step):
                self.send_prepare(txn, txn.steps[step.name])

    def _on_release_reply(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        """Begin the next execution when the last step of the previous one is rolled back."""
        if txn.deciding is not None:
            return
        if reply.status is not _ACK:
            # Its timer repeats the rollback
            progress.answered_attempt = max(progress.answered_attempt, reply.attempt)
            return
        self.flow_control.on_answer(progress, reply.attempt, self._call.now_ms)
        if not self.executions.on_released(txn, progress):
            return
        if txn.flow is not None:
            self.flows.start(txn)
        else:
            self._prepare_ready(txn, self.executions.unblocked(txn))

    def _fail_step(self, txn: Transaction, progress: StepProgress, code: str, message: str) -> None:
        """Abort the transaction, unless it is a flow, which may go on without the step.

        A flow cannot do without a locking step: a refusal keeps no read locks, so a fallback that
        is based on it would not be serializable.
        """
        txn.move_step(progress, StepEvent.FAIL)
        if code in _MISFITS and _parks_on_fault(txn):
            self._hold_for_service(txn, progress, f"{code}: {message}")
            return
        if txn.flow is None or progress.step.service in self._serializable:
            self.decide_abort(txn, code, message, progress)
            return
        self._delivery.withdraw(txn, progress)
        self.flows.on_answer(txn, progress, StepAnswer(progress.step.name, b"", str(code), message))

    def _resend_prepare(
        self, txn: Transaction, progress: StepProgress, *, unanswered: bool
    ) -> None:
        if not unanswered and txn.lock_wait_of(progress) is not None:
            self.executions.remind(txn, progress)
        elif (unanswered or progress.working) and progress.step.prepare_retry.exhausted(
            progress.attempt - progress.polls
        ):
            self._fail_step(txn, progress, ErrorCode.SERVICE_UNAVAILABLE, _unavailable(progress))
        else:
            self._delivery.resend(txn, progress, unanswered=unanswered)

    def _retry_prepare(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        policy = progress.step.prepare_retry
        failed = reply.status is not Status.NOT_YET
        progress.error_code = reply.code if failed else ""
        progress.error_message = reply.message
        self._delivery.log_step(txn, "retry", progress, reply)
        if progress.execution:
            execution_of(txn).waiters.pop(progress.step.name, None)
        if failed and policy.exhausted(progress.attempt - progress.polls):
            self._fail_step(txn, progress, ErrorCode.SERVICE_UNAVAILABLE, _unavailable(progress))
            return
        if self.hold_if_failing(txn, progress):
            return
        delay_ms = policy.delay_ms(progress.attempt, f"{txn.id}/{progress.step.name}")
        self._delivery.retry_at(txn, progress, max(delay_ms, reply.retry_after_ms))

    def _time_out(self, txn: Transaction, progress: StepProgress) -> None:
        message = f"its timeout passed while {_waited_for(txn, progress)}"
        if progress.error_code:
            message += f"; last: {progress.error_code}: {progress.error_message}"
        self._fail_step(txn, progress, ErrorCode.TIMEOUT, clipped(message))

    def _abort_at_deadline(self, txn: Transaction) -> None:
        """Abort a transaction whose deadline has passed, or that has held locks for too long."""
        # Sent, or held back
        pending = [p for p in txn.steps.values() if p.due_ms < NEVER_MS]
        # The rollback of an abandoned step is to blame only if a prepare has waited for it
        pending = [p for p in pending if p.phase is not _FINISHING] or pending
        if self._call.now_ms < txn.deadline_ms:
            why = describe_hold(txn)
        elif failing := next((p for p in pending if p.error_code), None):
            self.decide_abort(txn, ErrorCode.SERVICE_UNAVAILABLE, _unavailable(failing), failing)
            return
        else:
            why = f"not decided within {txn.duration_ms} ms"
        # There is none where the saga is not deployed
        first = next(filter(txn.lock_wait_of, pending), pending[0] if pending else None)
        waits = f" while {_waited_for(txn, first)}" if first else ""
        self.decide_abort(txn, ErrorCode.TIMEOUT, why + waits, first)

    def _on_finish_reply(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        if reply.status is not _ACK and not _has_no_result(txn, progress, reply):
            self._on_not_acknowledged(txn, progress, reply)
            return
        txn.move_step(progress, _ACKNOWLEDGE)
        progress.due_ms = NEVER_MS
        self.flow_control.on_answer(progress, reply.attempt, self._call.now_ms)
        if txn.decided is None:
            return
        if progress.result is None:
            txn.set_result(progress, reply.result)
        if progress.parked and (progress.resolved or not txn.ended):
            progress.parked = False
            self._call.append(Parked.unpark(txn.id, progress.step.name, self._call.wall_ms))
        # After a recovery, the outcome may also have waited for this result
        if txn.callers and (not txn.unapplied or txn.run_state is not _RUNNING):
            self.report_outcome(txn)
        if progress.kind is _ROLLBACK and txn.rolls_back_in_reverse:
            self._rollback_before(txn, progress.step)
        if txn.performs_waiting:
            self.perform_ready(txn, progress.step)
        if not txn.unfinished or txn.may_be_parked:
            self.end_if_done(txn)

    def _on_not_acknowledged(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        if reply.status is Status.VIOLATION and txn.decided is not None:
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
        self._delivery.log_step(txn, "retry", progress, reply)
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
        self._delivery.retry_at(txn, progress, max(delay_ms, reply.retry_after_ms))

    def _park(self, txn: Transaction, progress: StepProgress, code: str, message: str) -> None:
        """Mark a step as one that needs an operator; its message is retried slowly."""
        # An operator can resolve a step only after the decision
        if progress.parked or txn.ended or txn.decided is None:
            return
        progress.parked = txn.may_be_parked = True
        self._open.update_slot(txn)
        # It may take long, and must not keep new transactions out meanwhile
        self.flow_control.stop_waiting(progress)
        self._call.append(
            Parked.park(
                txn.id,
                progress.step.name,
                self._call.wall_ms,
                code=code,
                message=message,
                service=progress.step.service,
            )
        )
        self._delivery.log(
            txn,
            "parked",
            "ERROR",
            service=progress.step.service,
            step=progress.step.name,
            attempt=progress.attempt,
            code=str(code),
            message=message,
        )
        if not progress.step.is_performed:
            txn.apply_until_ms = 0
        self.report_outcome(txn)
        if progress.kind is _ROLLBACK:
            # Earlier rollbacks and the steps after an abort do not wait for a parked rollback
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
        self._delivery.retry_at(txn, progress, max(policy.attempt_timeout_ms, again_ms))

    def _rollback_before(self, txn: Transaction, step: Step | StagedStep) -> None:
        """A step is rolled back: go on with the steps that were prepared before it."""
        names: Iterable[str] = txn.steps if txn.may_be_parked or self._serializable else step.after
        # `stage_to_roll_back` skips parked steps, which are still unsent after a restart
        if isinstance(step, StagedStep) and txn.flow is not None and not txn.may_be_parked:
            stage = txn.stage_to_roll_back()
            steps = txn.flow.records.stages[stage].steps if UNLOGGED < stage < step.stage else ()
            names = [one.name for one in steps]
        for name in names:
            progress = txn.steps[name]
            if progress.phase < _FINISHING and not progress.step.is_performed:
                self._rollback_in_order(txn, progress)

    def _rollback_in_order(self, txn: Transaction, progress: StepProgress) -> None:
        """Send the rollback, unless the saga's order asks for another step's rollback first.

        Locks are released at once, since that runs none of the app's code.
        """
        if (
            not txn.rolls_back_in_reverse
            or progress.step.service in self._serializable
            or not self._follows_a_rollback(txn, progress.step)
        ):
            self._send_finish(txn, progress, Kind.ROLLBACK)

    def _follows_a_rollback(self, txn: Transaction, step: Step | StagedStep) -> bool:
        """Whether a later step is not rolled back yet; a parked one does not hold up the others."""
        if isinstance(step, StagedStep):
            return step.stage < txn.stage_to_roll_back()
        assert txn.saga is not None
        # A direct successor waits for its own successors, unless it is parked or a locking step
        may_be_skipped = txn.may_be_parked or self._serializable
        for later in txn.saga.prepares if may_be_skipped else txn.saga.dependents[step.name]:
            other = txn.steps[later.name]
            if (
                step.name in txn.saga.ancestors[later.name]
                and other.phase is not Phase.DONE
                and not other.parked
                and (other.phase is not Phase.WAITING or txn.recovered)
            ):
                return True
        return False

    def _perform(self, txn: Transaction, progress: StepProgress) -> None:
        step = progress.step
        if isinstance(step, StagedStep) and step.after_commit:
            request: bytes | None = step.request
        else:
            request = self._built(txn, progress)
        if request is not None:
            self._send_finish(txn, progress, _PERFORM, request)

    def _built(self, txn: Transaction, progress: StepProgress) -> bytes | None:
        """The request of a perform; None if its builder fails or may not run now."""
        if isinstance(progress.step, StagedStep):
            why = f"flow {txn.begun.saga!r} version {txn.begun.version} is not in the deployed app"
            self._park(txn, progress, ErrorCode.UNKNOWN_SAGA, why)
        elif txn.trust is _SUSPECT:
            self.request_trial(txn)
        elif txn.trust is _QUARANTINED:
            why = "quarantined: no user code runs for this transaction"
            self._park(txn, progress, ErrorCode.QUARANTINED, why)
        else:
            try:
                return build_request(txn, progress.step, self._call.new_context)
            except BuilderError as error:
                self._on_builder_error(txn, progress, error)
        return None

    def _on_builder_error(
        self, txn: Transaction, progress: StepProgress, error: BuilderError
    ) -> None:
        message = clipped(f"step {progress.step.name!r}: its request builder {error}")
        self._delivery.log(
            txn,
            "builder_failed",
            "ERROR",
            service=progress.step.service,
            step=progress.step.name,
            code=ErrorCode.BUILDER_FAILED,
            message=message,
            traceback=error.traceback,
        )
        if progress.step.is_performed:
            self._park(txn, progress, ErrorCode.BUILDER_FAILED, message)
            self._delivery.retry_at(txn, progress, progress.step.finish_retry.backoff_ms_max)
        else:
            self.decide_abort(txn, ErrorCode.BUILDER_FAILED, message, progress)

    def _send_finish(
        self, txn: Transaction, progress: StepProgress, kind: Kind, request: bytes = b""
    ) -> None:
        step = progress.step
        txn.move_step(progress, _SEND_FINISH)
        if step.service in self._serializable and txn.decided is not None:
            progress.execution = finishing_execution(txn.decided, kind)
        if txn.callers and self._apply_wait_ms and not step.is_performed:
            self._call.effects.urgent.add(step.service)
        self._delivery.send_first(txn, progress, kind, request)


def _parks_on_fault(txn: Transaction) -> bool:
    return txn.flow is not None and txn.flow.has_slept and not txn.decision_may_be_lost


def _is_parked_by(txn: Transaction, progress: StepProgress) -> bool:
    """Whether a step that gets no vote parks its flow instead of aborting it.

    It does if its handler has raised at the last attempt. If the flow is being retried after a
    fault, silence is enough, because deploying the fix may take the service down.
    """
    flow = txn.flow
    if flow is None or not _parks_on_fault(txn):
        return False
    if progress.phase >= _FINISHING:
        # The flow has gone on without this step, so its rollback matters only to an unsent one
        awaited = map(txn.steps.get, flow.answers)
        if not any(one and one.phase is _WAITING for one in awaited):
            return False
    has_polled = progress.polls > flow.attempts.get(progress.step.name, 0)
    return progress.error_code == ErrorCode.SERVICE_ERROR or (flow.is_marked and not has_polled)


def _performs_to_try(
    txn: Transaction, acknowledged: Step | StagedStep | None
) -> Iterable[Step | StagedStep]:
    if txn.saga is None or txn.flow is not None or txn.state is not _COMMITTING:
        return [p.step for p in txn.steps.values() if p.step.is_performed]
    if acknowledged is not None and not txn.recovered and not txn.may_be_parked:
        # The results of all prepares are known, so only the direct successors can be ready
        return txn.saga.followers[acknowledged.name]
    return txn.saga.performs


def _unavailable(progress: StepProgress) -> str:
    step, tries = progress.step, progress.tries
    if progress.error_code:
        last = f"{progress.error_code}: {progress.error_message}"
        return f"step {step.name!r} failed at {step.service}, attempts: {tries}; last: {last}"
    return f"{step.service} did not answer step {step.name!r} after {tries} attempts"


def _waited_for(txn: Transaction, progress: StepProgress) -> str:
    text = f"step {progress.step.name!r} waited for {progress.step.service}"
    if (lock := txn.lock_wait_of(progress)) is not None:
        return f"{text}: {describe_wait(lock)}"
    if calls := progress.outside_calls:
        return f"{text}, which waited for an answer from outside (calls: {calls})"
    return f"{text}: {txn.waits[progress.step.name].reason}" if progress.waits else text


def _has_no_result(txn: Transaction, progress: StepProgress, reply: Reply) -> bool:
    """Whether a commit that was repeated only to fetch its result found no committed row.

    That happens if the step was added to the saga after the transaction had ended.
    """
    return txn.ended and reply.status is Status.VIOLATION and not progress.resolved
