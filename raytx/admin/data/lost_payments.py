"""Matches the payments in the providers' exports with the transactions in the log.

A reference begins with the identity of its transaction. Everything that descends from one submit
or scheduled run is a *family*, whose identities have the same first digits. A transaction also owns
the payments that a child with its key has made under another parent. A payment that no transaction
has, not even an expired one, is a *stray*. It belongs to a lost order, unless open work may yet
start its owner.
"""

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

import msgspec

from raytx.actors.runtime.handlers.operation import Operation
from raytx.actors.service import Service
from raytx.admin.data.forget import all_matches
from raytx.admin.data.paid_steps import PaidSteps
from raytx.admin.data.payment_rows import Payment, PaymentState
from raytx.admin.data.reconcile import Reconciliation
from raytx.application.app import App
from raytx.definitions.kept_keys import kept_by_providers
from raytx.orchestrator.core.flows.progress import answers_of
from raytx.orchestrator.transaction_log.queries import LIMIT_MAX, TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.wire.identities import child_mark, is_timeless, key_mark
from raytx.wire.ids import began_ms_of
from raytx.wire.messages import Parent
from raytx.wire.receipt_names import CLOCK_SKEW_MS
from raytx.wire.records import Begun, Decided, Decision, StoredTransaction
from raytx.wire.replacements import plain_name

# A Begun record can be a megabyte.
_PAGE_ROWS: Final = 200
_STANDING: Final = (PaymentState.PAID, PaymentState.UNCLEAR)


class Mismatch(StrEnum):
    """How the books differ from a provider's records."""

    # No transaction has the payment.
    LOST = "lost"
    # The same, but its order may also have expired under a release that kept no identities.
    LOST_OR_OLDER = "lost_or_older"
    # An operator has ended the order, and its payment stands.
    RESOLVED = "resolved"
    # The same, but a database had committed the order, so only its other steps may be missing.
    UNFINISHED = "unfinished"
    # The order has ended without the payment.
    SURPLUS = "surplus"
    # The order has committed, although its payment was refunded.
    UNPAID = "unpaid"


class ManualEntry(msgspec.Struct, frozen=True):
    """An order that a person must put right. A lost one has neither a key nor a transaction."""

    mismatch: Mismatch
    payments: list[Payment]
    key: str = ""
    transaction: str = ""


class PaymentComparison(NamedTuple):
    by_transaction: Mapping[str, Sequence[Payment]]
    strays: list[Payment]
    # The strays whose money has moved, and whose transactions may yet be started.
    awaited: list[Payment]
    by_hand: list[ManualEntry]
    # When the lost window began.
    lost_ms: int
    # Whether a paid stray may be that of a child whose reference lacks the mark of its key.
    has_unnamed_children: bool


class ProviderSteps:
    """What an app's definitions say about the steps that its providers have served."""

    def __init__(self, app: App) -> None:
        self.names = PaidSteps(app)
        self.keys_kept_ms = kept_by_providers(app.services)
        self._operations = {
            service.name: {name: one for name, one in service.bound.items() if one.asks}
            for service in app.services
            if isinstance(service, Service)
        }

    def state_of(self, payment: Payment) -> PaymentState:
        """Return what the rows mean for this kind of step."""
        found = self._candidates(payment)
        if payment.is_outgoing:
            # For a prepare, it is either a payout or the refund of a payment before the export.
            return PaymentState.PAID if self.is_performed(payment) else PaymentState.UNCLEAR
        # Without a commit, the provider completes an accepted call by itself.
        if payment.is_accepted and any(map(_acts_at_once, found)):
            return PaymentState.UNCLEAR
        # Only a rollback's refund shows that an order has aborted, and a `perform_` has none.
        if payment.state is PaymentState.REFUNDED and not all(one.prepares for one in found):
            return PaymentState.UNCLEAR
        return payment.state

    def is_performed(self, payment: Payment) -> bool:
        return {operation.prepares for operation in self._candidates(payment)} == {False}

    def ends_with_answer(self, payment: Payment) -> bool:
        """Whether the provider has done nothing for the step since it answered the first call."""
        charges_at_once = set(map(_acts_at_once, self._candidates(payment))) == {True}
        is_paid = payment.state is PaymentState.PAID
        return self.is_performed(payment) or (charges_at_once and is_paid)

    def _candidates(self, payment: Payment) -> list[Operation]:
        """A step has the name of its operation, unless the flow has given it another."""
        operations = self._operations.get(payment.service, {})
        name = payment.step.partition(".")[0]
        return [operations[name]] if name in operations else list(operations.values())


