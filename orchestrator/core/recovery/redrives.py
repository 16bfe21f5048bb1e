"""The shard's side of a redrive, and of the cancels that a redrive must respect.

The shard checks what only the deployed code shows, and proposes the new attempt as a delayed start.
A large redrive is therefore an ordinary backlog. The log applies the other `redrive_rules`.

A cancel that finds its transaction aborted for another reason would leave no trace, and a redrive
would then revive an order that its customer has withdrawn. The answer to such a cancel therefore
waits until the log has recorded it. If the log has already moved the key, the cancel is not done.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Final

from msgspec.structs import replace

from raytx.definitions.definition import Definition
from raytx.errors import DefiniteError, ErrorCode
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.effects import Canceller, KeyCanceller, Lookup, ReplyTo, Subscriber
from raytx.orchestrator.core.flows.sleepers import Sleepers
from raytx.orchestrator.core.policy import redrive_rules
from raytx.orchestrator.core.recovery.operator_actions import problem_of
from raytx.orchestrator.core.state.open_transactions import OpenTransactions
from raytx.values.added_fields import lost_field
from raytx.wire.identities import base_identity, redrive_identity
from raytx.wire.ids import partition_of
from raytx.wire.log_messages import AppendResult, AppendStatus
from raytx.wire.messages import (
    ActKind,
    ActRequest,
    OutcomeMessage,
    OutcomeStatus,
    Redrive,
    SubmitRequest,
)
from raytx.wire.receipt_names import OrderName
from raytx.wire.records import Act, Begun, StoredTransaction, TransactionState

# A caller can learn of an abort shortly before it has ended. A redrive waits this long for the end.
ENDING_MS: Final = 5_000
# The message of the answer to a redrive that found the key moved already.
ALREADY_REDRIVEN: Final = "it had already been redriven"


class Redrives:
    """Proposes new attempts, and holds back the answers to late cancels.

    `refusal` says why no transaction of a flow may begin now. `begin` validates a request against
    the version that new transactions run, and returns that version with the request's record.
    """

    def __init__(
        self,
        call: CoreCall,
        open_transactions: OpenTransactions,
        sleepers: Sleepers,
        flows: Mapping[tuple[str, int], Definition],
        *,
        refusal: Callable[[ReplyTo, str], OutcomeMessage | None],
        begin: Callable[[SubmitRequest], tuple[Definition, Begun]],
    ) -> None:
        self._call = call
        self._open = open_transactions
        self._sleepers = sleepers
        self._flows = flows
        self._refusal = refusal
        self._begin = begin
        # The operator who waits for each proposed attempt.
        self._operators: dict[str, ReplyTo] = {}
        # The answers that wait for a late cancel's record, by transaction.
        self._held: dict[str, list[tuple[Canceller, OutcomeMessage]]] = {}

    def request(self, caller: ReplyTo, act: ActRequest) -> None:
        if problem := problem_of(act) or redrive_rules.check_include(act.include):
            self._call.reject(caller, ErrorCode.INVALID_INPUT, problem)
        else:
            self._call.look_up(
                Lookup(Subscriber(caller, None), key="", transaction=act.transaction, request=act)
            )

    def on_loaded(self, caller: ReplyTo, act: ActRequest, old: StoredTransaction) -> None:
        if not self._open.owns(act.transaction):
            self._call.ask_to_retry(caller)
        elif self._is_about_to_end(old):
            self._call.ask_to_retry(caller, "the rollback has not finished yet")
        elif problem := redrive_rules.final_obstacle(old):
            self._call.reject(caller, ErrorCode.NOT_REDRIVABLE, problem)
        elif (refused := self._refusal(caller, old.begun.flow)) is not None:
            self._call.answer(caller, refused)
        else:
            try:
                self._propose(caller, act, self._attempt(act, old.begun))
            except DefiniteError as error:
                self._call.reject(caller, error.code, error.message)

    def on_begun(self, attempt: Begun, result: AppendResult) -> None:
        """Answer a redrive. A repeat, or the loser of a race, gets the key's newest attempt."""
        if (caller := self._operators.pop(attempt.transaction, None)) is None:
            return
        if result.status is AppendStatus.STORED:
            self._sleepers.on_delayed(attempt, ())
            self._report(caller, attempt.transaction)
        elif result.status is AppendStatus.BOUND:
            self._report(caller, result.redriven_as, ALREADY_REDRIVEN)
        elif result.status is AppendStatus.FULL:
            why = "the transaction log's disk is full: free some space, then redrive it again"
            self._call.reject(caller, ErrorCode.DISK_FULL, why)
        else:
            self._call.reject(caller, ErrorCode.NOT_REDRIVABLE, result.obstacle)

    def answer_cancel(self, caller: Canceller, answer: OutcomeMessage) -> None:
        """Send the answer to a cancel, unless the log must first record or confirm it."""
        txn = answer.transaction
        # A lookup by key has found the newest attempt, and an open transaction has no successor.
        is_newest = isinstance(caller, KeyCanceller) or txn in self._open.by_id
        is_recorded = is_newest and answer.code == ErrorCode.CANCELLED
        if answer.status is not OutcomeStatus.ABORTED or is_recorded:
            self._call.effects.outcomes.append((caller, answer))
        elif not self._open.owns(txn):
            self._call.ask_to_retry(caller)
        else:
            if txn not in self._held:
                self._call.append(
                    Act(txn, ActKind.LATE_CANCEL, who="", reason="", at_ms=self._call.wall_ms)
                )
            self._held.setdefault(txn, []).append((caller, answer))

    def on_late_cancel(self, record: Act, result: AppendResult) -> None:
        for caller, answer in self._held.pop(record.transaction, ()):
            if not result.redriven_as:
                self._call.effects.outcomes.append((caller, answer))
            elif isinstance(caller, KeyCanceller):
                self._call.ask_to_retry(caller, "the key has moved to a new attempt")
            else:
                why = f"nothing was cancelled, because it was redriven as {result.redriven_as}"
                self._call.reject(caller, ErrorCode.REDRIVEN, f"{why}: cancel that id, or the key")

    def hand_over(self, partitions: Collection[int]) -> None:
        """Ask callers to resend their requests, because another shard owns these partitions."""
        for txn in [txn for txn in self._operators if partition_of(txn) in partitions]:
            self._call.ask_to_retry(self._operators.pop(txn))
        for txn in [txn for txn in self._held if partition_of(txn) in partitions]:
            for caller, _ in self._held.pop(txn):
                self._call.ask_to_retry(caller)

    def _is_about_to_end(self, old: StoredTransaction) -> bool:
        if old.decided is None or old.state is not TransactionState.ABORTING:
            return False
        return abs(self._call.wall_ms - old.decided.at_ms) < ENDING_MS

    def _attempt(self, act: ActRequest, old: Begun) -> Begun:
        """Build the record of the next attempt, or raise the reason for refusing it."""
        origin = Redrive(
            old.transaction,
            redrive_identity(base_identity(old)),
            act.who,
            act.reason,
            act.include,
            redrive_rules.was_submitted(old),
            OrderName.of(old).name,
        )
        start_ms = max(self._call.wall_ms, old.start_ms)
        flow, begun = self._begin(
            SubmitRequest(
                number=0,
                key=old.key,
                flow=old.flow,
                input=old.input,
                duration_ms=0,
                traceparent=old.traceparent,
                origin=origin,
                start_ms=start_ms,
            )
        )
        if problem := _lost_field(flow, old.input) or self._notified(flow, old, act.include):
            raise DefiniteError(ErrorCode.NOT_REDRIVABLE, problem)
        # Redeliveries must still match, even if an earlier release computed the fingerprint.
        return replace(begun, fingerprint=old.fingerprint)

    def _notified(self, chosen: Definition, old: Begun, include: Collection[str]) -> str:
        """Unlike a flow's, the after-abort steps of a declared saga are not in the log."""
        flow = self._flows.get((old.flow, old.version), chosen)
        has_run = flow.abort_performs and not old.is_flow
        return redrive_rules.caution("notified") if has_run and "notified" not in include else ""

    def _propose(self, caller: ReplyTo, act: ActRequest, attempt: Begun) -> None:
        if act.is_dry_run:
            self._report(caller, act.transaction)
        else:
            self._operators[attempt.transaction] = caller
            self._call.append(attempt)

    def _report(self, caller: ReplyTo, transaction: str, message: str = "") -> None:
        answer = OutcomeMessage(caller.number, transaction, OutcomeStatus.ACTED, message=message)
        self._call.answer(caller, answer)


def _lost_field(flow: Definition, stored: bytes) -> str:
    """Refuse a model that ignores a stored field, since a renamed one would get its default."""
    if field := lost_field(stored, flow.encode_again(stored)):
        return (
            f"its input has the field {field!r}, which version {flow.version} lacks: deploy or "
            "pin a version that has the field"
        )
    return ""
