"""Rolls back the steps that a flow has abandoned, without waiting for its decision.

A step is rolled back only after a durable stage names it as abandoned, so that no succeeding shard
can commit the step. The flow continues meanwhile. Each stage records the rollbacks acknowledged
since the previous stage. The remaining rollbacks are resent after a restart or wake, and by
`sleepers_rollbacks` while the flow sleeps.

A later step waits for a rollback at its own service, because the old hold might cause it to be
refused. But if that rollback is itself waiting for another service, the step *passes* it as soon as
that service fails or is slow.

An operator can resolve a rollback that has failed. It then delays nothing, but is still sent until
the service's ledger has recorded the resolution.
"""

from __future__ import annotations

from collections.abc import Callable, Container

from msgspec.structs import replace

from raytx.orchestrator.core.commit.direct_order import newest_undos
from raytx.orchestrator.core.commit.rollback_order import (
    delays_earlier_steps,
    note_unsent,
    stage_of,
    waits_for_stage,
)
from raytx.orchestrator.core.commit.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.core.flows.moves import Commit, Fail, Next
from raytx.orchestrator.core.flows.progress import FlowProgress, StagedStep, logged_answers
from raytx.orchestrator.core.flows.step_answers import flow_of
from raytx.orchestrator.core.policy import failures, rollbacks
from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.state import views
from raytx.orchestrator.core.state.snapshots import step_facts
from raytx.orchestrator.core.state.states import Phase, RunState
from raytx.orchestrator.core.state.step_progress import StepProgress, handlers_of
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.records import UNANSWERED, Staged


class AbandonedSteps:
    """Sends the rollbacks, and continues whatever waits for them. `log_stage` is the driver's."""

    def __init__(
        self, protocol: TwoPhaseCommit, log_stage: Callable[[Transaction, Staged], None]
    ) -> None:
        self._call = protocol.call
        self._protocol = protocol
        self._log_stage = log_stage

    def roll_back(self, txn: Transaction) -> None:
        for progress in rollbacks_due(txn, flow_of(txn)):
            self._protocol.finishing.roll_back_abandoned(txn, progress)

    def on_reply(self, txn: Transaction, progress: StepProgress, code: str) -> None:
        """Continue the rollbacks, steps or sleep that were waiting for an abandoned step."""
        flow = flow_of(txn)
        note_reply(flow, progress, code)
        if txn.deciding is not None:
            return
        service = progress.step.service
        is_stuck = code and delays_earlier_steps(progress)
        passed = pass_blocked_rollbacks(txn, flow) if is_stuck else set()
        is_running = not flow.awaits_rollbacks
        self._continue(txn, {service, *passed})
        if is_running and any(one.timeout_ms == NEVER_MS for one in _delayed_steps(txn, {service})):
            verdict = failures.on_raising_handler(views.standing(txn), step_facts(txn, progress))
            self._call.enforce(txn, verdict)

    def limit_wait(self, txn: Transaction, limit_ms: int) -> None:
        """Set the timer of a wait for rollbacks, which may be waiting for a silent service."""
        flow = flow_of(txn)
        if any(txn.steps[name].phase < Phase.FINISHING for name in flow.unreleased):
            end_ms = rollbacks.end_of_wait_ms(self._call.now_ms, limit_ms)
            flow.passes_rollbacks_ms = min(flow.passes_rollbacks_ms, end_ms)
            self._protocol.delivery.arm(txn, flow.passes_rollbacks_ms)

    def on_wait_over(self, txn: Transaction) -> None:
        flow = flow_of(txn)
        flow.passes_rollbacks_ms = NEVER_MS
        self._continue(txn, pass_blocked_rollbacks(txn, flow))

    def sleep_after_rollbacks(self, txn: Transaction, record: Staged) -> None:
        """Log a flow's wait, but first give its pending rollbacks a short time to finish."""
        flow = flow_of(txn)
        if not flow.unreleased:
            self.sleep(txn, record)
            return
        flow.sleep = record
        flow.due_ms = rollbacks.end_of_wait_ms(self._call.now_ms, txn.expires_ms)
        self._protocol.delivery.arm(txn, flow.due_ms)

    def sleep(self, txn: Transaction, record: Staged) -> None:
        flow = flow_of(txn)
        flow.sleep = None
        flow.due_ms = 0
        self._protocol.trials.end_trial(txn)
        self._protocol.parking.clear_fault(txn)
        self._log_stage(txn, replace(record, has_rollbacks=True) if flow.unreleased else record)

    def _continue(self, txn: Transaction, services: Container[str]) -> None:
        """Send the next rollbacks, and the steps at these services that need not wait any more."""
        flow = flow_of(txn)
        # A flow that stands aside counts as waiting only once its rollbacks are done.
        if txn.holds.aside is not None:
            self._protocol.attempts.review_waits(txn)
        if flow.awaits_rollbacks:
            txn.driver.proceed(txn)
            return
        self.roll_back(txn)
        if flow.sleep is not None and not flow.unreleased:
            self.sleep(txn, flow.sleep)
        for progress in _delayed_steps(txn, services):
            if not must_wait(txn, flow, progress.step.service):
                self._protocol.prepares.send(txn, progress)


