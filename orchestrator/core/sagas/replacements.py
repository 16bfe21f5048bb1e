"""Replaces a step of a `Saga` whose locking steps have run again and changed its request.

The log has no requests of sagas, so only the step's service notices the change, and refuses the
step with E_FINGERPRINT. A saga with a caller then aborts. Nobody would submit any other saga again,
so that saga releases its locks, logs a stage that abandons the step and its successors, rolls them
back, and starts over with new names; see `replaced_steps`. `policy/calls.py` has the limits.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from raytx.orchestrator.core.commit.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.core.state.states import Phase
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.orchestrator.definitions.definition import RollbackOrder
from raytx.orchestrator.definitions.replaced_steps import abandoned_steps, as_replaced
from raytx.orchestrator.wire.records import UNANSWERED, Staged
from raytx.orchestrator.wire.replacements import Replacement, plain_name


@dataclass(eq=False)
class SagaReplacements:
    _protocol: TwoPhaseCommit

    def plan(self, txn: Transaction, stale: StepProgress, gated: Collection[str]) -> Staged:
        """Return the stage that would replace a step and its successors.

        `gated` names the steps whose requests a rerun may change.
        """
        saga = txn.definition
        replaced = txn.replacements()
        name = stale.step.name
        assert saga is not None
        names = [n for layer in saga.layers for n in layer if name in (n, *saga.ancestors[n])]
        earlier = {plain_name(n) for stage in replaced.stages for n in stage.abandoned}
        if not earlier.issubset(map(plain_name, names)):
            # The rerun that replaces one of two parallel steps would make the other stale again.
            names = [n for layer in saga.layers for n in layer if n in gated]
        return Staged(
            txn.id,
            (1 if txn.begun.start_ms > 0 else 0) + len(replaced.stages),
            self._protocol.call.wall_ms,
            answers=[],
            steps=[],
            abandoned=[n for n in reversed(names) if not saga.by_name[n].is_performed],
            replaces=Replacement(0, bool(txn.trouble.fault and name in txn.trouble.fault.attempts)),
        )

    def propose(self, txn: Transaction, record: Staged) -> None:
        """Stop the transaction, and log a replacement."""
        replaced = txn.replacements()
        replaced.awaits_stage = True
        replaced.has_reached_limit = False
        for progress in txn.steps.values():
            self._protocol.delivery.withdraw(txn, progress)
        self._protocol.executions.release_idle(txn)
        txn.forget_steps()
        self._protocol.attempts.review_waits(txn)
        self._protocol.call.append(record)

    def on_staged(self, txn: Transaction, record: Staged) -> None:
        replaced = txn.replacements()
        replaced.stages.append(record)
        replaced.awaits_stage = False
        if txn.is_undecided:
            txn.forget_steps()

    def add_abandoned(self, txn: Transaction) -> None:
        """Give a transaction without steps its current definition, and the steps to roll back."""
        assert txn.definition is not None
        replaced = txn.replacements()
        txn.add_definition(as_replaced(txn.definition, replaced.stages))
        steps = abandoned_steps(txn.definition, replaced.stages)
        replaced.delaying = [step.name for step in steps]
        for step in steps:
            # The commit waits for no vote of this step.
            txn.set_result(txn.add_step(step), b"")

    def must_wait(self, txn: Transaction) -> bool:
        """Send the rollbacks that are due, and return whether the saga has to wait for them."""
        assert txn.definition is not None
        replaced = txn.replacements()
        if replaced.awaits_stage:
            return True
        is_ordered = txn.definition.rollback_order is RollbackOrder.REVERSED
        for name in replaced.delaying[: 1 if is_ordered else None]:
            if txn.steps[name].phase < Phase.FINISHING:
                self._protocol.finishing.roll_back_abandoned(txn, txn.steps[name])
        return bool(replaced.delaying)

    def note_reply(self, txn: Transaction, progress: StepProgress, code: str) -> bool:
        """Return whether this reply to a rollback ends the wait for it.

        An unanswered call is undone once more when it can no longer arrive, which may take a
        minute. Its first undo is enough to go on.
        """
        delaying = txn.replacements().delaying
        if progress.step.name in delaying and (progress.phase is Phase.DONE or code == UNANSWERED):
            delaying.remove(progress.step.name)
            return True
        return False
