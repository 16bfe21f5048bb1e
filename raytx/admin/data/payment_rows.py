"""Decides what a provider has done for one step, from all the rows that have its reference.

Providers differ in how they show a refund. It may be the status of the payment's row, an amount in
that row, or a row of its own. Several rows are netted if their signed amounts are known, and are
otherwise the stages of one payment only if raytx knows all their words as such. Anything else is
unclear, because a wrong guess would commit an unpaid order, or cancel a paid one.
"""

from collections.abc import Iterable, Mapping, Sequence
from decimal import Decimal
from enum import StrEnum
from typing import Final, NamedTuple

from raytx.admin.data.refund_signs import Sign


class PaymentState(StrEnum):
    # The provider has captured money or delivered something.
    PAID = "paid"
    # The call was refunded in full, or voided.
    REFUNDED = "refunded"
    # The call was declined, or has only authorized a payment.
    UNPAID = "unpaid"
    # The call is pending, disputed or partly refunded, so a person must look at it.
    UNCLEAR = "unclear"


# The words are plain names, without spaces or capitals.
_VOIDS: Final = ("canceled", "cancelled", "voided")
_ACCEPTANCES: Final = (
    *("received", "authorized", "authorised", "authorisedpending"),
    *("uncaptured", "requirescapture"),
)
_SETTLING: Final = ("captured", "sentforsettle", "settled", "settledbulk", "settledexternally")
_DELIVERING: Final = ("sent", "delivered")
_REFUNDING: Final = ("sentforrefund", "refunded", "refundedbulk", "refundedexternally")
_WORDS: Final[Mapping[PaymentState, Sequence[str]]] = {
    PaymentState.PAID: ("paid", "succeeded", "completed", *_SETTLING, *_DELIVERING),
    PaymentState.REFUNDED: (*_REFUNDING, *_VOIDS),
    PaymentState.UNPAID: (
        *_ACCEPTANCES,
        *("failed", "declined", "refused", "retried", "denied", "requirespaymentmethod"),
    ),
    PaymentState.UNCLEAR: ("pending", "processing", "partiallyrefunded", "disputed", "reversed"),
}
USUAL_MEANINGS: Final[Mapping[str, PaymentState]] = {
    word: state for state, words in _WORDS.items() for word in words
}


class Payment(NamedTuple):
    """What a provider has done for one step. `step` is "" if the reference is cut off."""

    service: str
    identity: str
    step: str
    state: PaymentState
    # As the file has it; "" without such a column.
    amount: str
    # The file and line of its first row.
    source: str
    # Whether its only successful rows have negative amounts, which fits a payout as well.
    is_outgoing: bool = False
    # Whether the provider has accepted the call, and has neither completed nor declined it.
    is_accepted: bool = False

    @property
    def reference(self) -> str:
        return f"{self.identity}-{self.step}" if self.step else self.identity


class PaymentRow(NamedTuple):
    """One row of an export. The state of its `payment` is only the meaning of its status word."""

    payment: Payment
    word: str
    # These two are None if the file lacks the column, or the cell is empty.
    amount: Decimal | None
    refunded: Decimal | None
    signs: Sign
    # Whether it has the idempotency key of a rollback.
    is_rollback: bool
    # Whether its word is the type of one movement of money, and not the status of the payment.
    is_movement: bool
    # Whether an unused column has its type.
    has_type: bool
    header: tuple[str, ...]
    cells: tuple[str, ...]
    # Whether one export has this row several times, so that it may stand for several payments.
    is_repeated: bool = False

    @property
    def meaning(self) -> PaymentState:
        return self.payment.state

    @property
    def is_explained(self) -> bool:
        """Whether only the operator has said what its word means."""
        return USUAL_MEANINGS.get(self.word) is not self.meaning

    @property
    def is_negative(self) -> bool:
        return self.amount is not None and self.amount < 0

    @property
    def shows_refund(self) -> bool:
        """Whether more than its word says that money has gone back."""
        return self.is_negative or self.is_rollback or bool(self.refunded)

    @property
    def state(self) -> PaymentState:
        has_open_sign = Sign.REVERSAL in self.signs or (self.signs and not self.shows_refund)
        if has_open_sign or not self.payment.step:
            return PaymentState.UNCLEAR
        if self.meaning is PaymentState.UNPAID and self.refunded:
            return PaymentState.UNCLEAR
        if self.meaning is PaymentState.PAID and self.shows_refund:
            return PaymentState.REFUNDED
        return self.meaning

    @property
    def is_outgoing(self) -> bool:
        is_refund = self.is_rollback or self.refunded or self.signs
        return self.meaning is PaymentState.PAID and self.is_negative and not is_refund