def rollbacks_due(txn: Transaction, flow: FlowProgress) -> list[StepProgress]:
    """Return the abandoned steps to roll back now; see `rollback_order` and `direct_order`."""
    steps = [txn.steps[name] for name in flow.unreleased]
    note_unsent(steps)
    if flow.records.rolls_back_in_reverse:
        delaying = filter(delays_earlier_steps, steps)
        latest = max((stage_of(progress.step) for progress in delaying), default=0)
        steps = [progress for progress in steps if not waits_for_stage(progress, latest)]
    elif txn.has_direct_steps:
        undos = [one for one in steps if handlers_of(one.step) and not one.resolved]
        steps = [progress for progress in steps if progress not in undos] + newest_undos(undos)
    return [one for one in steps if one.phase < Phase.FINISHING and not _meets_own_locks(txn, one)]


def release_rollback(protocol: TwoPhaseCommit, txn: Transaction, step: str) -> None:
    """Apply a statement to a rollback that is not parked. Nothing else is sent or retried."""
    txn.trouble.note_lookup(protocol.call.wall_ms, [step])
    # The log has ended the wait in the write that stored the statement.
    txn.trouble.end_rollback_wait(step)
    progress = txn.steps.get(step)
    if progress is not None and progress.phase is Phase.FINISHING:
        progress.set_under_way(is_under_way=True)
        protocol.retry_step(txn, progress, by_operator=True)


def is_rollback_failing(txn: Transaction, step: str) -> bool:
    """Whether an undecided transaction has abandoned the step, and its rollback has failed."""
    progress = txn.steps.get(step)
    if progress is None or txn.decided is not None:
        return False
    is_answered = progress.phase is Phase.FINISHING and progress.answered_attempt > 0
    has_failed = is_answered and progress.error_code not in ("", UNANSWERED)
    return has_failed or txn.trouble.has_forgotten_key(step)


def resolve_rollback(protocol: TwoPhaseCommit, txn: Transaction, progress: StepProgress) -> None:
    """Tell the service of a resolution before the decision, and send whatever has waited."""
    protocol.finishing.rollback_waits.end_wait(txn, progress.step.name)
    progress.note_error("")
    if progress.phase is Phase.FINISHING:
        protocol.retry_step(txn, progress, by_operator=True)
    if txn.run_state is not RunState.QUEUED:
        txn.driver.on_rollback_reply(txn, progress, "")


