"""Builds the commands that a shard sends: those of its steps, and its answers to inquiries."""

from msgspec.structs import replace

from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.flows.progress import FlowProgress, StagedStep
from raytx.orchestrator.core.flows.subflow_steps import with_child_terms
from raytx.orchestrator.core.flows.wake_cause import has_waited
from raytx.orchestrator.core.policy.facts import NEVER_MS
from raytx.orchestrator.core.policy.lost_rollbacks import earliest, lost_rollback_ms, lost_undo_ms
from raytx.orchestrator.core.state import views
from raytx.orchestrator.core.state.step_progress import StepProgress
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.orchestrator.core.state.urgency import urgency_of
from raytx.wire.direct_steps import Direct, DirectTerms
from raytx.wire.messages import NO_CALL, CallTerms, Command, Kind, LockTerms, SqlTerms
from raytx.wire.receipt_names import OrderName
from raytx.wire.records import FlowRecords, StoredTransaction
from raytx.wire.step_names import StepKind

_OVERDUE = CallTerms(is_overdue=True)


def command_of(
    call: CoreCall, txn: Transaction, progress: StepProgress, *, calls_out: bool
) -> Command:
    """Build a step's current message. `calls_out` says whether its service calls a provider."""
    step = progress.step
    kind = progress.kind
    command = Command(
        txn.id,
        step.name,
        kind,
        progress.attempt,
        txn.epoch,
        step.operation,
        progress.request,
        resolved=progress.resolved or (kind is Kind.ROLLBACK and txn.is_resolved),
        may_park=_may_park(txn),
        urgency=urgency_of(txn),
        retried_ms=txn.trouble.retried_ms,
    )
    if progress.is_locking:
        command = _for_locks(command, txn, progress)
    else:
        command = _for_handler(command, txn, progress)
    if txn.holds.is_holding or txn.holds.waits:
        command = txn.holds.added_to(command, txn.execution, step.service)
    if command.execution and kind is Kind.PREPARE and step.service in txn.databases:
        return _for_sql(command, txn, step.service)
    # A query takes no locks, and its service acknowledges the rollback without doing anything.
    if kind is Kind.PREPARE and progress.step_kind is StepKind.QUERY:
        command = replace(command, holds_nothing_else=_holds_nothing(txn))
    elif progress.step_kind is StepKind.SEND:
        return with_keys(command, call, txn)
    elif not calls_out:
        return replace(command, call=_OVERDUE) if _is_overdue(progress, call.now_ms) else command
    return _for_provider(with_keys(command, call, txn), call, txn, progress)


def with_keys(command: Command, call: CoreCall, txn: Transaction | StoredTransaction) -> Command:
    """Add what a service needs to derive its provider's keys, and to judge their age."""
    begun = txn.begun
    terms = NO_CALL
    is_rollback = command.kind is Kind.ROLLBACK
    notes_since_ms = call.rollback_notes_ms if is_rollback else call.notes_since_ms
    if begun.began_ms < notes_since_ms:
        terms = CallTerms(decided_ms=_decided_ms(txn, command.step), notes_since_ms=notes_since_ms)
    if call.lost_windows:
        terms = replace(terms, lost_call_ms=_undone_ms(command, call, txn))
    if isinstance(txn, Transaction):
        if txn.trouble.looked_up_ms and command.step in txn.trouble.looked_up_ms:
            looked_up_ms = txn.trouble.looked_up_ms[command.step]
            terms = replace(terms, looked_up_ms=looked_up_ms, lost_call_ms=0)
        elif txn.lost_run.is_in_doubt:
            since_ms = call.lost_since_ms or begun.began_ms
            called_ms = txn.lost_run.called_ms(command.step, since_ms)
            terms = replace(terms, lost_call_ms=earliest(called_ms, terms.lost_call_ms))
    identity = "" if begun.identity == begun.transaction else begun.identity
    return replace(command, identity=identity, call=terms)


def _undone_ms(command: Command, call: CoreCall, txn: Transaction | StoredTransaction) -> int:
    """Return how early a lost run may have made this call to undo a step, or else 0."""
    if command.kind is Kind.ROLLBACK:
        return lost_rollback_ms(txn.begun, _records_of(txn), command.step, call.lost_windows)
    return lost_undo_ms(txn.begun)


def _decided_ms(txn: Transaction | StoredTransaction, step: str) -> int:
    """Return when the flow abandoned the step, or else the time of the decision, or else 0."""
    records = _records_of(txn)
    for stage in records.stages if records else ():
        if step in stage.abandoned:
            return stage.at_ms
    return txn.decided.at_ms if txn.decided else 0


def _records_of(txn: Transaction | StoredTransaction) -> FlowRecords | None:
    return txn.flow.records if isinstance(txn.flow, FlowProgress) else txn.flow


