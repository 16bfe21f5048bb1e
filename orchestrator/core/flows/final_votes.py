"""Keeps a flow from acting on the votes of its locking steps until those votes are final.

In a chain, a vote may rest on an undecided transaction, and may yet be replaced; see `chains`. A
flow may send further locking steps on such a vote. Before it ends, it must *conclude*: wait until
no vote can change. Before a call or a wait, it must *freeze* its execution.

A flow with databases is in no chain, so it normally passes through here without waiting.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import cast

from msgspec.structs import replace

from raytx.orchestrator.core.commit.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.flows.moves import Commit, Fail, Next, Send, Sleep
from raytx.orchestrator.core.flows.run import FlowRun
from raytx.orchestrator.core.flows.step_answers import flow_of
from raytx.orchestrator.core.locks.chains import conclude, may_be_misled, rests_on_others
from raytx.orchestrator.core.locks.locking_steps import execution_of
from raytx.orchestrator.core.policy import isolation
from raytx.orchestrator.core.state.execution import Execution
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.records import FlowEnd, Staged, StepAnswer


class FinalVotes:
    """`obey` carries out what a flow's function has asked for."""

    def __init__(self, protocol: TwoPhaseCommit, obey: Callable[[Transaction, Next], None]) -> None:
        self._call = protocol.call
        self._chains = protocol.executions.chains
        self._obey = obey
        # The flows whose latest transaction was frozen. Their next transaction runs alone.
        self._freezing: set[str] = set()

    def obey_when_final(self, txn: Transaction, execution: Execution, following: Next) -> None:
        """Obey a flow that has sent locking steps: now, later, or not at all if it runs again."""
        if isinstance(following, Commit | Fail):
            # The function may have crashed only because it saw a part of another transaction.
            if isinstance(following, Fail) and following.is_fault and may_be_misled(execution):
                self._call.enforce(txn, isolation.MISLED_CODE)
                return
            self._remember_pattern(txn, freezes=execution.is_frozen)
            conclude(txn, partial(self._obey, txn, following))
        elif isinstance(following, Send) and following.steps and following.steps[0].locking:
            # A database's transaction stays open during a call, so the same execution goes on.
            if txn.databases and execution.is_frozen:
                execution.thaw()
            self._obey(txn, following)
        else:
            self._freeze_for(txn, execution, following)

    def expects_freeze(self, txn: Transaction) -> bool:
        return txn.begun.flow in self._freezing and not txn.holds.is_holding

    def freeze_for_stage(self, txn: Transaction, record: Staged) -> Staged:
        """Freeze the execution if a stage rests on its votes, and return the stage to log."""
        if record.replaces is not None:
            self._chains.freeze(execution_of(txn))
        if record.part is None:
            return record
        execution = execution_of(txn)
        self._chains.freeze(execution)
        return replace(record, part=replace(record.part, execution=execution.number))

    def _freeze_for(self, txn: Transaction, execution: Execution, following: Send | Sleep) -> None:
        """Make the votes final before a call, a wait or the end of a part can rest on them."""
        if not execution.is_frozen:
            self._remember_pattern(txn, freezes=True)
            if execution.carried_bytes or rests_on_others(execution):
                self._call.enforce(txn, isolation.NEEDS_STORED_VOTES)
                return
            self._chains.freeze(execution)
        self._obey(txn, following)

    def _remember_pattern(self, txn: Transaction, *, freezes: bool) -> None:
        """Record whether a flow waits or sends compensating steps after its first part."""
        if txn.holds.is_holding:
            return
        if freezes:
            self._freezing.add(txn.begun.flow)
        elif self._freezing:
            self._freezing.discard(txn.begun.flow)


def resume(call: CoreCall, txn: Transaction, run: FlowRun, answers: list[StepAnswer]) -> Next:
    """Give a flow's function its answers. It gets less CPU time if they may be inconsistent."""
    if txn.execution is not None and may_be_misled(txn.execution):
        return run.answer_speculatively(answers, call.wall_ms)
    return run.answer(answers, call.wall_ms)


def resume_with(
    call: CoreCall, txn: Transaction, run: FlowRun, failed: dict[str, StepAnswer]
) -> Next:
    """Resume the function before all its steps have voted. `failed` must cover the rest."""
    answers = [failed.get(name) or answer for name, answer in flow_of(txn).answers.items()]
    return resume(call, txn, run, cast("list[StepAnswer]", answers))


def without_unsettled_results(txn: Transaction, end: FlowEnd) -> FlowEnd:
    """Leave the results that rest on undecided transactions out of an ABORT."""
    execution = txn.execution
    if execution is None or execution.is_concluding:
        return end
    # While an execution is suspended, the function has the answers of the previous one.
    if not (execution.stalled or execution.has_changed or rests_on_others(execution)):
        return end
    locking = {step.name for step in end.locking}
    return replace(end, answers=[answer for answer in end.answers if answer.step not in locking])
