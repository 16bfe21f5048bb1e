"""Drives the transactions of a `Saga`, whose definition lists the steps and builds the requests.

Only the ledgers store a saga's results. To report the outcome of a committed transaction that has
ended, the shard sends the commits again. It sends them to the steps that the decision names,
because the saga may have been edited or removed since.

A *delayed* saga sleeps in the log like a flow, and is an ordinary saga from its wake on. Ledger
rows expire by the age of their transaction, which includes the delay. Its COMMIT therefore stores
the results too, unless they are too large.

By default, a step's rollback waits for those of the steps that depend on it, even for parked ones.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import NamedTuple

from pydantic import BaseModel

from raytx.definitions.definition import BuilderError, Definition, Step
from raytx.definitions.lock_plan import LockPlan, lock_plan
from raytx.definitions.replaced_steps import abandoned_steps, as_replaced
from raytx.definitions.saga import Saga, steps_of
from raytx.errors import ErrorCode
from raytx.limits import FLOW_BYTES_MAX
from raytx.orchestrator.core.commit.requests import MisledError, build_request
from raytx.orchestrator.core.commit.rollback_order import note_refusal
from raytx.orchestrator.core.commit.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.core.locks.chains import conclude
from raytx.orchestrator.core.locks.locking_steps import execution_of
from raytx.orchestrator.core.policy import calls, failures, isolation, loss_rules
from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.policy.verdicts import StopReplacing
from raytx.orchestrator.core.recovery.served_requests import may_send_declared
from raytx.orchestrator.core.state import views
from raytx.orchestrator.core.state.driver import Driver, FinishPlan
from raytx.orchestrator.core.state.snapshots import order_facts, step_facts
from raytx.orchestrator.core.state.states import Phase
from raytx.orchestrator.core.state.step_progress import AnyStep, StepProgress
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.messages import OutcomeMessage, OutcomeStatus, StepResult
from raytx.wire.records import (
    UNANSWERED,
    Begun,
    Decided,
    Decision,
    FlowEnd,
    Staged,
    StepAnswer,
    StoredTransaction,
    TransactionState,
)
from raytx.wire.replacements import Replacement, plain_name, unused_name

# Enum members are bound to globals for speed; see `two_phase_commit`.
_WAITING = Phase.WAITING
_YES = Phase.YES
_DONE = Phase.DONE
_COMMIT = Decision.COMMIT
_COMMITTED = OutcomeStatus.COMMITTED
_ALL_AT_ONCE = FinishPlan()


class SagaDriver(Driver[Transaction]):
    """Prepares each step once its predecessors have voted yes. `services` are the deployed ones."""

    def __init__(self, protocol: TwoPhaseCommit, services: Collection[str]) -> None:
        self._call = protocol.call
        self._delivery = protocol.delivery
        self._prepares = protocol.prepares
        self._decisions = protocol.decisions
        self._executions = protocol.executions
        self._services = services
        self._replacements = SagaReplacements(protocol)
        self._plans: dict[Definition, LockPlan] = {}

    def open(
        self,
        begun: Begun,
        definition: Definition | None,
        epoch: int,
        stored: StoredTransaction | None = None,
    ) -> Transaction:
        txn = Transaction(
            begun, definition, epoch, self, begun.duration_ms, stored.woken_ms if stored else 0
        )
        # An ended transaction is opened only for its results, or for steps that were resolved.
        if stored and stored.replacements and (stored.resolved or not stored.ended_ms):
            txn.replacements().stages.extend(stored.replacements)
        self.reset_steps(txn)
        return txn

    def reset_steps(self, txn: Transaction) -> None:
        if txn.definition is not None and txn.replaced is not None:
            self._replacements.add_abandoned(txn)
        elif txn.definition is not None:
            txn.add_definition(txn.definition)

    def definition_of(
        self, stored: StoredTransaction, deployed: Definition | None
    ) -> Definition | None:
        """Return the deployed saga, or a stand-in with the logged steps of an ended commit."""
        if stored.state is not TransactionState.COMMITTED or stored.decided is None:
            return deployed
        outline = stored.decided.outline
        if not outline or (deployed is not None and deployed.outline == outline):
            return deployed
        steps = [step for step in steps_of(outline) if step.service in self._services]
        return Saga(name=stored.begun.flow, input=_NoInput, steps=steps) if steps else None

    def start(self, txn: Transaction) -> None:
        served = txn.lost_run.served
        parking = loss_rules.on_changed_saga(served, _saga_of(txn).by_name) if served else None
        if parking:
            self._call.enforce(txn, parking)
            return
        self._prepare_ready(txn, _saga_of(txn).roots)
        # Arm the deadline after sending the prepares. Their timers are usually due earlier, in
        # which case the deadline needs no timer of its own yet.
        self._delivery.arm(txn, txn.deadline_ms)

    def proceed(self, txn: Transaction) -> None:
        if txn.counts.votes_missing:
            self._prepare_ready(txn, self._unblocked(txn))
        else:
            conclude(txn, partial(self._commit, txn))

    on_settled = proceed

    def replay(self, txn: Transaction) -> None:
        txn.forget_results()
        for progress in execution_of(txn).sent:
            step = progress.step
            assert isinstance(step, Step)
            try:
                if step.after and build_request(txn, step, self._call) != progress.request:
                    break
            except BuilderError:
                break
            except MisledError:
                self._call.enforce(txn, isolation.MISLED_CODE)
                return
            if progress.vote.refusal is not None:
                self._prepares.conclude_refusal(txn, progress)
                return
        else:
            self.proceed(txn)
            return
        self._call.enforce(txn, isolation.CHANGED_VOTE)

    def on_vote(self, txn: Transaction, progress: StepProgress) -> None:
        saga = txn.definition
        execution = txn.execution
        assert saga is not None
        if execution is None and not txn.counts.votes_missing:
            self._commit(txn)
        elif execution is None:
            self._prepare_ready(txn, saga.dependents[progress.step.name])
        elif txn.counts.votes_missing and execution.stalled is progress:
            self._executions.resume(txn)
        elif txn.counts.votes_missing and not (execution.stalled or self._plan_of(saga).gated):
            # No step waits for the locking steps as a whole, so only this one's successors can be
            # ready.
            self._prepare_ready(txn, saga.dependents[progress.step.name])
        else:
            self.proceed(txn)

    def on_failure(self, txn: Transaction, progress: StepProgress, code: str, message: str) -> None:
        step = step_facts(txn, progress)
        gated = self._plan_of(_saga_of(txn)).gated
        is_stale = code == ErrorCode.FINGERPRINT and step.name in gated
        if is_stale and calls.may_replace_saga_step(views.standing(txn)):
            replaced = txn.replacements()
            stale = calls.StaleCall(
                stages=replaced.stages,
                record=self._replacements.plan(txn, progress, gated),
                code=code,
                message=message,
                has_reached_limit=replaced.has_reached_limit,
            )
            self._call.enforce(txn, calls.on_stale_saga_step(stale, step))
        else:
            order = order_facts(txn, self._call)
            self._call.enforce(txn, failures.on_failure(order, code, message, step))

    def replace_calls(self, txn: Transaction, record: Staged) -> None:
        self._replacements.propose(txn, record)

    def stop_replacing(self, txn: Transaction, limit: StopReplacing) -> None:
        txn.replacements().has_reached_limit = True
        order = order_facts(txn, self._call)
        self._call.enforce(txn, failures.on_failure(order, limit.code, limit.message, limit.blamed))

    def on_staged(self, txn: Transaction, record: Staged) -> None:
        self._replacements.on_staged(txn, record)
        if txn.is_undecided and txn.may_prepare:
            self.start(txn)

    def on_rollback_reply(self, txn: Transaction, progress: StepProgress, code: str) -> None:
        if self._replacements.note_reply(txn, progress, code) and txn.may_prepare:
            self.start(txn)
        elif txn.may_prepare:
            self._replacements.roll_back(txn)

    def stages_of(self, txn: Transaction) -> list[Staged]:
        return txn.replaced.stages if txn.replaced else []

    def will_freeze(self, txn: Transaction) -> bool:
        return bool(self._plan_of(_saga_of(txn)).gated)

    def may_start_early(self, txn: Transaction) -> bool:
        saga = _saga_of(txn)
        locking = len(self._plan_of(saga).locking)
        return locking > 0 and locking == len(saga.prepares)

    def reset_locking_step(self, txn: Transaction, progress: StepProgress) -> None:
        # The old number records that a final rollback is needed.
        txn.add_step(progress.step).join_entry(progress.execution)

    def plan_finish(self, txn: Transaction, decided: Decided) -> FinishPlan:
        saga = None if decided.decision is _COMMIT and txn.replaced is None else txn.definition
        if saga is None or not saga.rolls_back_in_reverse(txn.begun):
            return _ALL_AT_ONCE
        if decided.step in txn.steps:
            note_refusal(txn, txn.steps[decided.step], decided.code)
            _note_steps_behind_refusal(txn, decided.step)
        return FinishPlan(order=_DependentsFirst(bool(self._executions.serializable)))

    def is_undone_after(self, txn: Transaction, step: AnyStep, other: StepProgress) -> bool:
        # An unsent step delays nothing, unless an earlier process may have sent it.
        is_unsent = other.phase is _WAITING and not txn.recovered
        if is_unsent or other.step.is_performed or not other.needs_undo:
            return False
        name = other.step.name
        abandoned = txn.replaced.abandoned if txn.replaced else []
        if name in abandoned and step.name in abandoned:
            return abandoned.index(name) < abandoned.index(step.name)
        if name in abandoned:
            # A replaced step has followed the same steps as the one that has taken its place.
            name = unused_name(plain_name(name), abandoned)
        return step.name in _saga_of(txn).ancestors[name]

    def invariants(self, txn: Transaction) -> Iterator[tuple[bool, str]]:
        is_abandoned = txn.finishing_steps().isdisjoint(
            txn.definition.by_name if txn.definition else ()
        )
        yield is_abandoned, "only replaced steps of a saga finish before the decision"

    def committed(self, txn: Transaction, decided: Decided, number: int) -> OutcomeMessage:
        if decided.flow is not None:
            logged = [
                StepResult(plain_name(answer.step), answer.result)
                for answer in decided.flow.answers
            ]
            return OutcomeMessage(number, txn.id, _COMMITTED, logged, applied=txn.is_applied)
        results = [
            StepResult(plain_name(name) if decided.commits else name, progress.result)
            for name, progress in txn.steps.items()
            if progress.result and not progress.step.after_commit
        ]
        incomplete = txn.recovered and (
            txn.definition is None
            or len(results) < (decided.outline or txn.definition.outline).count("@")
        )
        return OutcomeMessage(
            number, txn.id, _COMMITTED, results, incomplete=incomplete, applied=txn.is_applied
        )

    def _prepare_ready(self, txn: Transaction, steps: Iterable[Step]) -> None:
        if txn.replaced is not None and self._replacements.must_wait(txn):
            return
        execution = txn.execution
        by_name = txn.steps
        for step in steps:
            # A builder may have failed, or made the transaction start over.
            now = txn.execution
            is_over = now is not None and (now.conclusion or now is not (execution or now))
            if is_over or not txn.may_prepare:
                return
            progress = by_name[step.name]
            if progress.phase is not _WAITING or progress.due_ms != NEVER_MS:
                continue
            for name in step.after:
                if by_name[name].phase is not _YES:
                    break
            else:
                if not txn.lost_run.served or may_send_declared(self._call, txn, step):
                    self._prepares.send(txn, progress)

    def _unblocked(self, txn: Transaction) -> Iterator[Step]:
        """Return the unsent steps that are not waiting for the locking steps.

        A compensating step that follows a locking step waits until all locking steps have voted yes
        without conditions, so that a restart never has to undo the compensating step.
        """
        saga = _saga_of(txn)
        execution = execution_of(txn)
        locking, gated = self._plan_of(saga)
        has_all_locks = not execution.unsettled and all(
            txn.steps[name].phase is _YES for name in locking
        )
        for step in saga.prepares:
            progress = txn.steps[step.name]
            if progress.phase is not _WAITING or progress.is_delayed:
                continue
            if step.name in gated and has_all_locks:
                execution.freeze()
                yield step
            elif step.name not in gated and not (step.name in locking and execution.stalled):
                yield step

    def _plan_of(self, saga: Definition) -> LockPlan:
        plan = self._plans.get(saga)
        if plan is None:
            plan = lock_plan(saga, self._executions.serializable)
            # Replacements make any number of further definitions.
            if "." not in saga.outline:
                self._plans[saga] = plan
        return plan

    def _commit(self, txn: Transaction) -> None:
        assert txn.definition is not None
        if txn.lost_run.served and not all(
            may_send_declared(self._call, txn, step) for step in txn.definition.performs
        ):
            return
        decided = Decided(
            txn.id,
            _COMMIT,
            self._call.wall_ms,
            outline=txn.definition.outline,
            execution=txn.execution_number,
            commits=[step.name for step in txn.definition.commit_steps] if txn.replaced else None,
            flow=_results_to_log(txn) if txn.begun.start_ms else None,
        )
        self._decisions.decide(txn, decided)


def _note_steps_behind_refusal(txn: Transaction, step: str) -> None:
    """No earlier process can have sent the steps that depend on a refused one."""
    saga = _saga_of(txn)
    if txn.steps[step].has_no_effect:
        for later in saga.prepares:
            if step in saga.ancestors[later.name]:
                txn.steps[later.name].note_no_effect()


class _DependentsFirst(NamedTuple):
    has_locking_steps: bool

    def must_wait(self, txn: Transaction, progress: StepProgress) -> bool:
        step = progress.step
        if not progress.needs_undo:
            return False
        successors = _saga_of(txn).dependents.get(step.name, ())
        others: Iterable[StepProgress] = (txn.steps[later.name] for later in successors)
        # A direct successor waits for its own successors, unless it is resolved or a locking step.
        if txn.may_be_parked or self.has_locking_steps or txn.replaced:
            others = chain(others, txn.steps.values())
        return any(txn.driver.is_undone_after(txn, step, other) for other in others)

    def freed_by(self, txn: Transaction, step: AnyStep) -> Iterable[str]:
        may_skip = txn.may_be_parked or self.has_locking_steps or txn.replaced
        return txn.steps if may_skip else step.after


class _NoInput(BaseModel):
    """The input model of a saga that only collects results."""


def _saga_of(txn: Transaction) -> Definition:
    assert txn.definition is not None
    return txn.definition


def _results_to_log(txn: Transaction) -> FlowEnd | None:
    answers = [
        StepAnswer(name, progress.result) for name, progress in txn.steps.items() if progress.result
    ]
    return (
        FlowEnd(answers)
        if sum(len(answer.result) for answer in answers) <= FLOW_BYTES_MAX
        else None
    )


@dataclass(eq=False)
class SagaReplacements:
    """Replaces a step of a `Saga` whose locking steps have run again and changed its request.

    The log has no requests of sagas, so only the step's service notices the change, and refuses the
    step with E_FINGERPRINT. A saga with a caller then aborts. Nobody would submit any other saga
    again, so that saga releases its locks, logs a stage that abandons the step and its successors,
    rolls them back, and starts over with new names; see `replaced_steps`. `policy/calls.py` has the
    limits.
    """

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
        replaced.abandoned = [step.name for step in steps]
        replaced.delaying = [*replaced.abandoned]
        for step in steps:
            # The commit waits for no vote of this step.
            txn.set_result(txn.add_step(step), b"")

    def must_wait(self, txn: Transaction) -> bool:
        """Send the rollbacks that are due, and return whether the saga has to wait for them."""
        replaced = txn.replacements()
        self.roll_back(txn)
        return replaced.awaits_stage or bool(replaced.delaying)

    def roll_back(self, txn: Transaction) -> None:
        replaced = txn.replacements()
        if replaced.awaits_stage:
            return
        is_ordered = _saga_of(txn).rolls_back_in_reverse(txn.begun)
        for progress in map(txn.steps.__getitem__, replaced.abandoned):
            if progress.phase < Phase.FINISHING:
                self._protocol.finishing.roll_back_abandoned(txn, progress)
            if is_ordered and progress.needs_undo:
                return

    def note_reply(self, txn: Transaction, progress: StepProgress, code: str) -> bool:
        """Return whether this reply to a rollback ends the wait for it.

        An unanswered call is undone once more when it can no longer arrive, which may take a
        minute. Its first undo is enough to go on, even if other rollbacks wait for the second.
        """
        delaying = txn.replacements().delaying
        is_undone_once = code == UNANSWERED
        is_done = progress.phase is _DONE or progress.resolved
        if progress.step.name not in delaying or not (is_done or is_undone_once):
            return False
        delaying.remove(progress.step.name)
        if is_undone_once:
            delaying[:] = [name for name in delaying if txn.steps[name].phase >= Phase.FINISHING]
        return True
