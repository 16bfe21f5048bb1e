"""The calls that are under way or parked with E_KEY_FORGOTTEN, and what an operator can do."""

from collections.abc import Sequence
from enum import StrEnum

import msgspec

from raytx.admin.message_details import is_about_ask, needs_result
from raytx.errors import ErrorCode
from raytx.orchestrator.core.policy.pivots import protection_of
from raytx.shared_policy.provider_keys import current_attempt
from raytx.values.shell_words import shell_word
from raytx.wire.reasons import Reason
from raytx.wire.records import WHOLE_TRANSACTION, Act, Parked, StoredTransaction


class Remedy(StrEnum):
    """What to do if the call has taken effect."""

    # A commit, a rollback or an after-commit step.
    RESOLVE = "resolve"
    # The rollback of a prepare whose answer it needs.
    UNDO_AND_RESOLVE = "undo_and_resolve"
    # An awaited `perform_` step.
    ENTER_RESULT = "enter_result"
    # A prepare of a flow that cannot abort any more.
    UNDO_AND_REPEAT = "undo_and_repeat"
    # A prepare that was served before a restore or failover, so that a cancel could void a payment.
    ABORT_AS_IT_IS = "abort_as_it_is"
    # A prepare whose rollback needs its answer.
    CANCEL_AND_UNDO = "cancel_and_undo"
    CANCEL = "cancel"


class UnansweredCall(msgspec.Struct, frozen=True):
    """A call that may have taken effect, under a key that its provider may have forgotten.

    Attributes:
        reference: its `call.reference`, or "" for an `ask_` handler, which has none.
        attempt: the number by which a statement names the latest call.
        may_cancel: whether the transaction can be cancelled if the call has not taken effect.
        is_rollback: whether the call is that of a `rollback_` handler.
    """

    transaction: str
    step: str
    service: str
    reference: str
    attempt: int
    remedy: Remedy
    may_cancel: bool
    is_rollback: bool = False

    @property
    def is_awaited(self) -> bool:
        """Whether the step is a `perform_` step whose answer the flow awaits."""
        return self.remedy is Remedy.ENTER_RESULT

    @property
    def what_to_look_up(self) -> str:
        how = f"its call.reference is {self.reference}, and its idempotency keys begin with that"
        if not self.reference:
            how = "its idempotency key is in its request"
        if self.is_rollback:
            how += ". Look for the rollback's own call, such as a refund, and not for the prepare"
        return f"look up step {self.step} at the provider of {self.service}: {how}"

    @property
    def advice(self) -> str:
        served = f"--attempt {self.attempt} --reason served"
        resolve = f"`raytx resolve {self.transaction} {shell_word(self.step)} {served}`"
        cancel = f"`raytx cancel {self.transaction}`"
        if_not = f"{self.statement('retry')}, which sends it again"
        match self.remedy:
            case Remedy.RESOLVE:
                if_done = resolve
            case Remedy.UNDO_AND_RESOLVE:
                if_done = f"undo it at the provider, then {resolve}"
                if_not = "the same command. A retry would make the call, and then undo it"
            case Remedy.ENTER_RESULT:
                enter = command_if_served(self.transaction, self.step, self.attempt)
                if_done = f"{enter}, with what its handler would return"
                if_not += (
                    f"\n  or, to abort instead: {self.statement('cancel')}"
                    if self.may_cancel
                    else ""
                )
            case Remedy.UNDO_AND_REPEAT:
                if_done = f"undo it at the provider, then {if_not}"
            case Remedy.ABORT_AS_IT_IS:
                if_done = (
                    f"`raytx resolve {self.transaction} {served}`, which undoes nothing, "
                    "then fulfil or refund the order by hand"
                )
            case Remedy.CANCEL_AND_UNDO:
                if_done = f"{cancel}, and look here again for how to undo it"
            case Remedy.CANCEL:
                if_done = f"{cancel}, whose rollback undoes it"
        return (
            f"{self.what_to_look_up}\n"
            f"  if the call has taken effect: {if_done}\n"
            f"  if it has not: {if_not}"
        )

    def statement(self, command: str) -> str:
        call = f"--step {shell_word(self.step)} --attempt {self.attempt}"
        return f"`raytx {command} {self.transaction} --not-served {call}`"


def unanswered_calls(stored: StoredTransaction, acts: Sequence[Act]) -> list[UnansweredCall]:
    """`acts` are all the operator actions on the transaction."""
    forgotten = (one for one in stored.parked if one.code == ErrorCode.KEY_FORGOTTEN)
    return [_call_of(stored, parked, acts) for parked in forgotten]


def waiting_rollbacks(stored: StoredTransaction, acts: Sequence[Act]) -> list[UnansweredCall]:
    """Return such calls of abandoned steps. They are parked only after their flow's decision."""
    parked = {one.step for one in stored.parked}
    waits = (wait for wait in stored.forgotten_rollbacks if wait.step not in parked)
    return [_call_of(stored, wait, acts) for wait in waits]


def steps_under_way(stored: StoredTransaction) -> list[str]:
    """Return the steps whose calls must not be looked up yet.

    An undecided flow keeps its record after the answer, which its next stage has.
    """
    stages = stored.flow.stages if stored.flow else []
    answered = {answer.step for stage in stages for answer in stage.answers}
    records = (one for one in stored.parked if one.code == ErrorCode.CALL_UNDER_WAY)
    return [
        one.step or one.failed_step
        for one in records
        if one.step or one.failed_step not in answered
    ]


def advice_under_way(step: str) -> str:
    return (
        f"the call of step {step} is under way, so a look at its provider proves nothing yet. If "
        "no answer arrives, `raytx show` will ask you to look it up"
    )


def command_if_served(transaction: str, step: str, attempt: int = 0) -> str:
    options = f"--result JSON --attempt {attempt}" if attempt else "--result JSON"
    return f"`raytx resolve {transaction} {shell_word(step)} {options} --reason served`"


def _call_of(stored: StoredTransaction, parked: Parked, acts: Sequence[Act]) -> UnansweredCall:
    step = parked.step or parked.failed_step
    protection = protection_of(stored.flow.stages) if stored.flow else None
    is_open = stored.decided is None and not stored.served
    return UnansweredCall(
        transaction=stored.begun.transaction,
        step=step,
        service=parked.service,
        reference="" if is_about_ask(parked.message) else f"{stored.begun.identity}-{step}",
        attempt=current_attempt(acts, step),
        remedy=_remedy_for(stored, parked),
        may_cancel=is_open and (protection is None or protection.step == step),
        is_rollback=parked.reason_code == Reason.FORGOTTEN_ROLLBACK,
    )


def _remedy_for(stored: StoredTransaction, parked: Parked) -> Remedy:
    stages = stored.flow.stages if stored.flow else []
    if parked.step != WHOLE_TRANSACTION:
        return Remedy.UNDO_AND_RESOLVE if needs_result(parked.message) else Remedy.RESOLVE
    if any(stage.pivot == parked.failed_step for stage in stages):
        return Remedy.ENTER_RESULT
    if stored.served or (stored.checked_loss_ms and stored.served is None):
        return Remedy.ABORT_AS_IT_IS
    if protection_of(stages):
        return Remedy.UNDO_AND_REPEAT
    if is_about_ask(parked.message) or needs_result(parked.message):
        return Remedy.CANCEL_AND_UNDO
    return Remedy.CANCEL
