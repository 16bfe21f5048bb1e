"""Finds the orders whose payments a provider has refunded in a lost window.

A lost order that is submitted again has the idempotency keys of its lost run. If that run was
refunded, the provider replays its first answer, and the order can commit without being paid.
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

# A Begun record can be a megabyte.
_PAGE_ROWS: Final = 200


class RefundedOrder(msgspec.Struct, frozen=True):
    """The order that has a reference. `transaction` is None if the log has no such order yet."""

    reference: str
    transaction: str | None = None
    key: str = ""
    saga: str = ""
    state: str = ""
    # Whether the order has committed the refunded step, or may still do so.
    is_unpaid: bool = False


def refunded_orders(place: Place, references: Sequence[str]) -> list[RefundedOrder]:
    """Look up each `call.reference` or idempotency key. This reads every order of the log once."""
    for reference in references:
        if not is_id(reference[:ID_LENGTH]):
            message = f"--refunded: {reference!r} is no call.reference or idempotency key"
            raise invalid_input(message)
    with open_log(place) as log:
        orders = dict(_orders_of(log, {reference[:ID_LENGTH] for reference in references}))
    return [_described(one, orders.get(one[:ID_LENGTH])) for one in references]


def _orders_of(log: LogReader, identities: set[str]) -> Iterator[tuple[str, StoredTransaction]]:
    for begun in log.all_begun(_PAGE_ROWS):
        if begun.identity in identities and (stored := log.stored(begun.transaction)):
            yield begun.identity, stored


def _described(reference: str, stored: StoredTransaction | None) -> RefundedOrder:
    if stored is None:
        return RefundedOrder(reference)
    begun = stored.begun
    is_unpaid = _may_commit(stored, step=reference[ID_LENGTH + 1 :])
    return RefundedOrder(
        reference, begun.transaction, begun.key, begun.saga, stored.state.name, is_unpaid
    )


def _may_commit(stored: StoredTransaction, step: str) -> bool:
    """`step` may be empty, or be followed by the rest of an idempotency key."""
    decided = stored.decided
    if decided is None:
        return True
    if decided.decision is Decision.ABORT:
        return False
    if not step or decided.commits is None:
        return True
    return any(f"{step}-".startswith(f"{name}-") for name in decided.commits)
