"""The shard's side of the children of subflows: their records, and the answers to their parents."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from raytx.definitions.definition import Definition
from raytx.orchestrator.core.commit.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.effects import ReplyTo
from raytx.orchestrator.core.policy import subflows
from raytx.orchestrator.core.policy.explanations import describe_unavailable
from raytx.orchestrator.core.policy.facts import StepFacts
from raytx.orchestrator.core.recovery.recovery import Recovery
from raytx.orchestrator.core.state import views
from raytx.orchestrator.core.state.snapshots import first_failing, order_facts, step_facts
from raytx.orchestrator.core.state.states import Phase, RunState
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.values.added_fields import lost_field
from raytx.wire.messages import (
    ChildTerms,
    OutcomeMessage,
    OutcomeStatus,
    SubflowCall,
    SubmitRequest,
)
from raytx.wire.records import Begun
from raytx.wire.subflows import ChildState, labels_of


@dataclass(eq=False)
class Children:
    """`_chosen` has the version of each flow that new transactions run."""

    _call: CoreCall
    _protocol: TwoPhaseCommit
    _recovery: Recovery
    _flows: Mapping[tuple[str, int], Definition]
    _chosen: Mapping[str, Definition]

    def versions_for(
        self, call: SubflowCall | None, name: str, data: bytes
    ) -> Mapping[str, Definition]:
        """Return the versions that new transactions run, with an `undo` that can read its input."""
        if not (call and call.is_undo and name in self._chosen):
            return self._chosen
        versions = (flow for flow in self._flows.values() if flow.name == name)
        return {name: _undo_for(data, self._chosen[name], versions)}

    def complete(self, begun: Begun, flow: Definition, request: SubmitRequest) -> Begun:
        """Add what a new child inherits to its record."""
        assert request.called_by is not None
        calls_providers = self._protocol.receipts.calls_providers(flow)
        begun = replace(
            begun, called_by=replace(request.called_by, calls_providers=calls_providers)
        )
        terms = request.terms
        if not (terms and terms.runs_as):
            return begun
        own = flow.has_own_deadline
        duration_ms = subflows.duration_ms(terms, flow.deadline_ms, has_own_deadline=own)
        return replace(
            begun,
            duration_ms=duration_ms,
            deadline_ms=begun.began_ms + duration_ms,
            labels=tuple(sorted((dict(begun.labels) | labels_of(terms)).items())),
        )

    def on_begun(self, txn: Transaction, begun: Begun | None) -> None:
        """Take the stored record, and warn if an `undo` cannot see the whole value of its `do`."""
        if begun is None:
            return
        txn.complete_begun(begun)
        call = begun.called_by
        if not (call and call.is_undo and txn.definition and _accepts(txn.definition, begun.input)):
            return
        if field := _dropped_field(txn.definition, begun.input):
            message = (
                f"version {begun.version} of flow {begun.flow!r} ignores the field {field!r} of "
                "the value that it undoes: add the field to its input"
            )
            self._protocol.delivery.log(txn, "undo_lacks_field", "WARNING", message=message)

    def answer(self, txn: Transaction, caller: ReplyTo, terms: ChildTerms) -> bool:
        """Report on a child at once; return False if the caller should await its outcome."""
        if _is_settling(txn):
            return False
        is_aborted = self.abort_if_due(txn, terms)
        if is_aborted:
            return False
        if terms.is_hurried:
            self._protocol.attempts.hurrying.hurry(txn.id)
        if terms.is_retried and not txn.lost_run.is_in_doubt:
            txn.trouble.note_operator_retry(self._call.wall_ms)
            self._recovery.retry_for_operator(txn)
            self._call.mark_retried(txn.id)
        self.report(txn, caller)
        return True

    def report(self, txn: Transaction, caller: ReplyTo) -> None:
        state, why = _state_of(txn)
        answer = OutcomeMessage(
            caller.number, txn.id, OutcomeStatus.ACCEPTED, results=[], code=str(state), message=why
        )
        self._call.answer(caller, answer)

    def abort_if_due(self, txn: Transaction, terms: ChildTerms) -> bool:
        """Abort a child if `subflows.on_question` says so, and return whether it does."""
        if _is_settling(txn) or txn.run_state is RunState.QUEUED:
            return False
        hold = txn.holds.queued_for(txn.execution)
        facts = subflows.ChildFacts(
            order=order_facts(txn, self._call),
            has_fault=txn.trouble.fault is not None,
            has_called=txn.driver.subflows.has_called(txn),
            other_version=self._other_version(txn.begun) if txn.trouble.fault else 0,
            hold=hold.facts if hold else None,
            hstored_message=hold.refusal.message if hold else "",
            turned_away=_turned_away(txn),
        )
        if abort := subflows.on_question(facts, terms):
            self._protocol.parking.unpark(txn)
            self._call.enforce(txn, abort)
        return abort is not None

    def _other_version(self, begun: Begun) -> int:
        chosen = self.versions_for(begun.called_by, begun.flow, begun.input).get(begun.flow)
        return chosen.version if chosen and chosen.version != begun.version else 0


def _undo_for(value: bytes, chosen: Definition, versions: Iterable[Definition]) -> Definition:
    """Return the version of an `undo` that should read a value.

    That is `chosen` if it reads every field, or else the newest later version that does. Failing
    that, it is one that accepts the value, preferably `chosen`. If none does, it is `chosen`.
    """
    newest_first = sorted(versions, key=lambda flow: -flow.version)
    if len(newest_first) == 1:
        return chosen
    dropped = {
        flow.version: _dropped_field(flow, value) for flow in newest_first if _accepts(flow, value)
    }
    fitting = [flow for flow in (chosen, *newest_first) if flow.version in dropped]
    for flow in fitting:
        if flow.version >= chosen.version and not dropped[flow.version]:
            return flow
    return fitting[0] if fitting else chosen


def _accepts(undo: Definition, value: bytes) -> bool:
    try:
        undo.decode_input(value)
    except Exception:  # noqa: BLE001 - a user's validator may raise anything
        return False
    return True


def _dropped_field(undo: Definition, value: bytes) -> str:
    """Return a field of an accepted value that the flow's input drops, or "" if it keeps all."""
    return lost_field(value, undo.encode_again(value))


