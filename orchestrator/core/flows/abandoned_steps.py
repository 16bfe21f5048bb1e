"""Rolls back the steps that a flow has abandoned, without waiting for its decision.

A step is rolled back only after a durable stage names it as abandoned, so that no succeeding shard
can commit the step. The flow continues meanwhile. Its later steps at the same service wait, because
the old hold might cause them to be refused. Each stage records the rollbacks acknowledged since the
previous stage. The remaining rollbacks are resent after a restart or wake, and in reply to a
service's inquiry. With `RollbackOrder.REVERSED`, earlier stages wait for that wake.
"""

from __future__ import annotations

from msgspec.structs import replace

from raytx.orchestrator.core.commit.direct_order import newest_undos
from raytx.orchestrator.core.flows.moves import Commit, Fail, Next
from raytx.orchestrator.core.flows.progress import FlowProgress, StagedStep, logged_answers
from raytx.orchestrator.core.state.states import Phase
from raytx.orchestrator.core.state.step_progress import StepProgress, handlers_of
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.orchestrator.wire.records import UNANSWERED, Staged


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