def combined(found: Iterable[PaymentRow]) -> Payment:
    """Combine the rows of one reference. Files that overlap may have the same row."""
    distinct: dict[tuple[str, ...], PaymentRow] = {}
    for row in found:
        if row.is_repeated or row.cells not in distinct:
            distinct[row.cells] = row
    rows = list(distinct.values())
    first = next((row for row in rows if row.state is PaymentState.PAID or row.refunded), rows[0])
    moves = [row for row in rows if row.state is not PaymentState.UNPAID]
    is_outgoing = bool(moves) and all(row.is_outgoing for row in moves)
    state = _state_of(rows, is_outgoing=is_outgoing)
    return first.payment._replace(
        state=state,
        is_outgoing=is_outgoing and state is PaymentState.REFUNDED,
        is_accepted=state is PaymentState.UNPAID and all(row.word in _ACCEPTANCES for row in rows),
    )


def _state_of(rows: Sequence[PaymentRow], *, is_outgoing: bool) -> PaymentState:
    states = {row.state for row in rows}
    if states == {PaymentState.UNPAID}:
        return PaymentState.UNPAID
    if PaymentState.UNCLEAR in states or not _belong_together(rows):
        return PaymentState.UNCLEAR
    if PaymentState.REFUNDED not in states:
        return PaymentState.PAID
    if any(row.is_repeated and row.state is PaymentState.PAID for row in rows):
        return PaymentState.UNCLEAR
    return PaymentState.REFUNDED if is_outgoing or _is_undone(rows) else PaymentState.UNCLEAR


def _belong_together(rows: Sequence[PaymentRow]) -> bool:
    """Whether the rows describe a single payment, and what has become of it."""
    paid = [row for row in rows if row.state is PaymentState.PAID]
    if len(rows) > 1 and any(row.is_explained for row in rows):
        others = [row for row in rows if row.state is PaymentState.REFUNDED and row.is_negative]
        return len(paid) == 1 and len(others) == len(rows) - 1
    # A captured payment cannot be voided, so that row may be a refund that was called off.
    if paid and any(row.word in _VOIDS for row in rows):
        return False
    return len(paid) <= 1 or _are_stages(paid)


def _are_stages(paid: Sequence[PaymentRow]) -> bool:
    """Any other second row may be a second payment, or a refund, as only its file's title says."""
    words = {row.word for row in paid}
    is_one_path = words.issubset(_SETTLING) or words.issubset(_DELIVERING)
    return is_one_path and len(words) == len(paid) and len({row.header for row in paid}) == 1


def _is_undone(rows: Sequence[PaymentRow]) -> bool:
    """Whether the refunds are certain to cover the whole payment."""
    refunds = [row for row in rows if row.state is PaymentState.REFUNDED]
    payments = [row for row in rows if row.state is PaymentState.PAID or row.refunded]
    if not payments:
        refunds = [row for row in refunds if row.word not in _VOIDS]
        payments = _own_rows(rows, refunds)
        refunds = [row for row in refunds if row not in payments]
    if not refunds:
        return True
    # A hold or a conversion also takes the amount out of the balance.
    if any(row.is_outgoing and row.has_type for row in refunds):
        return False
    paid = max((abs(row.amount) for row in payments if row.amount), default=None)
    # Some providers list each stage of one refund, so the amounts cannot be added up.
    refunded = max(abs(row.refunded or row.amount or Decimal(0)) for row in refunds)
    if paid is None or not refunded:
        # Only raytx sends such a key, and only to undo the whole step.
        return all(row.is_rollback for row in refunds)
    return refunded >= paid


def _own_rows(rows: Sequence[PaymentRow], refunds: Sequence[PaymentRow]) -> list[PaymentRow]:
    """Return the rows that have the amount of a payment of which no row says "paid"."""
    statuses = [row for row in rows if not (row.shows_refund or row.is_movement)]
    if accepted := [row for row in statuses if row.word in _ACCEPTANCES]:
        return accepted
    # The status of the payment's row may have become "refunded". Of several, any may be a refund's.
    changed = [row for row in statuses if row in refunds]
    return changed if len(changed) == 1 else []
