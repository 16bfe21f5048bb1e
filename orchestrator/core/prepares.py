"""The first phase: sends prepares, collects the votes, and retries or gives up.

For a saga, the definition determines which steps are prepared next. For a flow, the function does.

The vote of a locking step may have conditions, and may be replaced by a new vote; see
`locking_votes`. A transaction continues on such votes, but *concludes* only when they are final.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Protocol

from raytx.orchestrator.core.attempts import Attempts
from raytx.orchestrator.core.chains import is_conclusive
from raytx.orchestrator.core.decisions import Decisions, holds_up
from raytx.orchestrator.core.delivery import Delivery
from raytx.orchestrator.core.effects import CoreCall
from raytx.orchestrator.core.executions import (
    Executions,
    describe_hold,
    describe_wait,
    execution_of,
)
from raytx.orchestrator.core.flows.progress import StagedStep
from raytx.orchestrator.core.not_yet import polls_since_ms
from raytx.orchestrator.core.requests import MisledError, build_request
from raytx.orchestrator.core.states import Phase, StepEvent
from raytx.orchestrator.core.transaction import NEVER_MS, StepProgress, Transaction, is_ready
from raytx.orchestrator.definitions.saga import DEADLINE_MS_MAX, BuilderError, Step
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.limits import FLOW_BYTES_MAX, LOCK_MS_MAX, clipped
from raytx.orchestrator.wire.messages import Caution, Reply, Status
from raytx.orchestrator.wire.records import Decided, Decision, FlowEnd, StepAnswer, TransactionState

# These refusals mean that the app's code cannot handle the request, not that a business rule
# rejected it.
_MISFITS = (ErrorCode.INVALID_INPUT, ErrorCode.SERVICE_DEFINITION, ErrorCode.QUARANTINED)
# Enum members are bound to globals for speed; see `two_phase_commit`.
_PREPARING = TransactionState.PREPARING
_YES, REFUSALS = Status.YES, (Status.NO, Status.VIOLATION)
_WAITING = Phase.WAITING
_SEND_PREPARE, _VOTE_YES = StepEvent.SEND_PREPARE, StepEvent.VOTE_YES


class FlowDriver(Protocol):
    """Chooses the steps of flows, and proposes their decisions; see `FlowStages`."""

    def start(self, txn: Transaction) -> None:
        """Run the flow's function from its first line. Every new execution starts this way."""

    def replay(self, txn: Transaction) -> None:
        """Run the function again on the latest votes; restart if it asks for different steps."""

    def on_answer(self, txn: Transaction, progress: StepProgress, answer: StepAnswer) -> None:
        """Handle a step that has voted or failed."""

    def on_rollback_reply(self, txn: Transaction, progress: StepProgress) -> None:
        """Handle a reply to the rollback of an abandoned step before the decision."""

    def on_due(self, txn: Transaction) -> None:
        """Handle the flow's own timer."""


