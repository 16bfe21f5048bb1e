"""Rolls back the steps that a flow has abandoned, without waiting for its decision.

A step is rolled back only when a durable stage names it, so that no successor can commit it. The
flow goes on meanwhile, except that its later steps at the same service wait, because they might be
refused by the old hold. Each stage records the rollbacks that have been acknowledged since the one
before. The others are sent again after a restart or a wake, and answer a service's inquiry.
"""

from __future__ import annotations

from msgspec.structs import replace

from raytx.orchestrator.core.flows.progress import FlowProgress, StagedStep, logged_answers
from raytx.orchestrator.core.states import Phase
from raytx.orchestrator.core.transaction import StepProgress, Transaction
from raytx.orchestrator.wire.records import Staged


def rollbacks_due(txn: Transaction, flow: FlowProgress) -> list[StepProgress]:
    """The abandoned steps to roll back now; in reverse order, only those of the latest stage."""
    steps = [txn.steps[name] for name in flow.unreleased]
    if flow.rolls_back_in_reverse:
        latest = max(map(_stage_of, steps), default=0)
        steps = [progress for progress in steps if _stage_of(progress) == latest]
    return [progress for progress in steps if progress.phase < Phase.FINISHING]


def note_reply(flow: FlowProgress, progress: StepProgress) -> None:
    """A service has acknowledged a rollback, or said that it is not done yet."""
    name = progress.step.name
    if progress.phase is Phase.DONE:
        del flow.unreleased[name]
        flow.released.append(name)
    elif flow.unreleased[name]:
        # Without a yes vote, no hold is known. Its provider may be down, or a cancelled call may
        # take a minute to settle, and the fallback must wait for neither.
        answers = logged_answers(flow.records)
        flow.unreleased[name] = any(one.step == name and not one.code for one in answers)


def must_wait(txn: Transaction, flow: FlowProgress, service: str) -> bool:
    """Whether a new step at this service has to follow a rollback that is not done."""
    return any(
        holds_up and txn.steps[name].step.service == service
        for name, holds_up in flow.unreleased.items()
    )


def with_released(flow: FlowProgress, record: Staged) -> Staged:
    """Add the acknowledged rollbacks to a stage that is about to be logged."""
    released, flow.released = flow.released, []
    return replace(record, released=released)


def _stage_of(progress: StepProgress) -> int:
    assert isinstance(progress.step, StagedStep)
    return progress.step.stage
