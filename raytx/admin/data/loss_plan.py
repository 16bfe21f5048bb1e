"""Chooses the answer for each piece of work in doubt, from the providers' exports.

An answer is certain only if the exports cover every provider of the work. The answers are given in
the order of `LossAnswer`, one kind at a time, because work that was not served must see the books
as the lost run has left them. Otherwise it could charge an invoice that has been paid.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from msgspec.structs import replace

from raytx.admin.data.loss_advice import if_committed, if_served
from raytx.admin.data.lost_payments import PaymentComparison, ProviderSteps, family_of
from raytx.admin.data.payment_rows import Payment, PaymentState
from raytx.admin.data.reconcile import DoubtfulWork, Reconciliation
from raytx.orchestrator.core.flows.progress import answers_of
from raytx.orchestrator.core.recovery.served_requests import with_confirmation
from raytx.telemetry.event_log import iso
from raytx.wire.identities import base_identity
from raytx.wire.messages import Parent, Tick
from raytx.wire.reasons import Reason
from raytx.wire.records import StoredTransaction
from raytx.wire.replacements import plain_name


class LossAnswer(Enum):
    SERVED = auto()
    # The operator has compared the request of a served step with the provider's record.
    SAME_REQUEST = auto()
    # A step after the decision was served, and is not sent again.
    STEP_DONE = auto()
    CANCEL = auto()
    # The work was served, but its calls cannot be repeated safely.
    RESOLVE = auto()
    # The work calls no provider, and may start the work to which other payments belong.
    ANCESTOR = auto()
    NOT_SERVED = auto()
    # A scheduled run that was not served.
    RUN_LAST = auto()
    # Only a person can answer.
    UNKNOWN = auto()


class Statements(NamedTuple):
    """What the operator vouches for."""

    # The services whose exports have every call since `since_ms`.
    complete: frozenset[str] = frozenset()
    since_ms: int = 0
    # The services whose calls do no harm if they are repeated.
    may_repeat: frozenset[str] = frozenset()
    # Whether the lost window's orders, events and cancels have been sent again.
    is_caught_up: bool = False
    # The requests that the operator has compared: a transaction, and its `STEP@DIGEST`.
    same_requests: frozenset[tuple[str, str]] = frozenset()


class Item(NamedTuple):
    work: DoubtfulWork
    answer: LossAnswer
    payments: Sequence[Payment] = ()
    # The finding, for a served transaction.
    steps: Sequence[str] = ()
    # Why the answer is RESOLVE or UNKNOWN.
    reason: str = ""


class Plan(NamedTuple):
    """Each piece of work is in one of the lists. `answers` is sorted by `LossAnswer`."""

    answers: list[Item]
    # These are certain, but must wait for `Statements.is_caught_up`, or for the other items.
    later: list[Item]
    # Served work whose request the operator must compare.
    to_compare: list[Item]
    questions: list[Item]


def make_plan(
    found: Reconciliation,
    comparison: PaymentComparison,
    steps: ProviderSteps,
    said: Statements,
    early_exports: Mapping[str, int],
) -> Plan:
    """`early_exports` is as in `Review`."""
    judge = _Judge(comparison, steps, said, early_exports)
    items = _whole_retries([judge.item(work) for work in (*found.parked, *found.sleeping)])
    plan = Plan([], [], [], [item for item in items if item.answer is LossAnswer.UNKNOWN])
    certain = []
    for item in sorted(items, key=_position):
        if item.answer is LossAnswer.SAME_REQUEST and request_of(item) not in said.same_requests:
            plan.to_compare.append(item)
        elif item.answer is not LossAnswer.UNKNOWN:
            certain.append(item)
    is_booked = not plan.to_compare and not any(map(_may_be_paid, plan.questions))
    for item in certain:
        is_ready = said.is_caught_up or not _waits_for_event(item.work)
        if item.answer in (LossAnswer.NOT_SERVED, LossAnswer.RUN_LAST):
            is_ready = said.is_caught_up and is_booked
        if item.answer is LossAnswer.RUN_LAST and (found.retried or plan.questions):
            is_ready = False
        (plan.answers if is_ready else plan.later).append(item)
    return plan


def next_answers(answers: Sequence[Item]) -> list[Item]:
    """Return the leading answers of a plan that can be given together."""
    return [item for item in answers if _round(item) == _round(answers[0])]


def request_of(item: Item) -> tuple[str, str]:
    return item.work.transaction, _confirmation(item.work)


class _Judge:
    def __init__(
        self,
        comparison: PaymentComparison,
        steps: ProviderSteps,
        said: Statements,
        early_exports: Mapping[str, int],
    ) -> None:
        self._comparison = comparison
        self._steps = steps
        self._said = said
        self._early_exports = early_exports
        # By family, the services of the payments that belong to no transaction in the log.
        self._strays = defaultdict[int, set[str]](set)
        self._paid_strays = defaultdict[int, set[str]](set)
        for payment in comparison.strays:
            self._strays[family_of(payment.identity)].add(payment.service)
            if steps.state_of(payment) in (PaymentState.PAID, PaymentState.UNCLEAR):
                self._paid_strays[family_of(payment.identity)].add(payment.service)
        self._services_of_paid_strays = set[str]().union(*self._paid_strays.values())

    def item(self, work: DoubtfulWork) -> Item:
        payments = self._new_payments(work)
        if _has_other_references(work, payments):
            work = _with_other_keys(work)
        if reason := self._why_unknown(work, payments):
            return Item(work, LossAnswer.UNKNOWN, payments, reason=reason)
        paid = [one for one in payments if one.state is PaymentState.PAID]
        if work.is_undone:
            return Item(work, LossAnswer.CANCEL, payments)
        if _has_failed(work, payments):
            return Item(work, LossAnswer.RESOLVE, payments, reason="your database has committed it")
        if paid and work.step:
            return Item(work, LossAnswer.STEP_DONE, payments)
        return self._served(work, payments, paid) if paid else self._without_payment(work, payments)

    def _without_payment(self, work: DoubtfulWork, payments: Sequence[Payment]) -> Item:
        is_refunded = any(one.state is PaymentState.REFUNDED for one in payments)
        if reason := self._why_incomplete(work, work.providers or ()):
            return Item(work, LossAnswer.UNKNOWN, payments, reason=reason)
        return _refunded(work, payments) if is_refunded else self._unserved(work, payments)

    def _new_payments(self, work: DoubtfulWork) -> list[Payment]:
        """Leave out the calls whose end the restored log has."""
        stored = work.stored
        found = self._steps.names.named(stored, self._all_payments(work))
        payments = [one._replace(state=self._steps.state_of(one)) for one in found]
        if work.step:
            own = [one for one in payments if one.step in (work.step, "")]
            garbled = (one for one in payments if _may_be_garbled(one, work))
            return own + [one._replace(state=PaymentState.UNCLEAR) for one in garbled]
        return [
            one._replace(state=PaymentState.UNCLEAR)
            if one.state is PaymentState.REFUNDED and self._may_have_ended(work, one)
            else one
            for one in payments
            if not self._has_ended(stored, one)
        ]

    def _all_payments(self, work: DoubtfulWork) -> Sequence[Payment]:
        return self._comparison.by_transaction.get(work.transaction, ())

    def _has_ended(self, stored: StoredTransaction, payment: Payment) -> bool:
        if payment.identity != stored.begun.identity:
            return False
        if stored.flow and payment.step in stored.flow.abandoned():
            return True
        return payment.step in answers_of(stored) and self._steps.ends_with_answer(payment)

    def _may_have_ended(self, work: DoubtfulWork, payment: Payment) -> bool:
        """Whether the row may be that of an ended call, with more text after the step's name."""
        fits = self._steps.names.steps_of(work.stored, payment, self._all_payments(work))
        return any(self._has_ended(work.stored, payment._replace(step=step)) for step in fits)

    def _why_unknown(self, work: DoubtfulWork, payments: Sequence[Payment]) -> str:
        if reason := _why_unmatched(work):
            return reason
        if any(one.state is PaymentState.UNCLEAR for one in payments) or _is_mixed(payments):
            return "its rows show neither a plain payment nor a full refund"
        if _has_failed(work, payments) and not work.committed_in:
            return "it was parked again after an answer, as `raytx show` explains"
        if work.subflow_keys and self._strays[family_of(base_identity(work.stored.begun))]:
            return "one of its subflows may have been served"
        unseen = set(work.providers or ()).difference(one.service for one in payments)
        return self._why_incomplete(work, unseen)

    def _why_incomplete(self, work: DoubtfulWork, services: Iterable[str]) -> str:
        said = self._said
        needed = set(services) - said.may_repeat
        if missing := needed - said.complete:
            return f"no export of {min(missing)} is stated to be complete"
        if early := needed.intersection(self._early_exports):
            service = min(early)
            ends = iso(self._early_exports[service])
            return f"the export of {service} is from before {ends}, so it may lack a slow call"
        called_ms = work.first_call_ms
        if _is_new_child(work):
            # Another parent may have started it at any time in the lost window.
            called_ms = min(called_ms, self._comparison.lost_ms)
        if needed and called_ms < said.since_ms:
            return f"it may have called a provider before --since, at {iso(called_ms)}"
        return ""

    def _served(
        self, work: DoubtfulWork, payments: Sequence[Payment], paid: Sequence[Payment]
    ) -> Item:
        reason = self._why_not_repeated(work, payments, paid)
        steps = [
            self._steps.names.finding(work.stored, one, self._all_payments(work)) for one in paid
        ]
        if not reason and (confirmation := _confirmation(work)):
            finding = with_confirmation(work.stored.served or steps, confirmation)
            return Item(work, LossAnswer.SAME_REQUEST, payments, finding)
        if not reason:
            return Item(work, LossAnswer.SERVED, payments, steps)
        exposure = work.exposure
        is_awake = not exposure.is_asleep or exposure.awaits_lost_event
        may_resolve = is_awake and not any(call.must_roll_back for call in exposure.open_calls)
        if any(self._may_have_ended(work, one) for one in paid):
            may_resolve = False
        return Item(
            work, LossAnswer.RESOLVE if may_resolve else LossAnswer.UNKNOWN, payments, (), reason
        )

    def _why_not_repeated(
        self, work: DoubtfulWork, payments: Sequence[Payment], paid: Sequence[Payment]
    ) -> str:
        if _has_other_references(work, paid):
            return "its key has paid under another reference"
        flow = work.stored.flow
        logged = {step.name for stage in (flow.stages if flow else ()) for step in stage.steps}
        if any(plain_name(one.step) != one.step and one.step not in logged for one in paid):
            return "it has paid under a replacement key"
        if any(one.state is PaymentState.REFUNDED for one in payments):
            return "it has both a payment and a refund"
        kept_ms = min(self._steps.keys_kept_ms[one.service] for one in paid)
        if not work.exposure._replace(keys_kept_ms=kept_ms).is_recognised:
            return "its provider may have forgotten its keys, going by keys_kept_ms"
        return ""

    def _unserved(self, work: DoubtfulWork, payments: Sequence[Payment]) -> Item:
        begun = work.stored.begun
        family = family_of(begun.identity)
        if not work.step and self._may_own_stray(work, payments):
            reason = "a payment that no transaction has may be its own, under another reference"
            return Item(_with_other_keys(work), LossAnswer.UNKNOWN, payments, reason=reason)
        if not work.providers and (self._strays[family] or work.committed_in):
            return Item(work, LossAnswer.ANCESTOR)
        is_run = isinstance(begun.origin, Tick) and not (work.step or work.exposure.is_asleep)
        return Item(work, LossAnswer.RUN_LAST if is_run else LossAnswer.NOT_SERVED, payments)

    def _may_own_stray(self, work: DoubtfulWork, payments: Sequence[Payment]) -> bool:
        """A redrive has other references. Before format 32, so had a child's lost run."""
        begun = work.stored.begun
        services = self._paid_strays[family_of(begun.identity)].copy()
        services |= self._paid_strays[family_of(base_identity(begun))]
        # A row with its own reference shows that a caller submitted its lost run too.
        may_be_child = _is_new_child(work) or (begun.is_resubmitted and not payments)
        if may_be_child and self._comparison.has_unnamed_children:
            services |= self._services_of_paid_strays
        return not services.isdisjoint(work.providers or ())


