"""What is known about a run of a transaction that a failover or restore may have lost."""

from typing import Final

import msgspec


class LostRun(msgspec.Struct, frozen=True, gc=False):
    # If true, external systems may have acted on a decision that the log has lost, so only an
    # operator may abort the transaction. An abort from any other source stays in `deciding` without
    # being sent to the log, and the transaction is parked.
    is_in_doubt: bool = False
    # While that is so: the operator's list of served steps, the names in it, and the steps that
    # were logged before the current retry.
    finding: tuple[str, ...] = ()
    served: tuple[str, ...] = ()
    earlier_steps: frozenset[str] = frozenset()
    # See `StoredTransaction.loss_ms`.
    loss_ms: int = 0
    # The services whose databases answer the transaction's steps from the receipt of the lost run.
    replaying: frozenset[str] = frozenset()
    # Whether the operator's latest action said that no provider has served the order.
    may_call_again: bool = False
    # See `lost_requests.has_other_keys`.
    has_other_keys: bool = False


NOTHING_LOST: Final = LostRun()
