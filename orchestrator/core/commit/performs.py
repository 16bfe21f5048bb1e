"""Sends the steps that follow a decision, such as an email after a commit. None is ever undone."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from raytx.orchestrator.core.commit import direct_order
from raytx.orchestrator.core.commit.attempts import Attempts
from raytx.orchestrator.core.commit.delivery import Delivery
from raytx.orchestrator.core.commit.requests import build_request, logged_request
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.policy import after_decision
from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.recovery.quarantine import Trials
from raytx.orchestrator.core.state import views
from raytx.orchestrator.core.state.states import Phase, Trust
from raytx.orchestrator.core.state.step_progress import AnyStep, StepProgress
from raytx.orchestrator.core.state.transaction import Transaction, unknown_results
from raytx.orchestrator.definitions.definition import BuilderError
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.wire.messages import Kind
from raytx.orchestrator.wire.records import TransactionState

# Enum members are bound to globals for speed; see `two_phase_commit`.
_PREPARING = TransactionState.PREPARING
_COMMITTING = TransactionState.COMMITTING
_ABORTING = TransactionState.ABORTING
_WAITING = Phase.WAITING
_SUSPECT = Trust.SUSPECT
_QUARANTINED = Trust.QUARANTINED
_PERFORM = Kind.PERFORM


@dataclass(eq=False)
class Performs:
    """`Finishing` sends each message, and handles its replies like those to a commit."""

    _call: CoreCall
    _delivery: Delivery
    _attempts: Attempts
    _trials: Trials
    _send_finish: Callable[[Transaction, StepProgress, Kind, bytes], None]

    def send_ready(self, txn: Transaction, acknowledged: AnyStep | None = None) -> None:
        """Send each perform whose inputs are known, once the decision is durable.

        The `after_abort` steps wait for the rollbacks. A step is parked if it reads the result of a
        step that an operator resolved, because that result stays unknown. If only one step has
        changed since the last call, pass that step as `acknowledged`.
        """
        if not txn.counts.performs_waiting or txn.state is _PREPARING:
            return
        if txn.state is _ABORTING and not views.is_rolled_back(txn):
            return
        if direct_order.awaits_commits(txn):
            return
        for step in _performs_to_try(txn, acknowledged):
            progress = txn.steps[step.name]
            if progress.phase is not _WAITING or (progress.parked and progress.due_ms != NEVER_MS):
                # A step that an earlier incarnation parked has no due time, so this condition does
                # not skip such a step.
                continue
            if progress.error_code in after_decision.MANUAL_CODES:
                continue
            unknown = unknown_results(txn, step)
            if not unknown:
                self.send(txn, progress)
            elif all(txn.steps[name].resolved for name in unknown):
                self._attempts.meet_obstacle(
                    txn,
                    progress,
                    ErrorCode.SERVICE_UNAVAILABLE,
                    f"this step needs the result of {', '.join(unknown)}, but an operator "
                    "resolved that step, and its service has not reported a result",
                )

    def send(self, txn: Transaction, progress: StepProgress) -> None:
        if (request := logged_request(progress.step)) is None:
            request = self._built(txn, progress)
        if request is not None:
            self._send_finish(txn, progress, _PERFORM, request)

    def _built(self, txn: Transaction, progress: StepProgress) -> bytes | None:
        """Build a perform's request; return None if its builder fails or may not run yet."""
        if txn.definition is None:
            why = f"flow {txn.begun.saga!r} version {txn.begun.version} is not in the deployed app"
            self._attempts.meet_obstacle(txn, progress, ErrorCode.UNKNOWN_SAGA, why)
        elif txn.trust is _SUSPECT:
            self._trials.request(txn)
        elif txn.trust is _QUARANTINED:
            why = "quarantined: no user code runs for this transaction"
            self._attempts.meet_obstacle(txn, progress, ErrorCode.QUARANTINED, why)
        else:
            try:
                return build_request(txn, progress.step, self._call)
            except BuilderError as error:
                message = self._attempts.log_builder_error(txn, progress, error)
                self._attempts.meet_obstacle(txn, progress, ErrorCode.BUILDER_FAILED, message)
                self._delivery.retry_at(txn, progress, progress.step.finish_retry.backoff_ms_max)
        return None


def _performs_to_try(txn: Transaction, acknowledged: AnyStep | None) -> Iterable[AnyStep]:
    # Only a committed `Saga` has an order among its performs that could spare a full search.
    if txn.driver.logs_steps or txn.definition is None or txn.state is not _COMMITTING:
        return [progress.step for progress in txn.steps.values() if progress.step.is_performed]
    if acknowledged is not None and not txn.recovered and not txn.may_be_parked:
        # The results of all prepares are known, so only the direct successors can be ready.
        return txn.definition.followers[acknowledged.name]
    return txn.definition.performs