def _may_park(txn: Transaction) -> bool:
    if txn.woken_ms or txn.begun.origin is not None or txn.protection is not None:
        return True
    return txn.begun.called_by is not None and not views.standing(txn).has_caller


def _for_locks(command: Command, txn: Transaction, progress: StepProgress) -> Command:
    execution = txn.execution
    if command.kind is Kind.PREPARE and execution is not None:
        terms = LockTerms(execution.caution, execution.is_speculative, execution.restarts)
    else:
        is_finished = progress.is_applied or progress.step.is_performed
        terms = LockTerms(may_skip_sync=txn.audience.may_skip_sync and not is_finished)
    position = progress.vote.position
    return replace(command, execution=progress.execution, position=position, locks=terms)


def _for_handler(command: Command, txn: Transaction, progress: StepProgress) -> Command:
    """Add the abort's reason and a direct step's request, which the service has not stored."""
    step = progress.step
    if command.kind is Kind.ROLLBACK and txn.decided:
        command = replace(command, reason=txn.decided.reason)
    if txn.has_direct_steps and isinstance(step, StagedStep) and step.direct:
        command = replace(
            command,
            request=step.request,
            direct=_direct_terms(txn, step),
            holds_nothing_else=_holds_nothing(txn),
        )
    return command


def _direct_terms(txn: Transaction, step: StagedStep) -> DirectTerms:
    assert txn.flow is not None
    # If an operator has resolved the whole transaction, its changes stay.
    handlers = Direct.PREPARE if txn.is_resolved else step.direct
    return DirectTerms(
        OrderName.of_step(txn.begun, step.name).encode(),
        txn.begun.key,
        int(handlers),
        is_applied=txn.decided is not None and txn.flow.has_result(step, txn.decided),
        may_replay=txn.lost_run.may_replay,
    )


def _for_sql(command: Command, txn: Transaction, service: str) -> Command:
    assert txn.execution is not None
    terms = SqlTerms(
        OrderName.of(txn.begun).encode(),
        is_in_doubt=txn.lost_run.is_in_doubt,
        has_called=txn.execution.has_called,
        lost_calls=views.call_budget(txn).stale_at.count(service),
    )
    return replace(
        command,
        sql=terms,
        ticket=txn.execution.tickets.get(service, 0),
        holds_nothing_else=_holds_nothing(txn, but_at=service),
    )


def _for_provider(
    command: Command, call: CoreCall, txn: Transaction, progress: StepProgress
) -> Command:
    """Add the fields by which a service schedules its external calls."""
    terms = command.call
    if progress.step.after_commit:
        terms = replace(terms, backlog=txn.begun.flow)
    elif command.kind is Kind.PREPARE and not progress.is_locking:
        command = with_child_terms(call, txn, progress.step.service, command)
        backlog = _backlog_of(txn) if command.is_background else ""
        terms = replace(terms, left_ms=_left_ms(txn, progress, call.now_ms), backlog=backlog)
        if _is_overdue(progress, call.now_ms):
            terms = replace(terms, is_overdue=True)
        elif progress.timeout_ms < NEVER_MS:
            end_ms = min(progress.timeout_ms, progress.overdue_ms)
            terms = replace(terms, timeout_ms=max(end_ms - call.now_ms, 1))
        if txn.pivots is not None and command.step_kind is StepKind.PIVOT:
            terms = replace(terms, found_result=txn.pivots.found_result)
    return replace(command, call=terms)


def _is_overdue(progress: StepProgress, now_ms: int) -> bool:
    return progress.overdue_ms <= now_ms and progress.kind is Kind.PREPARE


def _left_ms(txn: Transaction, progress: StepProgress, now_ms: int) -> int:
    """Return the time left for a prepare, or 0 if it has no retries left.

    A service reads 0 as "no deadline", so a deadline that has passed gives 1.
    """
    if progress.step.prepare_retry.exhausted(progress.failures):
        return 0
    return max(min(txn.expires_ms, progress.timeout_ms) - now_ms, 1)


def _backlog_of(txn: Transaction) -> str:
    """Keep the flows apart, and within each one the woken transactions from the new ones."""
    return f"{txn.begun.flow}/woken" if has_waited(txn) else txn.begun.flow


def _holds_nothing(txn: Transaction, but_at: str = "") -> bool:
    """Whether no other transaction can be waiting for this one, except at one service."""
    # The other steps of a `gather` may be about to take locks, and a child's parent may have some.
    is_gathering = txn.flow is None or len(txn.flow.answers) > 1
    if is_gathering or txn.holds.is_holding or txn.begun.called_by is not None:
        return False
    return txn.execution is None or txn.execution.entries.keys() <= {but_at}
