"""Which calls an operator may make a statement about; `provider_keys` has the rule."""

from __future__ import annotations

from typing import Final

from raytx.errors import ErrorCode
from raytx.orchestrator.core.commit.two_phase_commit import TwoPhaseCommit
from raytx.orchestrator.core.state.states import Phase, RunState
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.shared_policy.provider_keys import SENT_AGAIN
from raytx.wire.records import WHOLE_TRANSACTION

UNDER_WAY: Final = (
    "nothing was done, because the call is under way, so a look at its provider proves nothing "
    "yet: look it up once `raytx show` asks you to"
)


def stated_steps(txn: Transaction, step: str) -> list[str]:
    """Return the parked steps that a statement about this step covers."""
    trouble = txn.trouble
    if txn.decided is None:
        is_forgotten = trouble.parked_by[0] == ErrorCode.KEY_FORGOTTEN
        is_awaited = txn.run_state is RunState.PARKED and trouble.blamed_step == step
        return [step] if is_forgotten and is_awaited else []
    code = ErrorCode.KEY_FORGOTTEN if step else ErrorCode.FAILOVER
    return [
        name
        for name, progress in txn.steps.items()
        if step in ("", name) and progress.parked and progress.error_code == code
        if not (progress.is_under_way or progress.resolved)
    ]


def note_resends(txn: Transaction, step: str, wall_ms: int) -> None:
    """Allow one more call for the steps that a stored statement covers."""
    steps = stated_steps(txn, step)
    txn.trouble.note_lookup(wall_ms, steps)
    for name in steps:
        if txn.decided is None:
            txn.trouble.note_parking(ErrorCode.CALL_UNDER_WAY, SENT_AGAIN, name)
        else:
            txn.steps[name].set_under_way(is_under_way=True)


def record_unsent(protocol: TwoPhaseCommit, txn: Transaction, step: str) -> None:
    """Record again that the calls of a refused statement await an operator.

    The log also refuses the repeat of an append whose reply was lost. It then shows these calls as
    under way, although the shard sends none of them.
    """
    if wait := txn.trouble.rollback_wait(step):
        protocol.call.append(wait)
    for name in stated_steps(txn, step):
        if txn.decided is None:
            protocol.parking.record_call(txn)
        else:
            progress = txn.steps[name]
            protocol.parking.record_step(txn, progress, progress.error_code, progress.error_message)


def is_under_way(txn: Transaction, step: str) -> bool:
    """Whether a call that raytx does not repeat by itself may still take effect."""
    progress = txn.steps.get(step)
    if progress is not None and progress.is_under_way:
        return progress.phase is not Phase.DONE
    trouble = txn.trouble
    if txn.decided is not None or trouble.fault is None:
        return False
    if trouble.parked_by[0] != ErrorCode.CALL_UNDER_WAY:
        return False
    if step not in (WHOLE_TRANSACTION, trouble.blamed_step):
        return False
    blamed = txn.steps.get(trouble.blamed_step)
    return blamed is None or not (blamed.has_voted or blamed.has_no_effect)


def may_be_served_yet(txn: Transaction, step: str, now_ms: int) -> bool:
    """Whether a call of this prepare is running, or has failed and may still arrive."""
    progress = txn.steps.get(step)
    is_calling = progress is not None and progress.phase is Phase.SENT and progress.outside_calls
    return bool(is_calling) or now_ms < txn.trouble.call_end_ms(step)
