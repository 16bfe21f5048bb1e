"""Answers the cancels of a flow that a pivot protects; see `policy/pivots.py`.

A cancel that arrives before the pivot's answer waits among the flow's callers. It takes effect if
the answer ends the protection. Otherwise it gets the outcome, unless the flow sleeps or is parked.
"""

from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.effects import Canceller, ReplyTo
from raytx.orchestrator.core.policy.pivots import why_no_cancel
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.orchestrator.errors import ErrorCode


def hold_or_refuse(call: CoreCall, txn: Transaction, caller: ReplyTo) -> None:
    """Handle the cancel of a caller that has joined a protected flow."""
    assert txn.pivots is not None
    assert txn.protection is not None
    if not txn.protection.is_served:
        txn.pivots.has_held_cancel = True
    elif txn.is_undecided:
        _refuse(call, txn, caller)


def refuse_held_cancels(call: CoreCall, txn: Transaction) -> None:
    """A flow is about to sleep or has been parked, so its outcome may take days."""
    if txn.protection is not None and txn.protection.is_served:
        for caller in [one for one in txn.audience.callers if isinstance(one, Canceller)]:
            _refuse(call, txn, caller)


def _refuse(call: CoreCall, txn: Transaction, caller: ReplyTo) -> None:
    assert txn.protection is not None
    txn.audience.callers.remove(caller)
    call.reject(caller, ErrorCode.TOO_LATE, why_no_cancel(txn.protection))