def _is_new_child(work: DoubtfulWork) -> bool:
    """Whether a parent has started the work since the loss."""
    begun = work.stored.begun
    return isinstance(begun.origin, Parent) and begun.due_ms > 0 and not work.step


def _is_mixed(payments: Sequence[Payment]) -> bool:
    """Whether a refund may concern a paid step, with other text after the reference."""
    paid = [one for one in payments if one.state is PaymentState.PAID]
    refunded = [one for one in payments if one.state is PaymentState.REFUNDED]
    # A replacement has its own payment, after that of the replaced call was rolled back.
    return any(
        one.service == refund.service and plain_name(one.step) == one.step
        for one in paid
        for refund in refunded
    )


def _has_other_references(work: DoubtfulWork, payments: Iterable[Payment]) -> bool:
    return any(one.identity != work.stored.begun.identity for one in payments)


def _with_other_keys(work: DoubtfulWork) -> DoubtfulWork:
    """Withdraw the advice to repeat served calls, which would pay again."""
    advice = if_served(work.exposure._replace(has_same_keys=False))
    if work.committed_in:
        advice = if_committed(advice)
    return replace(work, if_served=advice, if_steps_known=None, if_same_request=None)


def _may_be_garbled(payment: Payment, work: DoubtfulWork) -> bool:
    """Whether a provider may have cut off the name of the parked step, or added text to it."""
    stored = work.stored
    end = stored.decided.flow if stored.decided else None
    known = {"", work.step, *answers_of(stored), *(work.exposure.steps or ())}
    known.update(step.name for step in (*(end.performs if end else ()), *stored.begun.after_abort))
    is_similar = work.step.startswith(payment.step) or payment.step.startswith(work.step)
    return is_similar and payment.step not in known and payment.service in work.services


