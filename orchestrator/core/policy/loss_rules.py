"""What may be done with undecided work after a failover or restore has lost commits.

raytx assumes nothing about the lost run, which may have taken another path, got other answers and
waited for other times. All that counts is `Evidence`: the surviving log, the receipts in the
services' own databases, and what an operator has found at the providers. `PERMITTED` maps it to
actions. Work that needs any other action is parked, and a request for one is refused.

A caller's cancel that is not permitted waits for the outcome of a parked transaction, and is
refused for a sleeping one.
"""

from collections.abc import Collection, Mapping
from enum import Enum, Flag, auto
from typing import Final

from msgspec.structs import replace

from raytx.orchestrator.wire.messages import ActKind
from raytx.orchestrator.wire.records import Act, Decided, StoredTransaction

# Stripe, among others, may forget an idempotency key after a day. The last hour is left for an
# operator to follow the advice.
KEYS_KEPT_MS: Final = 23 * 3_600_000


class Evidence(Enum):
    """What is known about a transaction's lost run."""

    # No loss concerns it, it has no external step, or an operator has found nothing served.
    CLEAR = auto()
    # The surviving log has it asleep until after the loss, so it can only have been cancelled.
    NOT_DUE = auto()
    UNCHECKED = auto()
    # An operator has retried it without saying what was served.
    RETRIED = auto()
    # An operator has named all steps that providers have served.
    SERVED = auto()
    # A service's own database has its receipt. This applies in addition to any other evidence.
    COMMITTED = auto()


class Permission(Flag):
    # Continue without waiting for an operator.
    RUN = auto()
    # Abort because of a refusal, a timeout or the flow's own choice.
    ABORT = auto()
    # Roll back or replace a provider's call that an operator has not named as served.
    DROP_CALL = auto()
    # The same, if only this retry has sent the call and the handler has refused it.
    DROP_NEW_REFUSAL = auto()
    CALLER_CANCEL = auto()
    OPERATOR_CANCEL = auto()


_DROP: Final = Permission.DROP_CALL | Permission.DROP_NEW_REFUSAL
_CANCEL: Final = Permission.CALLER_CANCEL | Permission.OPERATOR_CANCEL
PERMITTED: Final[Mapping[Evidence, Permission]] = {
    Evidence.CLEAR: Permission.RUN | Permission.ABORT | _DROP | _CANCEL,
    Evidence.NOT_DUE: _CANCEL,
    Evidence.UNCHECKED: Permission.OPERATOR_CANCEL,
    Evidence.RETRIED: Permission.RUN | Permission.DROP_NEW_REFUSAL | Permission.OPERATOR_CANCEL,
    Evidence.SERVED: Permission.RUN | _DROP,
    Evidence.COMMITTED: Permission.RUN | _DROP,
}


def permits(evidence: Evidence, action: Permission) -> bool:
    return action in PERMITTED[evidence]


def evidence_of(stored: StoredTransaction) -> Evidence:
    """Classify an undecided transaction with external steps, from a reply of the log."""
    if stored.predates_loss:
        return Evidence.UNCHECKED if stored.retried_after_loss else Evidence.NOT_DUE
    if stored.served is not None:
        return Evidence.SERVED if stored.served else Evidence.CLEAR
    return Evidence.RETRIED if stored.retried_after_loss else Evidence.CLEAR


def with_act(stored: StoredTransaction, act: Act) -> StoredTransaction:
    """Apply an operator's action. A plain retry keeps an earlier finding about the same loss."""
    if act.kind is not ActKind.RETRY:
        return stored
    keeps_finding = act.served is None and act.loss_ms <= stored.checked_loss_ms
    return replace(
        stored,
        checked_loss_ms=max(stored.checked_loss_ms, act.loss_ms),
        served=stored.served if keeps_finding else act.served,
    )


def is_confirmed_by_retry(sleeper: StoredTransaction) -> bool:
    """Whether a plain retry means "not served". It never overrides a more cautious retry."""
    return sleeper.predates_loss and (not sleeper.checked_loss_ms or sleeper.served == ())


def served_step(found: str) -> str:
    """Return the step's name from a finding, which may be `STEP@DIGEST`; see `served_requests`."""
    return found.partition("@")[0]


def left_out(served: Collection[str], commit: Decided) -> list[str]:
    """Return the served steps that a commit lacks. A declared saga commits all its steps."""
    if commit.commits is None:
        return []
    performs = (step.name for step in (commit.flow.performs if commit.flow else ()))
    return sorted(set(served).difference(commit.commits, performs))