class Prepares:
    """Moves undecided transactions towards their decision."""

    def __init__(
        self,
        call: CoreCall,
        delivery: Delivery,
        *,
        attempts: Attempts,
        executions: Executions,
        decisions: Decisions,
    ) -> None:
        self._call, self._delivery = call, delivery
        self._attempts, self._executions, self._decisions = attempts, executions, decisions
        self._service_limits, self._serializable = delivery.service_limits, executions.serializable
        # `FlowStages` sets this attribute.
        self.flows: FlowDriver
        executions.rerun = self.proceed

    def send(self, txn: Transaction, progress: StepProgress) -> None:
        """Send a step's first prepare, unless the service's circuit breaker is open."""
        step = progress.step
        is_locking = step.service in self._serializable
        if is_locking and txn.execution is not None and txn.execution.stalled is progress:
            self._executions.resume(txn)
            return
        if self._service_limits.open_breakers and self._delivery.blocked_by_breaker(txn, progress):
            # The step stays unsent: if the transaction aborts meanwhile, there is nothing to undo.
            return
        if txn.fault and (before := txn.fault.attempts.get(step.name, 0)) > progress.attempt:
            # Attempt numbers keep increasing, but the earlier attempts do not count towards a
            # limit.
            progress.attempt = progress.answered_attempt = progress.polls = before
            progress.first_sent_ms = self._call.now_ms
        if isinstance(step, StagedStep):
            progress.request = step.request
        else:
            try:
                progress.request = build_request(txn, step, self._call)
            except MisledError:
                self._executions.restart(txn, Caution.STRICT)
                return
            except BuilderError as error:
                self.conclude(txn, partial(self._abort_for_builder, txn, progress, error))
                return
        txn.move_step(progress, _SEND_PREPARE)
        if is_locking:
            self._executions.add_step(txn, progress)
        self._delivery.send(txn, progress)

    def on_vote(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        """Handle a reply to the prepare of a compensating step."""
        if txn.state is not _PREPARING or txn.deciding is not None:
            return
        status = reply.status
        if status is _YES:
            self._service_limits.on_answer(progress, reply.attempt, self._call.now_ms)
            txn.move_step(progress, _VOTE_YES)
            txn.set_result(progress, reply.result)
            progress.due_ms = NEVER_MS
            self.on_yes(txn, progress)
        elif status in REFUSALS:
            self._service_limits.on_answer(progress, reply.attempt, self._call.now_ms)
            self._fail_step(txn, progress, reply.code or ErrorCode.VIOLATION, reply.message)
        else:
            self.on_transient(txn, progress, reply)

    def conclude(self, txn: Transaction, conclusion: Callable[[], None]) -> None:
        """End a transaction on its results, as soon as the votes of its locking steps are final."""
        execution = txn.execution
        if execution is None:
            conclusion()
            return
        # An earlier conclusion has priority, because later steps may rest on a refused one.
        execution.conclusion = conclusion = execution.conclusion or conclusion
        if is_conclusive(execution):
            execution.conclusion, execution.is_concluding = None, True
            conclusion()
            execution.is_concluding = False

    def conclude_refusal(self, txn: Transaction, progress: StepProgress) -> None:
        assert progress.refusal is not None
        self.conclude(txn, partial(self._fail_step, txn, progress, *progress.refusal))

    def resend(self, txn: Transaction, progress: StepProgress, *, unanswered: bool) -> None:
        is_waiting = not unanswered and (progress.is_out_of_turn or txn.lock_wait_of(progress))
        if progress.execution and (progress.has_voted or is_waiting):
            self._executions.remind(txn, progress)
        elif (unanswered or progress.working) and progress.step.prepare_retry.exhausted(
            progress.attempt - progress.polls
        ):
            self._fail_step(txn, progress, ErrorCode.SERVICE_UNAVAILABLE, _unavailable(progress))
        elif not (unanswered and progress.execution and self._gives_way(txn, progress)):
            self._delivery.resend(txn, progress, unanswered=unanswered)

    def time_out(self, txn: Transaction, progress: StepProgress) -> None:
        message = f"timed out while {_waited_for(txn, progress)}"
        if progress.error_code:
            message += f"; last: {progress.error_code}: {progress.error_message}"
        self._fail_step(txn, progress, ErrorCode.TIMEOUT, clipped(message))

    def on_deadline(self, txn: Transaction) -> None:
        """Abort a transaction whose deadline has passed, or that has held locks for too long.

        A transaction without a caller is given more time or is parked instead, unless it has polled
        on `NotYet` until a deadline that its saga sets explicitly.
        """
        # Find the steps that were sent or are being held back.
        pending = [p for p in txn.steps.values() if p.due_ms < NEVER_MS]
        # Blame the timeout on an abandoned step's rollback only if a prepare was waiting for that
        # rollback.
        pending = [p for p in pending if p.phase is not Phase.FINISHING] or pending
        code, message, blamed = _timeout_of(txn, pending, self._call.now_ms)
        is_intended = (
            any(polls_since_ms(txn, p) for p in pending) and txn.saga and txn.saga.has_own_deadline
        )
        if is_intended or not (txn.has_no_caller and txn.parks_on_fault):
            self._decisions.decide_abort(txn, code, message, blamed)
        elif blamed is not None and self._is_stuck(txn, pending):
            self._decisions.hold_for_outage(txn, blamed, message)
        else:
            now_ms = self._call.now_ms
            txn.deadline_ms = now_ms + txn.duration_ms
            if txn.execution is not None and txn.execution.expires_ms <= now_ms:
                txn.execution.expires_ms = now_ms + LOCK_MS_MAX

    def on_transient(self, txn: Transaction, progress: StepProgress, reply: Reply) -> None:
        if reply.status is Status.WORKING:
            self._attempts.on_working(txn, progress, reply)
        elif reply.attempt == progress.attempt:
            self._attempts.note_transient(txn, progress, reply)
            self._retry_prepare(txn, progress, reply)
            self._executions.give_way_if_stalled(txn)

    def proceed(self, txn: Transaction) -> None:
        """Send the steps that are ready, or conclude. A flow's function starts from the top."""
        if txn.flow is not None:
            self.flows.start(txn)
        elif txn.votes_missing:
            self._prepare_ready(txn, self._executions.unblocked(txn))
        else:
            self.conclude(txn, partial(self._commit_saga, txn))

    def on_yes(self, txn: Transaction, progress: StepProgress) -> None:
        """Decide COMMIT if all of a saga's steps have voted; otherwise prepare the next steps."""
        if txn.flow is not None:
            answer = StepAnswer(progress.step.name, progress.result or b"")
            self.flows.on_answer(txn, progress, answer)
            return
        saga, execution = txn.saga, txn.execution
        assert saga is not None
        if execution is None and not txn.votes_missing:
            self._commit_saga(txn)
        elif not txn.votes_missing:
            self.conclude(txn, partial(self._commit_saga, txn))
        elif execution is not None and execution.stalled is progress:
            self._executions.resume(txn)
        elif execution is None or not (execution.stalled or self._executions.plan_of(saga).gated):
            self._prepare_ready(txn, saga.dependents[progress.step.name])
        else:
            self.proceed(txn)

    def _is_stuck(self, txn: Transaction, pending: list[StepProgress]) -> bool:
        """Whether a late transaction should give up its slot and its locks by being parked.

        A pause, or a day of `NotYet`, is no sign of trouble. A flow that waits for the log cannot
        be parked, because a retry would propose its stage a second time.
        """
        if (txn.flow and txn.flow.staging is not None) or not holds_up(txn, pending[0]):
            return False
        if txn.execution is not None and txn.execution.expires_ms <= self._call.now_ms:
            return True
        day_ago_ms = self._call.wall_ms - DEADLINE_MS_MAX
        return any(
            since_ms <= day_ago_ms
            if (since_ms := polls_since_ms(txn, one))
            else one.step.service not in self._delivery.paused
            for one in pending
        )

    def _commit_saga(self, txn: Transaction) -> None:
        assert txn.saga is not None
        decided = Decided(
            txn.id,
            Decision.COMMIT,
            self._call.wall_ms,
            outline=txn.saga.outline,
            execution=txn.execution_number,
            flow=_results_to_log(txn) if txn.begun.start_ms else None,
        )
        self._decisions.decide(txn, decided)

    def _abort_for_builder(
        self, txn: Transaction, progress: StepProgress, error: BuilderError
    ) -> None:
        message = self._attempts.log_builder_error(txn, progress, error)
        self._decisions.on_fault(txn, ErrorCode.BUILDER_FAILED, message, progress)

    def _prepare_ready(self, txn: Transaction, steps: Iterable[Step]) -> None:
        execution = txn.execution
        for step in steps:
            is_over = execution and (execution.conclusion or txn.execution is not execution)
            if is_over or not txn.may_prepare:
                return
            progress = txn.steps[step.name]
            if progress.phase is _WAITING and progress.due_ms == NEVER_MS and is_ready(txn, step):
                self.send(txn, progress)

    def _gives_way(self, txn: Transaction, progress: StepProgress) -> bool:
        """Give way if others need the locks while a locking step keeps timing out."""
        execution = execution_of(txn)
        if progress.attempt < 2 or not (execution.is_contested or execution.watchers):  # noqa: PLR2004 - one timeout may be a lost message
            return False
        progress.answered_attempt = progress.attempt
        progress.error_code = progress.error_code or ErrorCode.UNAVAILABLE
        progress.error_message = progress.error_message or "the service does not answer"
        self._delivery.retry_at(txn, progress, progress.step.prepare_retry.attempt_timeout_ms)
        return self._executions.give_way_if_stalled(txn)

    def _fail_step(self, txn: Transaction, progress: StepProgress, code: str, message: str) -> None:
        """Abort the transaction because a step failed, or let a flow continue without the step.

        A flow cannot continue without a locking step, because a service runs no further step of an
        entry after a refusal.
        """
        txn.move_step(progress, StepEvent.FAIL)
        if code in _MISFITS and txn.parks_on_fault:
            self._decisions.hold_for_service(txn, progress, f"{code}: {message}")
            return
        if txn.flow is None or progress.step.service in self._serializable:
            self._decisions.decide_abort(txn, code, message, progress)
            return
        self._delivery.withdraw(txn, progress)
        self.flows.on_answer(txn, progress, StepAnswer(progress.step.name, b"", str(code), message))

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
        if self._decisions.hold_if_failing(txn, progress):
            return
        delay_ms = policy.delay_ms(progress.attempt, f"{txn.id}/{progress.step.name}")
        self._delivery.retry_at(txn, progress, max(delay_ms, reply.retry_after_ms))


def _timeout_of(
    txn: Transaction, pending: list[StepProgress], now_ms: int
) -> tuple[ErrorCode, str, StepProgress | None]:
    """Explain why a transaction is late, and return the step to blame."""
    if now_ms < txn.deadline_ms:
        why = describe_hold(txn)
    elif failing := next((p for p in pending if p.error_code), None):
        return ErrorCode.SERVICE_UNAVAILABLE, _unavailable(failing), failing
    else:
        why = f"not decided within {txn.duration_ms} ms"
    # No step is pending if the saga is not deployed.
    first = next(filter(txn.lock_wait_of, pending), pending[0] if pending else None)
    waits = f" while {_waited_for(txn, first)}" if first else ""
    return ErrorCode.TIMEOUT, why + waits, first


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
        return f"{text}, which was waiting for an external system (calls: {calls})"
    return f"{text}: {txn.waits[progress.step.name].reason}" if progress.waits else text


def _results_to_log(txn: Transaction) -> FlowEnd | None:
    """Return a delayed saga's results for its COMMIT, or None if they are too large for the log.

    Ledger rows expire by the age of their transaction, which includes the delay. The ledgers may
    therefore lose the results long before the log forgets the key.
    """
    answers = [StepAnswer(name, one.result) for name, one in txn.steps.items() if one.result]
    return FlowEnd(answers) if sum(len(one.result) for one in answers) <= FLOW_BYTES_MAX else None
