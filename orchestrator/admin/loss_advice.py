"""Chooses the command for work that a provider may have served before a failover or restore.

Two rules make the advice safe. Served work never gets a rollback, which would void a captured
payment. It is retried only if the provider will recognise its idempotency keys.
"""

from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from raytx.orchestrator.wire.records import WHOLE_TRANSACTION

# Stripe, among others, may forget an idempotency key after a day. The last hour is left for the
# operator to follow the advice.
KEYS_KEPT_MS: Final = 23 * 3_600_000
RESOLVE_OTHER_STEPS: Final = (
    "resolve each other step of this transaction that was served, because a retry sends them all"
)


class AdvisedCommand(msgspec.Struct, frozen=True):
    """A command, what it sends to providers, and what the operator must do before or after it."""

    command: str
    sends: str
    first: str = ""
    then: str = ""


class OpenCall(NamedTuple):
    """A prepared external step. An `ask_x` step's rollback runs even if an operator resolves it."""

    step: str
    must_roll_back: bool


class Exposure(NamedTuple):
    """What the lost commits may have done at providers, and what a cancel would send to them."""

    transaction: str
    step: str
    has_same_keys: bool
    # How old its keys may be when a retry sends them again; 0 if it cannot have run.
    age_ms: int
    is_asleep: bool
    # Whether an operator's retry has already failed to commit it.
    was_retried: bool
    open_calls: list[OpenCall]
    after_abort: list[str]
    # The number of its steps that are parked because of the loss.
    parked_steps: int


def if_served(work: Exposure) -> AdvisedCommand:
    if work.step != WHOLE_TRANSACTION:
        return AdvisedCommand(
            f"raytx resolve {work.transaction} {work.step} --reason served", "nothing"
        )
    if work.has_same_keys and work.age_ms < KEYS_KEPT_MS and not work.was_retried:
        advice = _retry(work, "its remaining calls with the same keys, so nothing is charged twice")
        return replace(advice, then="resend its lost events at once") if work.is_asleep else advice
    if any(one.must_roll_back for one in work.open_calls):
        first = (
            "make sure that the provider will recognise the calls, or else refund their payments"
        )
        return _retry(work, "its remaining calls again", first)
    return AdvisedCommand(
        f"raytx resolve {work.transaction} --reason served",
        _sent_by_abort([], work.after_abort),
        "wait until it wakes and is parked" if work.is_asleep else "",
        "enter its other effects by hand, and submit the work that it would have started",
    )


def if_not_served(work: Exposure) -> AdvisedCommand:
    if work.step == WHOLE_TRANSACTION:
        return _retry(work, "its remaining calls")
    if work.parked_steps > 1:
        return _retry(work, "the calls of all its parked steps", RESOLVE_OTHER_STEPS)
    return _retry(work, "the call")


def if_cancelled(work: Exposure) -> AdvisedCommand | None:
    """Return the advice for work that was cancelled or refused; None if it is already decided."""
    if work.step != WHOLE_TRANSACTION:
        return None
    return AdvisedCommand(
        f"raytx cancel {work.transaction}", _sent_by_abort(work.open_calls, work.after_abort)
    )


def if_committed(advice: AdvisedCommand) -> AdvisedCommand:
    """Adapt advice to work that a service's own database has committed, and that cannot abort."""
    if advice.command.startswith("raytx resolve"):
        return replace(advice, sends="nothing, and the transaction ends as committed")
    fallback = "resolve it if it is parked again, which ends it as committed"
    return replace(advice, then=", and ".join(filter(None, (advice.then, fallback))))


def _retry(work: Exposure, sends: str, first: str = "") -> AdvisedCommand:
    return AdvisedCommand(f"raytx retry {work.transaction}", sends, first)


def _sent_by_abort(calls: list[OpenCall], after_abort: list[str]) -> str:
    sends = [f"the rollback of {one.step}, which would void a captured payment" for one in calls]
    sends += [f"the after_abort step {step}" for step in after_abort]
    return "; ".join(sends) or "nothing"
