"""Decides whether a child of a `Subflow` step may begin, and adds what only its parent knows."""

from msgspec.structs import replace

from raytx.orchestrator.transaction_log.lost_work import LastLoss
from raytx.orchestrator.wire.identities import subflow_identity
from raytx.orchestrator.wire.messages import SubflowCall
from raytx.orchestrator.wire.receipt_names import ChildName
from raytx.orchestrator.wire.records import Begun, FlowRecords, StoredTransaction
from raytx.orchestrator.wire.subflows import PARENT_LABEL


def is_awaited(call: SubflowCall, parent: StoredTransaction) -> bool:
    """Whether the parent's step still needs this child. A late request must start nothing.

    The decision or the abandoning stage is durable before the step's rollback is sent. The rollback
    therefore finds every try of `do` that will ever exist.
    """
    if parent.ended_ms or parent.flow is None:
        return False
    return call.is_undo or (parent.decided is None and call.step not in parent.flow.abandoned())


def adopted(child: Begun, call: SubflowCall, parent: StoredTransaction, loss: LastLoss) -> Begun:
    """Return the record that the log stores for a child."""
    begun = parent.begun
    wakes = (parent.flow or FlowRecords()).wakes
    call = replace(
        call,
        identity=subflow_identity(begun.identity, call),
        receipt_name=ChildName.of(begun, call.step, call.role).encode(),
        is_background=begun.is_background or bool(wakes and not wakes[-1].by_event),
    )
    labels = tuple(sorted((dict(child.labels) | {PARENT_LABEL: begun.transaction}).items()))
    # A lost run of the parent may have been cancelled at any time, and then have run its undo.
    # Receipts keep a child from repeating its SQL, unless they have expired in the lost period.
    is_in_doubt = loss.is_in_doubt(begun) and (call.calls_providers or loss.is_long)
    due_ms = min(loss.earliest_ms(parent), loss.at_ms - 1) if is_in_doubt else 0
    return replace(child, called_by=call, labels=labels, due_ms=due_ms)
