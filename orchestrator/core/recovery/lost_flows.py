"""Checks a flow's next move against what providers may have served in a run that was lost."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from functools import partial

from raytx.definitions.definition import Definition
from raytx.orchestrator.core.commit.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.core.flows import abandoned_steps
from raytx.orchestrator.core.flows.moves import Commit, Next, Send
from raytx.orchestrator.core.flows.step_answers import flow_of
from raytx.orchestrator.core.flows.what_if import is_certain
from raytx.orchestrator.core.policy import loss_rules, pivots
from raytx.orchestrator.core.policy.loss_rules import (
    Evidence,
    Permission,
    on_doubted_commit,
    permits,
)
from raytx.orchestrator.core.policy.pivots import why_not_instead
from raytx.orchestrator.core.policy.served_steps import OPEN_END
from raytx.orchestrator.core.policy.verdicts import ParkOrder
from raytx.orchestrator.core.recovery.lost_branches import LostBranches
from raytx.orchestrator.core.recovery.receipt_checks import ReceiptCheck
from raytx.orchestrator.core.recovery.served_requests import may_send
from raytx.orchestrator.core.state.states import Phase, RunState
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.records import Staged
from raytx.wire.step_names import StepKind


class LostFlows:
    """See `FlowDriver` for the arguments."""

    def __init__(
        self,
        protocol: TwoPhaseCommit,
        newest: Mapping[str, Definition],
        external: Collection[tuple[str, str]],
    ) -> None:
        self.delays_pivot = partial(delays, protocol)
        self._call = protocol.call
        self._decisions = protocol.decisions
        self._newest = newest
        self._external = external
        self._receipts = protocol.receipts

    @property
    def is_loss_open(self) -> bool:
        """Whether the log has lost commits, and no operator has closed that loss yet."""
        return self._receipts.loss_ms > 0

    def parks_instead(self, txn: Transaction, following: Next) -> bool:
        """Park a flow whose next move might contradict its lost run; return True if so."""
        parking = self._harm_of(txn, following) if txn.lost_run.is_in_doubt else None
        if parking:
            self._call.enforce(txn, parking)
            return True
        return bool(txn.lost_run.served) and not self._may_repeat(txn, following)

    def resume_postponed_abort(self, txn: Transaction) -> None:
        """Propose an abort again, which `LostCommits` has kept back until a stage was durable."""
        if txn.lost_run.is_abort_postponed and txn.deciding is not None:
            self._decisions.decide(txn, txn.deciding)

    def _harm_of(self, txn: Transaction, following: Next) -> ParkOrder | None:
        """Look for the rollback of a call that may have committed, or for a call in its place."""
        flow = flow_of(txn)
        if rivals := self._match_served(txn, following):
            return loss_rules.on_ambiguous_reference(rivals)
        unseen = set(txn.lost_run.served) - abandoned_steps.reached_by(following, flow)
        for step, is_refused in abandoned_steps.given_up_by(following, flow):
            stays = _must_keep(txn, step.name, is_refused=is_refused, may_be_misnamed=bool(unseen))
            if stays and (step.service, step.operation) in self._external:
                return loss_rules.on_dropped_call(step.name, unseen)
        pivot = following.record.pivot if isinstance(following, Send) and following.record else ""
        if pivot and unseen and pivot not in txn.lost_run.served:
            return loss_rules.on_doubted_commit(why_not_instead(pivot, unseen))
        if isinstance(following, Send) and following.record and txn.lost_run.served:
            calls = self._receipts.provider_calls
            branches = LostBranches(txn, self._call, self._newest, calls, unseen)
            return next(filter(None, map(branches.harm_of, following.steps)), None)
        return None

    def _match_served(self, txn: Transaction, following: Next) -> list[str]:
        """Match the finding with the calls so far, and return any that fit the same reference."""
        if not any(entry.endswith(OPEN_END) for entry in txn.lost_run.finding):
            return []
        logged = flow_of(txn).records.stages
        kept = (stage for stage in logged if stage.at_ms < txn.lost_run.loss_ms)
        answered = {answer.step for stage in kept for answer in stage.answers}
        asked = set(self._calls(logged, following))
        operations = [operation for _, operation in self._external]
        return txn.lost_run.match_open_entries(asked, answered, operations)

    def _calls(self, logged: list[Staged], following: Next) -> Iterator[str]:
        """Name the steps at providers that a flow has asked for, including its next move."""
        new = [following.record] if isinstance(following, Send) and following.record else []
        for stage in (*logged, *new):
            for step in stage.steps:
                if (step.service, step.operation) in self._external or step.kind is StepKind.PIVOT:
                    yield step.name
        if isinstance(following, Commit):
            yield from (one.name for one in following.end.performs if one.kind is not StepKind.SEND)

    def _may_repeat(self, txn: Transaction, following: Next) -> bool:
        """Park the flow, and return False, if a served step might get another request."""
        run = flow_of(txn).run
        steps = []
        if isinstance(following, Commit) and run is not None:
            steps = run.performs
        elif isinstance(following, Send) and following.record is not None:
            steps = following.steps
        for step in steps:
            check = partial(is_certain, txn, step, self._call, self._newest)
            if not may_send(self._call, txn, step.name, step.request, check):
                return False
        return True


def _must_keep(txn: Transaction, step: str, *, is_refused: bool, may_be_misnamed: bool) -> bool:
    """Whether a provider's call must be neither rolled back nor replaced.

    Until the flow has reached every served step, the operator may have misspelt this one.
    """
    evidence = Evidence.RETRIED if may_be_misnamed else txn.lost_run.evidence(txn.run_state)
    is_new_refusal = is_refused and step not in txn.lost_run.earlier_steps
    action = Permission.DROP_NEW_REFUSAL if is_new_refusal else Permission.DROP_CALL
    return step in txn.lost_run.served or not permits(evidence, action)


def delays(protocol: TwoPhaseCommit, txn: Transaction, progress: StepProgress) -> bool:
    """Return True if the pivot is sent only once the databases have been asked.

    Other steps are checked before the decision, because they can be undone. A pivot is checked
    before it is sent. If its order is in doubt, the age of its key counts from the lost run. A new
    order may repeat a lost one, which the receipts in its databases would show.
    """
    receipts = protocol.receipts
    lost_run = txn.lost_run
    if lost_run.is_in_doubt:
        staged_ms = flow_of(txn).records.stages[-1].at_ms
        lost_since_ms = lost_run.run_ms or protocol.call.lost_since_ms or txn.begun.began_ms
        lost_run.earliest_call_ms = min(staged_ms, lost_since_ms)
    # Work that the log itself begins again is in doubt from its start.
    is_known = lost_run.has_no_receipt or lost_run.may_call_again or txn.begun.due_ms
    if is_known or not receipts.is_needed(txn.begun):
        return False
    receipts.check(txn.begun, partial(_on_checked, protocol, txn, progress), is_patient=True)
    return True


def _on_checked(
    protocol: TwoPhaseCommit, txn: Transaction, progress: StepProgress, check: ReceiptCheck
) -> None:
    name = progress.step.name
    is_running = protocol.open.has(txn) and txn.run_state is not RunState.PARKED
    is_unsent = txn.steps.get(name) is progress and progress.phase is Phase.WAITING
    if not (is_running and is_unsent and txn.deciding is None):
        return
    if check.lost_as:
        txn.forbid_abort()
        problem = pivots.why_not_repeated(name, f"{check.proof} as transaction {check.lost_as}")
        protocol.call.enforce(txn, on_doubted_commit(problem))
    else:
        txn.lost_run.has_no_receipt = True
        protocol.prepares.send(txn, progress)