def _why_unmatched(work: DoubtfulWork) -> str:
    if work.providers is None:
        return "the deployed app does not say which providers it calls"
    if work.provider_key is None or work.exposure.is_repeat:
        return "its lost run may have had other references"
    if work.exposure.may_lack_receipts:
        return "the backup is too old for the receipts in your databases"
    return ""


def _has_failed(work: DoubtfulWork, payments: Sequence[Payment]) -> bool:
    """Whether an earlier answer has left the whole transaction parked, other than for a request.

    Paid work whose retry a restart has interrupted simply needs its answer again.
    """
    is_interrupted = any(one.reason_code == Reason.LOADED_IN_DOUBT for one in work.stored.parked)
    if is_interrupted and any(one.state is PaymentState.PAID for one in payments):
        return False
    return work.exposure.was_retried and not work.step and not _confirmation(work)


def _refunded(work: DoubtfulWork, payments: Sequence[Payment]) -> Item:
    if work.if_cancelled is None or work.exposure.protection:
        return Item(work, LossAnswer.UNKNOWN, payments, reason="it was refunded, but cannot abort")
    return Item(work, LossAnswer.CANCEL, payments)


def _whole_retries(items: Sequence[Item]) -> list[Item]:
    """A retry sends all parked steps of a transaction, so each of them needs an answer."""
    unknown = {item.work.transaction for item in items if item.answer is LossAnswer.UNKNOWN}
    reason = "a retry would also send another step, which has no answer"
    return [
        item._replace(answer=LossAnswer.UNKNOWN, reason=reason)
        if item.answer is LossAnswer.NOT_SERVED and item.work.transaction in unknown
        else item
        for item in items
    ]


def _confirmation(work: DoubtfulWork) -> str:
    return next((one.confirmation for one in work.stored.parked if one.confirmation), "")


def _may_be_paid(item: Item) -> bool:
    return any(one.state in (PaymentState.PAID, PaymentState.UNCLEAR) for one in item.payments)


def _waits_for_event(work: DoubtfulWork) -> bool:
    """An answer would let the wait time out, although its event may only have been lost."""
    wait = work.stored.sleeper.wait if work.stored.sleeper else None
    return wait is not None and bool(wait.event)


def _round(item: Item) -> tuple[int, int]:
    """Each run of a schedule waits until the payments of the earlier runs are in the books."""
    origin = item.work.stored.begun.origin
    is_ancestor = item.answer is LossAnswer.ANCESTOR
    run_ms = origin.at_ms if is_ancestor and isinstance(origin, Tick) else 0
    # The answers up to RESOLVE do not depend on each other.
    return max(item.answer.value, LossAnswer.RESOLVE.value), run_ms


def _position(item: Item) -> tuple[int, int, int, str]:
    return *_round(item), item.answer.value, item.work.key
