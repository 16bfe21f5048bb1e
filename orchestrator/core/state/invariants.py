"""The invariants of an open transaction.

The simulator checks them after every event. That is too slow for a running shard.
"""

from __future__ import annotations

from collections.abc import Iterator

from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.state.states import Phase, RunState
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import StepCounts, Transaction
from raytx.wire.records import TransactionState

# Enum members are bound to globals for speed; see `two_phase_commit`.
_PREPARING = TransactionState.PREPARING
_FINISHING = Phase.FINISHING


def check_transaction(txn: Transaction) -> None:
    """Raise `InvariantViolation` unless the counters and states agree with the steps."""
    counted = StepCounts(votes_in_log=txn.counts.votes_in_log)
    for progress in txn.steps.values():
        counted.add(progress)
    if counted != txn.counts:
        raise txn.violation(f"it has {txn.counts}, but the steps give {counted}")
    for is_true, invariant in _invariants(txn):
        if not is_true:
            raise txn.violation(f"this invariant is broken: {invariant}")


def _invariants(txn: Transaction) -> Iterator[tuple[bool, str]]:
    yield from _invariants_of_states(txn)
    yield from _invariants_of_steps(txn)
    if txn.deciding is not None:
        yield txn.driver.due_ms(txn) == NEVER_MS, "a proposal leaves the driver no timer"
    if txn.decided is not None or txn.plan is not None:
        return
    execution = txn.execution
    if execution is not None and txn.deciding is None:
        unvoted = sum(not progress.has_voted for progress in execution.sent)
        yield execution.unvoted == unvoted, "unvoted is counted"
        yield not (execution.is_frozen and execution.unsettled), "frozen votes are final"
    yield from txn.driver.invariants(txn)


def _invariants_of_states(txn: Transaction) -> Iterator[tuple[bool, str]]:
    phases = [progress.phase for progress in txn.steps.values()]
    if txn.decided is None:
        yield txn.state is _PREPARING, "only a decision changes the state"
    else:
        yield txn.deciding is None, "no proposal remains after the decision"
    if txn.run_state is RunState.NEW and any(phases):
        execution = txn.execution
        stores_votes = execution and execution.caution and execution.sent
        yield txn.is_early and not stores_votes, "nothing is stored before Begun"
    if txn.run_state is RunState.PARKED:
        yield txn.decided is None, "a decided transaction is not parked"
        yield Phase.SENT not in phases, "a parked transaction awaits no vote"


def _invariants_of_steps(txn: Transaction) -> Iterator[tuple[bool, str]]:
    yield txn.waits.keys() <= txn.steps.keys(), "only its own steps wait"
    has_parked_step = any(progress.parked for progress in txn.steps.values())
    yield txn.may_be_parked or not has_parked_step, "may_be_parked covers every parked step"
    has_proposed = txn.deciding is not None or (
        txn.decided is None and txn.driver.awaits_stage(txn)
    )
    for progress in txn.steps.values():
        may_rest = progress.due_ms < NEVER_MS or _may_rest(txn, progress)
        yield may_rest, "a step without a timer has a reason to wait"
        if has_proposed and progress.phase < _FINISHING and progress is not txn.delegated:
            is_idle = progress.due_ms == progress.timeout_ms == NEVER_MS
            yield is_idle, "no prepare has a timer while a decision or stage is on its way"


def _may_rest(txn: Transaction, progress: StepProgress) -> bool:
    """Whether a step has a reason to be without a timer."""
    if progress.phase is Phase.SENT:
        return progress.has_voted or not txn.is_undecided
    # In the other phases, a step waits for other steps or for the decision.
    return progress.phase is not _FINISHING or progress.parked or txn.ended