def pass_blocked_rollbacks(txn: Transaction, flow: FlowProgress) -> set[str]:
    """Stop waiting for the rollbacks that wait for other services, and return their services."""
    passed = set[str]()
    if not flow.records.rolls_back_in_reverse:
        return passed
    steps = [txn.steps[name] for name in flow.unreleased]
    # The latest stage with a rollback, by service. A rollback that the new steps of its service do
    # not wait for counts as that of another service, and is listed under None.
    latest: dict[str | None, int] = {}
    for progress in filter(delays_earlier_steps, steps):
        step = progress.step
        service = step.service if flow.unreleased[step.name] else None
        latest[service] = max(latest.get(service, 0), stage_of(step))
    for progress in steps:
        step = progress.step
        others = (stage for service, stage in latest.items() if service != step.service)
        if progress.phase < Phase.FINISHING and waits_for_stage(progress, max(others, default=0)):
            flow.unreleased[step.name] = False
            passed.add(step.service)
    return passed


def _meets_own_locks(txn: Transaction, progress: StepProgress) -> bool:
    """Whether an undo could block on the rows of the `transact_` steps that have passed it."""
    step = progress.step
    is_passed_undo = handlers_of(step) and not flow_of(txn).unreleased[step.name]
    return bool(is_passed_undo and txn.execution and step.service in txn.execution.entries)


def _delayed_steps(txn: Transaction, services: Container[str]) -> list[StepProgress]:
    """Return the awaited steps that are unsent, and that no timer will send."""
    return [
        progress
        for progress in map(txn.steps.get, flow_of(txn).answers)
        if progress and progress.phase is Phase.WAITING and progress.due_ms == NEVER_MS
        if progress.step.service in services
    ]


def given_up_by(following: Next, flow: FlowProgress) -> list[tuple[StagedStep, bool]]:
    """Return the steps that a new stage or COMMIT abandons, and whether each one was refused."""
    if isinstance(following, Commit):
        finished = {*following.commits, *flow.records.abandoned()}
        answers = following.end.answers
        names = {step.name for step in flow.logged_steps()} - finished
    elif isinstance(following, Fail) or not (following.record and following.record.abandoned):
        return []
    else:
        names = set(following.record.abandoned)
        answers = following.record.answers
    refused = {
        answer.step for answer in answers if answer.code and not answer.code.startswith("E_")
    }
    return [(step, step.name in refused) for step in flow.logged_steps() if step.name in names]


def reached_by(following: Next, flow: FlowProgress) -> set[str]:
    """Name the calls that no earlier stage has abandoned, with those of a new stage or COMMIT."""
    names = {step.name for step in flow.logged_steps()}.difference(flow.records.abandoned())
    if isinstance(following, Commit):
        names.update(step.name for step in following.end.performs)
    elif not isinstance(following, Fail) and following.record is not None:
        names.update(step.name for step in following.record.steps)
    return names


def note_reply(flow: FlowProgress, progress: StepProgress, code: str) -> None:
    """Record a service's reply to a rollback, even if the rollback is not finished yet."""
    name = progress.step.name
    if progress.phase is Phase.DONE:
        del flow.unreleased[name]
        flow.released.append(name)
    elif flow.unreleased[name] and not handlers_of(progress.step):
        # A step that did not vote yes has no known hold, so the flow's fallback step does not wait
        # for the rollback. Waiting could take long: the provider may be down, or a cancelled call
        # may take a minute to settle.
        answer = next(
            (answer for answer in logged_answers(flow.records) if answer.step == name), None
        )
        # A replaced step has no answer if the shard has lost it, but may have voted yes.
        # If it has not, its service reports with this code that the first undo has returned.
        flow.unreleased[name] = code != UNANSWERED if answer is None else not answer.code


def must_wait(txn: Transaction, flow: FlowProgress, service: str) -> bool:
    """Whether a new step at this service must wait for an unfinished rollback."""
    if txn.deciding is not None:
        # Nothing would send a decider's seal later, and no deadline would end its wait.
        return False
    return any(
        delays and txn.steps[name].step.service == service
        for name, delays in flow.unreleased.items()
    )


def with_released(flow: FlowProgress, record: Staged) -> Staged:
    """Add the acknowledged rollbacks to a stage that is about to be logged."""
    released = flow.released
    flow.released = []
    return replace(record, released=released)
