"""Rolls back the steps that a flow has abandoned, without waiting for its decision.

A step is rolled back only after a durable stage names it as abandoned, so that no succeeding shard
can commit the step. The flow continues meanwhile. Its later steps at the same service wait, because
the old hold might cause them to be refused. Each stage records the rollbacks acknowledged since the
previous stage. The remaining rollbacks are resent after a restart or wake, and in reply to a
service's inquiry. With `RollbackOrder.REVERSED`, earlier stages wait for that wake.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from raytx.orchestrator.core.commit.direct_order import newest_undos
from raytx.orchestrator.core.commit.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.core.flows.moves import Commit, Fail, Next
from raytx.orchestrator.core.flows.progress import FlowProgress, StagedStep, logged_answers
from raytx.orchestrator.core.flows.step_answers import flow_of
from raytx.orchestrator.core.policy import failures
from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.state import views
from raytx.orchestrator.core.state.snapshots import step_facts
from raytx.orchestrator.core.state.states import Phase
from raytx.orchestrator.core.state.step_progress import StepProgress, handlers_of
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.records import UNANSWERED, Staged

# How long a flow stays awake to wait for the rollbacks of its abandoned steps.
ROLLBACK_WAIT_MS = 1_000
# It spends at most one in this many parts of its remaining time on that, or it would time out.
ROLLBACK_WAIT_PARTS = 2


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
        service = progress.step.service
        note_reply(flow, progress, code)
        if txn.deciding is not None:
            return
        # A flow that stands aside counts as waiting only once its rollbacks are done.
        if txn.holds.aside is not None:
            self._protocol.attempts.review_waits(txn)
        if flow.awaits_rollbacks:
            txn.driver.proceed(txn)
            return
        self.roll_back(txn)
        if flow.sleep is not None and not flow.unreleased:
            self._sleep(txn, flow.sleep)
        delayed = [
            progress
            for progress in map(txn.steps.get, flow.answers)
            if progress and progress.phase is Phase.WAITING and progress.due_ms == NEVER_MS
            if progress.step.service == service
        ]
        if not must_wait(txn, flow, service):
            for other in delayed:
                self._protocol.prepares.send(txn, other)
        elif any(progress.timeout_ms == NEVER_MS for progress in delayed):
            verdict = failures.on_raising_handler(views.standing(txn), step_facts(txn, progress))
            self._call.enforce(txn, verdict)

    def sleep_after_rollbacks(self, txn: Transaction, record: Staged) -> None:
        """Log a flow's wait, but first give its pending rollbacks a short time to finish."""
        flow = flow_of(txn)
        if not flow.unreleased:
            self._sleep(txn, record)
            return
        flow.sleep = record
        now_ms = self._call.now_ms
        wait_ms = min(ROLLBACK_WAIT_MS, (txn.expires_ms - now_ms) // ROLLBACK_WAIT_PARTS)
        flow.due_ms = now_ms + wait_ms
        self._protocol.delivery.arm(txn, flow.due_ms)

    def on_sleep_due(self, txn: Transaction, record: Staged) -> None:
        flow = flow_of(txn)
        if has_pending_undo(txn, flow):
            # No ledger would ask for this rollback while the flow sleeps.
            flow.due_ms = self._call.now_ms + ROLLBACK_WAIT_MS
            self._protocol.delivery.arm(txn, flow.due_ms)
        else:
            self._sleep(txn, record)

    def _sleep(self, txn: Transaction, record: Staged) -> None:
        flow = flow_of(txn)
        flow.sleep = None
        flow.due_ms = 0
        self._protocol.trials.end_trial(txn)
        self._protocol.parking.clear_fault(txn)
        self._log_stage(txn, record)


def rollbacks_due(txn: Transaction, flow: FlowProgress) -> list[StepProgress]:
    """Return the abandoned steps to roll back now.

    If the flow rolls back in reverse order, only the steps of the latest stage are returned.
    """
    steps = [txn.steps[name] for name in flow.unreleased]
    if flow.records.rolls_back_in_reverse:
        latest = max(map(_stage_of, steps), default=0)
        steps = [progress for progress in steps if _stage_of(progress) == latest]
    if txn.has_direct_steps:
        undos = [progress for progress in steps if handlers_of(progress.step)]
        steps = [progress for progress in steps if progress not in undos] + newest_undos(undos)
    return [progress for progress in steps if progress.phase < Phase.FINISHING]


def has_pending_undo(txn: Transaction, flow: FlowProgress) -> bool:
    """Whether the flow has abandoned a direct step that its database has yet to undo."""
    return any(handlers_of(txn.steps[name].step) for name in flow.unreleased)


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


def _stage_of(progress: StepProgress) -> int:
    assert isinstance(progress.step, StagedStep)
    return progress.step.stage
