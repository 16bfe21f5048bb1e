"""The order in which a decided flow's steps are rolled back: the latest stage goes first."""

from __future__ import annotations

from collections.abc import Iterable
from typing import cast

from raytx.orchestrator.core.commit.direct_order import awaits_operator
from raytx.orchestrator.core.flows.progress import UNLOGGED, StagedStep
from raytx.orchestrator.core.state.states import Phase
from raytx.orchestrator.core.state.step_progress import AnyStep
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.orchestrator.wire.direct_steps import is_kept
from raytx.orchestrator.wire.records import Decided, Staged
from raytx.orchestrator.wire.turns import is_turn


class LatestStageFirst:
    def __init__(self, stages: list[Staged], decided: Decided) -> None:
        commits = set(decided.commits or ())
        self._stages = stages
        steps = (
            (stage.number, step.name)
            for stage in stages
            for step in stage.steps
            if not (is_kept(step.direct) or is_turn(step))
        )
        self._left = [(stage, name) for stage, name in steps if name not in commits]

    def must_wait(self, txn: Transaction, step: AnyStep) -> bool:
        return cast("StagedStep", step).stage < self._current_stage(txn)

    def freed_by(self, txn: Transaction, step: AnyStep) -> Iterable[str]:
        # `_current_stage` skips parked steps, which are still unsent after a restart.
        if txn.may_be_parked:
            return txn.steps
        if UNLOGGED < (stage := self._current_stage(txn)) < cast("StagedStep", step).stage:
            return [step.name for step in self._stages[stage].steps]
        return ()

    def _current_stage(self, txn: Transaction) -> int:
        """The latest stage with a rollback that is neither acknowledged nor left to an operator."""
        while self._left:
            stage, name = self._left[-1]
            progress = txn.steps[name]
            if progress.phase is not Phase.DONE and not awaits_operator(txn, progress):
                return stage
            self._left.pop()
        return UNLOGGED