def _is_settling(txn: Transaction) -> bool:
    """Whether the child is decided, or the log is about to answer its first record or decision."""
    is_deciding = not txn.is_undecided and txn.run_state is not RunState.PARKED
    return is_deciding or txn.run_state is RunState.NEW


def _turned_away(txn: Transaction) -> StepFacts | None:
    """Return a step that a circuit breaker has refused, and that still waits or keeps failing."""
    for progress in txn.steps.values():
        if progress.is_turned_away and progress.phase is Phase.SENT:
            step = step_facts(txn, progress)
            # Once the provider is back, the handler may answer `NotYet`.
            if not (step.is_polling or step.awaits_permit):
                return step
    return None


def _state_of(txn: Transaction) -> tuple[ChildState, str]:
    if views.is_parked(txn):
        code, message = txn.trouble.parked_by
        why = f"{txn.id} is parked with {code}: {message}"
        return subflows.state_of_parked(views.standing(txn), code), why
    if hold := txn.holds.queued_for(txn.execution):
        return ChildState.HELD, hold.refusal.message
    if step := _turned_away(txn):
        return ChildState.TURNED_AWAY, subflows.describe_outage(step)
    if failing := first_failing(txn):
        return ChildState.FAILING, describe_unavailable(failing)
    sent = (one for one in txn.steps.values() if one.phase is Phase.SENT and not one.has_voted)
    return subflows.state_of_running([step_facts(txn, progress) for progress in sent])
