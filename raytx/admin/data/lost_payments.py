"""Compares a provider's payments and refunds of a lost window with the orders in the log.

A lost order that is submitted again has the idempotency keys of its lost run. If that run was
refunded, the provider replays its first answer, and the order can commit without being paid. If
that run paid with a replacement, such as `charge.r1`, the repeat begins again with `charge`, which
the provider may never have received. The repeat may also abort before it pays. Only the provider
has a record of these cases.
"""

from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from raytx.admin.deployed import open_log
from raytx.orchestrator.errors import invalid_input
from raytx.orchestrator.storage.place import Place
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.wire.ids import ID_LENGTH, is_id
from raytx.orchestrator.wire.records import Decision, StoredTransaction
from raytx.orchestrator.wire.replacements import plain_name

# A Begun record can be a megabyte.
_PAGE_ROWS: Final = 200


class PaymentOrder(msgspec.Struct, frozen=True):
    """The order that has a reference. `transaction` is None if the log has no such order yet."""

    reference: str
    transaction: str | None = None
    key: str = ""
    saga: str = ""
    state: str = ""
    # Whether the order has committed the step, or may still do so.
    is_relied_on: bool = False
    # Whether an operator has resolved the order, and may have entered it by hand.
    is_resolved: bool = False

    @property
    def is_surplus(self) -> bool:
        """Whether the order has ended without the payment, so that the customer is owed it."""
        return self.transaction is not None and not (self.is_relied_on or self.is_resolved)


def orders_of_payments(place: Place, references: Sequence[str]) -> list[PaymentOrder]:
    """Look up each `call.reference` or idempotency key. This reads every order of the log once."""
    for reference in references:
        if not is_id(reference[:ID_LENGTH]):
            message = f"{reference!r} is no call.reference or idempotency key"
            raise invalid_input(message)
    with open_log(place) as log:
        orders = dict(_orders_of(log, {reference[:ID_LENGTH] for reference in references}))
    return [_described(one, orders.get(one[:ID_LENGTH])) for one in references]


def _orders_of(log: LogReader, identities: set[str]) -> Iterator[tuple[str, StoredTransaction]]:
    for begun in log.all_begun(_PAGE_ROWS):
        if begun.identity in identities and (stored := log.stored(begun.transaction)):
            yield begun.identity, stored


def _described(reference: str, stored: StoredTransaction | None) -> PaymentOrder:
    if stored is None:
        return PaymentOrder(reference)
    begun = stored.begun
    step = reference[ID_LENGTH + 1 :]
    return PaymentOrder(
        reference,
        begun.transaction,
        begun.key,
        begun.saga,
        stored.state.name,
        is_relied_on=_may_commit(stored, step),
        is_resolved=stored.decided is not None and stored.decided.is_resolved,
    )


def _may_commit(stored: StoredTransaction, step: str) -> bool:
    """`step` may be empty, or be followed by the rest of an idempotency key."""
    decided = stored.decided
    if decided is None:
        return True
    if decided.decision is Decision.ABORT:
        return False
    if not step or decided.commits is None:
        # A saga lists its commits if it has replaced a step.
        return plain_name(step) == step
    performs = [one.name for one in decided.flow.performs] if decided.flow else []
    return any(f"{step}-".startswith(f"{name}-") for name in [*decided.commits, *performs])