class PaymentMatcher:
    """Compares again and again while a recovery goes on, but reads the whole log only once.

    `lost_ms` is when the lost window began.
    """

    def __init__(self, payments: Sequence[Payment], steps: ProviderSteps, lost_ms: int) -> None:
        self._steps = steps
        self._lost_ms = lost_ms
        self._by_identity = defaultdict[str, list[Payment]](list)
        for payment in payments:
            self._by_identity[payment.identity].append(payment)
        self._by_child_mark = defaultdict[str, list[str]](list)
        for identity in filter(child_mark, self._by_identity):
            self._by_child_mark[child_mark(identity)].append(identity)
        # The id of the transaction that owns each identity's payments.
        self._owners: dict[str, str] = {}
        self._read_ms = 0

    def compare(self, log: LogReader, found: Reconciliation) -> PaymentComparison:
        for begun in self._new_orders(log):
            self._note_owner(begun, log.deployment)
        by_transaction = defaultdict[str, list[Payment]](list)
        for identity, transaction in self._owners.items():
            by_transaction[transaction] += self._by_identity[identity]
        strays = self._strays(log)
        families = set(map(family_of, found.open_identities))
        awaited: list[Payment] = []
        lost = defaultdict[str, list[Payment]](list)
        for payment in strays:
            state = self._steps.state_of(payment)
            # The repeat of a refunded call would commit unpaid, so it must be checked too.
            if state is not PaymentState.UNPAID and family_of(payment.identity) in families:
                awaited.append(payment)
            elif state in _STANDING:
                lost[payment.identity].append(payment)
        by_hand = [ManualEntry(_kind_of_loss(log, name), own) for name, own in lost.items()]
        by_hand += self._ended_orders(log, by_transaction)
        is_earlier = log.keyed_children_ms is None or self._lost_ms < log.keyed_children_ms
        has_paid = any(self._steps.state_of(payment) in _STANDING for payment in strays)
        return PaymentComparison(
            by_transaction, strays, awaited, by_hand, self._lost_ms, is_earlier and has_paid
        )

    def _note_owner(self, begun: Begun, deployment: str) -> None:
        if begun.identity in self._by_identity:
            self._owners[begun.identity] = begun.transaction
        # A redrive shares its key with the attempts before it, whose payments are not its own.
        if self._by_child_mark and not begun.redrive_of:
            lasting = begun.origin.lasting_key if isinstance(begun.origin, Parent) else ""
            mark = key_mark(deployment, lasting or begun.key)
            for identity in self._by_child_mark.get(mark, ()):
                self._owners[identity] = begun.transaction

    def _strays(self, log: LogReader) -> list[Payment]:
        unknown = [identity for identity in self._by_identity if identity not in self._owners]
        expired = log.expired_identities(unknown)
        # Without a step, the digits may be any other system's id.
        return [
            payment
            for identity in unknown
            for payment in self._by_identity[identity]
            if payment.step and identity not in expired
        ]

    def _new_orders(self, log: LogReader) -> Iterator[Begun]:
        since_ms = self._read_ms - CLOCK_SKEW_MS
        is_first = not self._read_ms
        self._read_ms = time.time_ns() // 1_000_000
        if is_first and self._by_identity:
            yield from log.all_begun(_PAGE_ROWS)
        elif self._by_identity:
            query = TransactionQuery(since_ms=since_ms, limit=LIMIT_MAX)
            ids = [summary.transaction for summary in all_matches(log, query)]
            for first in range(0, len(ids), _PAGE_ROWS):
                yield from log.begun(ids[first : first + _PAGE_ROWS])

    def _ended_orders(
        self, log: LogReader, by_transaction: Mapping[str, Sequence[Payment]]
    ) -> Iterator[ManualEntry]:
        """An order that had ended before the loss has seen all its calls."""
        ids = list(by_transaction)
        for first in range(0, len(ids), _PAGE_ROWS):
            for stored in log.load([], ids[first : first + _PAGE_ROWS]):
                if stored.decided is not None and stored.decided.at_ms > self._lost_ms:
                    payments = by_transaction[stored.begun.transaction]
                    yield from self._mismatches(stored, stored.decided, payments)

    def _mismatches(
        self, stored: StoredTransaction, decided: Decided, payments: Sequence[Payment]
    ) -> Iterator[ManualEntry]:
        begun = stored.begun
        found = defaultdict[Mismatch, list[Payment]](list)
        for payment in self._steps.names.named(stored, payments):
            if mismatch := self._mismatch_of(stored, decided, payment):
                found[mismatch].append(payment)
        for mismatch, own in found.items():
            yield ManualEntry(mismatch, own, begun.key, begun.transaction)

    def _mismatch_of(
        self, stored: StoredTransaction, decided: Decided, payment: Payment
    ) -> Mismatch | None:
        state = self._steps.state_of(payment)
        if decided.is_resolved:
            is_booked = decided.decision is Decision.COMMIT
            mismatch = Mismatch.UNFINISHED if is_booked else Mismatch.RESOLVED
            return mismatch if state in _STANDING else None
        is_recorded = payment.step in answers_of(stored) and self._steps.is_performed(payment)
        is_own = payment.identity == stored.begun.identity
        if is_own and (is_recorded or _commits(decided, payment.step)):
            return Mismatch.UNPAID if state is PaymentState.REFUNDED else None
        return Mismatch.SURPLUS if state is PaymentState.PAID else None


def family_of(identity: str) -> int:
    """Return the first digits, which all descendants of a transaction keep; see `identities`."""
    return began_ms_of(identity)


def _kind_of_loss(log: LogReader, identity: str) -> Mismatch:
    """Only the descendants of a scheduled run show how early they may have begun."""
    earliest_ms = 0 if is_timeless(identity) else began_ms_of(identity)
    return Mismatch.LOST_OR_OLDER if earliest_ms < log.unnamed_expiries_ms else Mismatch.LOST


def _acts_at_once(operation: Operation) -> bool:
    return not operation.prepares or operation.commits_nothing


def _commits(decided: Decided, step: str) -> bool:
    if decided.decision is Decision.ABORT:
        return False
    if decided.commits is None:
        # A saga lists its commits if it has replaced a step.
        return plain_name(step) == step
    performs = [one.name for one in decided.flow.performs] if decided.flow else []
    return step in (*decided.commits, *performs)
