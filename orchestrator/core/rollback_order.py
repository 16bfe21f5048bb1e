"""Determines which rollbacks must wait for others in a saga with `RollbackOrder.REVERSED`.

A saga's steps are rolled back in the reverse order of `after`, and a flow's steps stage by stage.
Parked rollbacks and locking steps never delay other rollbacks. `has_locks` says whether the app has
locking steps.
"""

from __future__ import annotations

from collections.abc import Iterable

from raytx.orchestrator.core.flows.progress import UNLOGGED, StagedStep
from raytx.orchestrator.core.states import Phase
from raytx.orchestrator.core.transaction import Transaction
from raytx.orchestrator.definitions.saga import Step


def must_wait(txn: Transaction, step: Step | StagedStep, *, has_locks: bool) -> bool:
    """Whether a later step must be rolled back first."""
    if isinstance(step, StagedStep):
        return step.stage < _stage_to_roll_back(txn)
    assert txn.saga is not None
    # A direct successor waits for its own successors, unless it is parked or a locking step.
    may_be_skipped = txn.may_be_parked or has_locks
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


def steps_before(txn: Transaction, step: Step | StagedStep, *, has_locks: bool) -> Iterable[str]:
    """Return the steps whose rollbacks may have been waiting for this step's rollback."""
    # `_stage_to_roll_back` skips parked steps, which are still unsent after a restart.
    if isinstance(step, StagedStep) and txn.flow is not None and not txn.may_be_parked:
        stage = _stage_to_roll_back(txn)
        steps = txn.flow.records.stages[stage].steps if UNLOGGED < stage < step.stage else ()
        return [one.name for one in steps]
    return txn.steps if txn.may_be_parked or has_locks else step.after


def _stage_to_roll_back(txn: Transaction) -> int:
    """The latest stage of a flow with a rollback that is neither acknowledged nor parked."""
    rollbacks = txn.flow.rollbacks if txn.flow else []
    while rollbacks:
        stage, name = rollbacks[-1]
        if txn.steps[name].phase is not Phase.DONE and not txn.steps[name].parked:
            return stage
        rollbacks.pop()
    return UNLOGGED
