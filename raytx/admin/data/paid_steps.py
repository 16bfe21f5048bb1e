"""Finds the step to which each payment of a transaction belongs; see `served_steps`."""

from collections.abc import Collection, Iterator, Sequence
from typing import Final

from raytx.admin.data.payment_rows import Payment, PaymentState
from raytx.application.app import App
from raytx.orchestrator.core.flows.progress import answers_of
from raytx.orchestrator.core.policy.served_steps import OPEN_END, fitting_steps
from raytx.orchestrator.core.recovery.operator_actions import STEP_CHARS_MAX
from raytx.wire.records import LoggedStep, RecordedCalls, StoredTransaction

_TEXT_CHARS_MAX: Final = STEP_CHARS_MAX - len(OPEN_END)


class PaidSteps:
    def __init__(self, app: App) -> None:
        self._declared = {
            (flow.name, flow.version): [
                LoggedStep(step.name, step.service, step.operation) for step in flow.steps
            ]
            for flow in app.flows
        }
        self._operations = {operation for flow in app.flows for _, operation in flow.operations()}

    def named(self, stored: StoredTransaction, payments: Sequence[Payment]) -> list[Payment]:
        """Cut off any text after the names of the steps. A row that fits two steps is unclear."""
        found = []
        for payment in payments:
            fits = self.steps_of(stored, payment, payments)
            if len(fits) > 1:
                found.append(payment._replace(state=PaymentState.UNCLEAR))
            elif fits and not _may_ask_for_more(stored):
                found.append(payment._replace(step=fits[0]))
            else:
                found.append(payment)
        return found

    def steps_of(
        self, stored: StoredTransaction, payment: Payment, payments: Sequence[Payment]
    ) -> list[str]:
        """Return the known steps that fit one of a transaction's payments."""
        names = {step.name for step in self._known(stored) if step.service == payment.service}
        texts = _texts_like(payment, payments)
        return fitting_steps(texts, names, answers_of(stored))[payment.step]

    def finding(
        self, stored: StoredTransaction, payment: Payment, payments: Sequence[Payment]
    ) -> str:
        """Name a served step for a retry, and leave the name open if text may have followed it."""
        text = payment.step
        is_known = self.steps_of(stored, payment, payments) == [text]
        is_operation = [one for one in self._operations if text.startswith(one)] == [text]
        # If a shorter text has a row of its own, the handler adds nothing to its references.
        has_stem = any(
            text.startswith(one) for one in _texts_like(payment, payments) if one != text
        )
        if is_known or is_operation or has_stem or not _may_ask_for_more(stored):
            return text
        return text[:_TEXT_CHARS_MAX] + OPEN_END

    def _known(self, stored: StoredTransaction) -> Iterator[LoggedStep]:
        begun = stored.begun
        yield from self._declared.get((begun.flow, begun.version), begun.after_abort)
        for stage in stored.flow.stages if stored.flow else ():
            yield from stage.steps
        if stored.decided and stored.decided.flow:
            yield from stored.decided.flow.performs


def recorded_calls(payments: Sequence[Payment]) -> RecordedCalls:
    calls = {(one.service, one.step[:_TEXT_CHARS_MAX]) for one in payments if one.step}
    return tuple(sorted(calls))


def _may_ask_for_more(stored: StoredTransaction) -> bool:
    return stored.begun.is_flow and stored.decided is None


def _texts_like(payment: Payment, payments: Sequence[Payment]) -> Collection[str]:
    source = payment.service, payment.identity
    return {payment.step} | {
        one.step for one in payments if one.step and (one.service, one.identity) == source
    }
