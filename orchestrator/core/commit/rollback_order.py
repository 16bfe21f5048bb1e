"""The order in which a flow's steps are undone: the latest stage goes first.

The steps of one stage ran in parallel, and are undone in parallel. A rollback delays those of
earlier stages until it is acknowledged, or an operator has resolved it, even while it is parked.
A step that has nothing to undo neither waits nor delays. Neither does a locking step, which belongs
to no stage.

With `RollbackOrder.PARALLEL`, only the order within each database remains; see `direct_order`.
A `Saga` follows its declared dependencies instead; see `sagas/driver`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, cast

from raytx.orchestrator.core.flows.progress import UNLOGGED, StagedStep
from raytx.orchestrator.core.state.states import Phase
from raytx.orchestrator.core.state.step_progress import AnyStep, StepProgress, handlers_of
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.direct_steps import is_kept
from raytx.wire.records import Decided, Staged, StepAnswer
from raytx.wire.step_names import StepKind

# A turn is given up after the steps that it protects, but delays no step itself.
_WAITING_KINDS: Final = StepKind.HANDLER, StepKind.TURN


def plan(txn: Transaction, stages: list[Staged], decided: Decided) -> LatestStageFirst | None:
    """Return the order of the steps that a decision does not commit, if there are any."""
    commits = set(decided.commits or ())
    undone = [step.name for stage in stages for step in stage.steps if step.name not in commits]
    if not undone:
        return None
    note_unsent(map(txn.steps.__getitem__, undone))
    note_refusals(txn, decided.flow.answers if decided.flow else ())
    return LatestStageFirst(stages, undone)


class LatestStageFirst:
    """Follows the rollbacks of a decided flow. `undone` names their steps, oldest first."""

    def __init__(self, stages: list[Staged], undone: list[str]) -> None:
        self._stages = stages
        self._left = undone

    def must_wait(self, txn: Transaction, progress: StepProgress) -> bool:
        return waits_for_stage(progress, self._current_stage(txn))

    def freed_by(self, txn: Transaction, step: AnyStep) -> Iterable[str]:
        if UNLOGGED < (stage := self._current_stage(txn)) < stage_of(step):
            return [step.name for step in self._stages[stage].steps]
        return ()

    def _current_stage(self, txn: Transaction) -> int:
        while self._left:
            progress = txn.steps[self._left[-1]]
            if delays_earlier_steps(progress):
                return stage_of(progress.step)
            self._left.pop()
        return UNLOGGED


def delays_earlier_steps(progress: StepProgress) -> bool:
    """Judge a step that is being undone. Once the answer is no, it stays so."""
    return progress.step_kind is StepKind.HANDLER and _has_undo(progress)


def waits_for_stage(progress: StepProgress, stage: int) -> bool:
    """Whether a step's rollback must wait for one of this stage."""
    is_earlier = UNLOGGED < stage_of(progress.step) < stage
    return is_earlier and progress.step_kind in _WAITING_KINDS and _has_undo(progress)


def has_only_rollbacks_left(txn: Transaction) -> bool:
    """Whether a committed flow's steps are applied, except for those that it has abandoned."""
    assert txn.decided is not None
    if txn.decided.commits is None or not txn.knows_steps:
        return False
    committed = filter(None, map(txn.steps.get, txn.decided.commits))
    # A turn is given up only after the rollbacks.
    return all(one.phase is Phase.DONE or one.is_applied or one is txn.turn for one in committed)


def stage_of(step: AnyStep) -> int:
    return cast("StagedStep", step).stage


def note_refusal(txn: Transaction, progress: StepProgress, code: str) -> None:
    """Record that a step has had no effect, if this is the code of its handler's `Refused`."""
    # A subflow's child may have aborted, and yet have rollbacks to finish.
    may_be_subflow = txn.definition is None or progress.step.service in txn.subflows.services
    if code and not code.startswith("E_") and not may_be_subflow:
        progress.note_no_effect()


def note_refusals(txn: Transaction, answers: Iterable[StepAnswer]) -> None:
    for answer in answers:
        if answer.code and answer.step in txn.steps:
            note_refusal(txn, txn.steps[answer.step], answer.code)


def note_unsent(steps: Iterable[StepProgress]) -> None:
    """Find the steps that a pause or a circuit breaker has held back until they were given up."""
    for progress in steps:
        if not (progress.attempt or progress.is_inherited or progress.phase >= Phase.FINISHING):
            progress.note_no_effect()


def _has_undo(progress: StepProgress) -> bool:
    return progress.needs_undo and not is_kept(handlers_of(progress.step))
