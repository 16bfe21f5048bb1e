"""Sends the prepares that a driver asks for, and ends the first phase.

The vote of a locking step may have conditions, and may be replaced by a new vote; see
`locking_votes`. A transaction continues on such votes, but *concludes* only when they are final.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from raytx.orchestrator.core.commit.attempts import Attempts
from raytx.orchestrator.core.commit.decisions import Decisions
from raytx.orchestrator.core.commit.delivery import Delivery
from raytx.orchestrator.core.commit.parking import OUTAGES, Parking
from raytx.orchestrator.core.commit.requests import MisledError, build_request, logged_request
from raytx.orchestrator.core.effects import CoreCall
from raytx.orchestrator.core.locks.chains import conclude
from raytx.orchestrator.core.locks.locking_steps import Executions
from raytx.orchestrator.core.state.states import Phase, RunState, StepEvent
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.orchestrator.definitions.saga import BuilderError
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.wire.messages import SEAL, Caution

# These refusals mean that the app's code cannot handle the request, not that a business rule
# rejected it.
_MISFITS = (ErrorCode.INVALID_INPUT, ErrorCode.SERVICE_DEFINITION, ErrorCode.QUARANTINED)
# How often a delayed seal checks whether it may be sent.
SEAL_CHECK_MS = 100
# Enum members are bound to globals for speed; see `two_phase_commit`.
_SEND_PREPARE, _NEW = StepEvent.SEND_PREPARE, RunState.NEW


@dataclass(eq=False)
class Prepares:
    """Moves undecided transactions towards their decision."""

    _call: CoreCall
    _delivery: Delivery
    _attempts: Attempts
    _executions: Executions
    _parking: Parking
    _decisions: Decisions
    # Before a stop or a reload, flows wait for this time instead of preparing their databases.
    seals_from_ms: int = 0

    def send(self, txn: Transaction, progress: StepProgress) -> None:
        """Send a step's first prepare, unless the service's circuit breaker is open."""
        step = progress.step
        is_locking = step.service in self._executions.serializable
        if is_locking and txn.execution is not None and txn.execution.stalled is progress:
            self._executions.resume(txn)
            return
        if txn.run_state is _NEW and txn.execution is not None and txn.execution.caution:
            # A service may store a vote only after Begun is durable, so `TwoPhaseCommit.start`
            # sends this step later. Its timers stop, because a slow log must not make it time out.
            for other in (progress, txn.execution.failed.get(step.name, progress)):
                other.stop_timers()
            self._call.effects.needs_append = True
            return
        if step.operation == SEAL and self._call.now_ms < self.seals_from_ms and not is_sealed(txn):
            self._delivery.retry_at(txn, progress, SEAL_CHECK_MS)
            return
        if self._delivery.service_limits.open_breakers and self._delivery.blocked_by_breaker(
            txn, progress
        ):
            # The step stays unsent: if the transaction aborts meanwhile, there is nothing to undo.
            return
        if txn.fault and (before := txn.fault.attempts.get(step.name, 0)) > progress.attempt:
            progress.skip_attempts(before, self._call.now_ms)
        request = logged_request(step)
        try:
            progress.begin_prepare(
                build_request(txn, step, self._call) if request is None else request
            )
        except MisledError:
            self._executions.restart(txn, Caution.STRICT)
            return
        except BuilderError as error:
            conclude(txn, partial(self._fail_builder, txn, progress, error))
            return
        txn.move_step(progress, _SEND_PREPARE)
        if is_locking:
            self._executions.add_step(txn, progress)
        self._delivery.send(txn, progress)

    def conclude_refusal(self, txn: Transaction, progress: StepProgress) -> None:
        assert progress.vote.refusal is not None
        conclude(txn, partial(self.fail, txn, progress, *progress.vote.refusal))

    def fail(self, txn: Transaction, progress: StepProgress, code: str, message: str) -> None:
        """Give up on a step's vote."""
        txn.move_step(progress, StepEvent.FAIL)
        if code in _MISFITS and txn.parks_on_fault:
            self._parking.park_for_service(txn, progress, f"{code}: {message}")
        elif code in OUTAGES and txn.outlasts_trouble and not progress.has_own_limit:
            # A flow would mistake the outage for a refusal.
            self._parking.park_for_outage(txn, progress, message)
        else:
            txn.driver.on_failure(txn, progress, code, message)

    def _fail_builder(self, txn: Transaction, progress: StepProgress, error: BuilderError) -> None:
        message = self._attempts.log_builder_error(txn, progress, error)
        self._decisions.on_fault(txn, ErrorCode.BUILDER_FAILED, message, progress)


def is_sealed(txn: Transaction) -> bool:
    """Whether a seal has been sent, and has been neither finished nor parked."""
    steps = txn.steps.values() if txn.databases and txn.run_state is not RunState.PARKED else ()
    seals = (
        progress for progress in steps if progress.step.operation == SEAL and not progress.parked
    )
    return any(progress.phase not in (Phase.WAITING, Phase.DONE) for progress in seals)
