"""The text and the JSON that `raytx reconcile` prints."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec
from rich.text import Text

from raytx.admin.data.loss_advice import AdvisedCommand
from raytx.admin.data.loss_answers import Answered, Review
from raytx.admin.data.loss_plan import Item, LossAnswer, Statements
from raytx.admin.data.loss_status import LossStatus
from raytx.admin.data.lost_payments import ManualEntry, Mismatch
from raytx.admin.data.payment_export import PaymentExport
from raytx.admin.data.payment_rows import Payment
from raytx.admin.data.planned_move import IF_PLANNED_MOVE
from raytx.admin.data.reconcile import DoubtfulWork, Reconciliation
from raytx.admin.number_text import plural
from raytx.admin.transactions.lost_steps import LostStep
from raytx.admin.transactions.subflows import LostSubflow
from raytx.cli.output import complete_commands
from raytx.cli.settle import settlement_lines
from raytx.deploy.databases.settle import Settlement
from raytx.orchestrator.core.policy.loss_rules import BEFORE_REQUEST
from raytx.storage.place import Loss, lost_period
from raytx.telemetry.event_log import iso
from raytx.values.redaction import as_written, redact

_UNKNOWN = "an unknown service"
_ITEMS_SHOWN = 10
# The fields of `DoubtfulWork` that only a plan needs.
_INTERNAL: Final = ("stored", "exposure", "providers", "first_call_ms", "is_undone")
_ANSWERS: Final[Mapping[LossAnswer, str]] = {
    LossAnswer.SERVED: "served: repeat the calls under the same keys, and continue",
    LossAnswer.SAME_REQUEST: "served, with the request that you have compared: continue",
    LossAnswer.STEP_DONE: "a step after the outcome was served: do not send it again",
    LossAnswer.CANCEL: "refunded or undone: cancel",
    LossAnswer.RESOLVE: "cannot be repeated safely: resolve it, which keeps the payment",
    LossAnswer.ANCESTOR: "calls no provider: continue",
    LossAnswer.NOT_SERVED: "not served: continue",
    LossAnswer.RUN_LAST: "a scheduled run that was not served: continue, after all other work",
}
_MISMATCHES: Final[Mapping[Mismatch, str]] = {
    Mismatch.LOST: "with a payment: submit each again before the close, or else enter it by hand",
    Mismatch.LOST_OR_OLDER: (
        "lost, or older than the backup: look up the date of each payment. Only an order that was "
        "paid in the lost window must be submitted again, or entered by hand"
    ),
    Mismatch.RESOLVED: "resolved with a payment that stands: enter each by hand, or refund it",
    Mismatch.UNFINISHED: "resolved, and booked in your database: check their other steps by hand",
    Mismatch.SURPLUS: "ended without this payment: refund it, unless the provider has since",
    Mismatch.UNPAID: "committed, but refunded: collect the payment again, or undo the order",
}


def status_json(status: LossStatus, review: Review | None) -> dict[str, Any]:
    found = status.found
    result = {
        "losses": [loss._asdict() for loss in found.losses],
        "sales_held": status.are_sales_held,
        "services": found.services,
        "parked": [_plain(work) for work in found.parked],
        "sleeping": [_plain(work) for work in found.sleeping],
        "sleeping_flows": msgspec.to_builtins(found.sleeping_flows),
        "retried": list(map(as_written, found.retried)),
        "stopped_rollbacks": found.stopped_rollbacks,
        "subflows": [_plain_lost(one) for one in found.subflows],
        "direct_steps": [_plain_lost(one) for one in found.direct_steps],
        "settle": msgspec.to_builtins(status.settlement),
        "audit": status.audit.to_json() if status.audit else None,
    }
    return result | (_review_json(review) if review else {})


def status_text(status: LossStatus, review: Review | None, *, shows_all: bool) -> Iterator[Text]:
    found = status.found
    if not (review or found.losses or found.parked):
        yield Text("nothing to compare: no restore or failover has lost commits, or it is closed")
    if review is None:
        yield from _window_text(found.losses)
        is_short = len(found.parked) + len(found.sleeping) <= _ITEMS_SHOWN
        yield from _listed_work(found) if shows_all or is_short else _counted_work(found)
    else:
        yield from _review_text(review, shows_all=shows_all)
    if retried := found.retried:
        shown = ", ".join(map(as_written, retried[:_ITEMS_SHOWN]))
        yield Text(f"\n{plural(len(retried), 'retried transaction')} still undecided: {shown}")
    yield from _subflow_items(found.subflows)
    yield from _direct_items(found.direct_steps)
    yield Text()
    yield from _checks_text(status)


def _window_text(losses: Sequence[Loss]) -> Iterator[Text]:
    if losses:
        window = lost_period(losses)
        yield Text(f"lost window: {iso(window.since_ms)} to {iso(window.until_ms)}")


def plan_text(export: PaymentExport, said: Statements, review: Review) -> Iterator[Text]:
    """Show what was read and stated, and what a confirmation will do."""
    yield from _window_text(review.found.losses)
    for file in export.files:
        columns = ", ".join(f"{column}={as_written(name)}" for column, name in file.columns.items())
        yield Text(
            f"{file.path} ({file.service}): {plural(file.rows, 'row')}, of which "
            f"{file.rows_without_reference:,} without a reference; columns: {columns}"
        )
    for service in sorted(said.complete):
        yield Text(f"you state that {service} has served nothing else since {iso(said.since_ms)}")
    plan = review.plan
    same = [item for item in plan.answers if item.answer is LossAnswer.SAME_REQUEST]
    if same:
        yield Text("\nyou state that the provider got these requests:")
        yield from map(_request_line, same)
    yield Text("\nplan:" if plan.answers else "\nplan: there is nothing to answer now")
    counts = Counter((item.answer, item.reason) for item in plan.answers)
    for (answer, reason), count in counts.items():
        yield Text(f"{count:>8,}  {_ANSWERS[answer]}{f' ({reason})' if reason else ''}")
    if plan.later:
        yield Text(f"{len(plan.later):>8,}  must wait for other answers, or for --caught-up")
    if left := len(plan.to_compare) + len(plan.questions):
        yield Text(f"{left:>8,}  must wait for you; they are listed below")
    yield Text(
        "The same rules then apply to the work that has waited, or that is started meanwhile. "
        "Served work may stop again, so that you can compare its request. "
        "raytx also stores the references for good, so that no lost order runs again unchecked."
    )


def answered_text(answered: Answered) -> Iterator[Text]:
    yield Text(f"\n{plural(answered.counts.total(), 'answer')} given")
    for answer, count in answered.counts.items():
        yield Text(f"{count:>8,}  {_ANSWERS[answer]}")
    if answered.is_closed:
        yield Text("the loss is closed")


def _review_json(review: Review) -> dict[str, Any]:
    plan = review.plan
    comparison = review.comparison
    return {
        "plan": [_plain_item(item) for item in plan.answers],
        "later": [_plain_item(item) for item in plan.later],
        "to_compare": [_plain_item(one) | {"request": _request(one)} for one in plan.to_compare],
        "questions": [_plain_item(item) for item in plan.questions],
        "awaited": [_plain_payment(payment) for payment in comparison.awaited],
        "by_hand": [
            {
                "mismatch": entry.mismatch.value,
                "key": as_written(entry.key),
                "transaction": entry.transaction,
                "payments": [_plain_payment(payment) for payment in entry.payments],
            }
            for entry in comparison.by_hand
        ],
    }


def _plain_item(item: Item) -> dict[str, Any]:
    return {
        "transaction": item.work.transaction,
        "key": as_written(item.work.key),
        "step": item.work.step,
        "answer": item.answer.name.lower(),
        "reason": item.reason,
        "payments": [_plain_payment(payment) for payment in item.payments],
    }


def _plain_payment(payment: Payment) -> dict[str, str]:
    return {
        "service": payment.service,
        "reference": payment.reference,
        "state": payment.state.value,
        "amount": payment.amount,
        "source": payment.source,
    }


def _plain(work: DoubtfulWork) -> dict[str, object]:
    fields = msgspec.structs.asdict(work)
    shown = {name: value for name, value in fields.items() if name not in _INTERNAL}
    return {**msgspec.to_builtins(shown), "labels": as_written(work.labels)}


def _plain_lost(lost: LostSubflow | LostStep) -> dict[str, object]:
    return {**msgspec.to_builtins(lost), "key": as_written(lost.key)}


def _review_text(review: Review, *, shows_all: bool) -> Iterator[Text]:
    plan = review.plan
    comparison = review.comparison
    if plan.to_compare:
        yield Text(
            f"\n{plural(len(plan.to_compare), 'request')} to compare with the provider's records. "
            "They rest on values that were lost, so the provider may have got other ones."
        )
        yield from map(_request_line, plan.to_compare)
    if plan.questions:
        yield Text(f"\n{plural(len(plan.questions), 'open question')}:")
    for reason, count in Counter(item.reason for item in plan.questions).items():
        yield Text(f"{count:>8,}  {reason}")
    shown = plan.questions if shows_all else plan.questions[:_ITEMS_SHOWN]
    for item in shown:
        yield _item(item.work, [item.reason, *map(_payment_line, item.payments)])
    if omitted := len(plan.questions) - len(shown):
        yield Text(f"\n  and {omitted:,} more, which --all lists")
    if plan.later:
        yield Text(f"\n{plural(len(plan.later), 'transaction')} to continue after the next step")
    if awaited := comparison.awaited:
        yield Text(f"\n{plural(len(awaited), 'payment')} of work that may yet be started again")
        shown_payments = awaited if shows_all else awaited[:_ITEMS_SHOWN]
        yield from (Text(f"  {_payment_line(payment)}") for payment in shown_payments)
    for mismatch, advice in _MISMATCHES.items():
        if entries := [one for one in comparison.by_hand if one.mismatch is mismatch]:
            noun = "lost order" if mismatch is Mismatch.LOST else "order"
            yield Text(f"\n{plural(len(entries), noun)} {advice}")
            yield from map(_entry_lines, entries)


def _request_line(item: Item) -> Text:
    amounts = "; ".join(f"{one.amount} ({one.source})".lstrip() for one in item.payments)
    return Text(f"  {as_written(item.work.key)}: {_request(item)} <-> {as_written(amounts)}")


def _request(item: Item) -> str:
    (message,) = (one.message for one in item.work.stored.parked if one.confirmation)
    request: str = as_written(message.partition(BEFORE_REQUEST)[2])
    return request


def _entry_lines(entry: ManualEntry) -> Text:
    name = f"{as_written(entry.key)}: " if entry.key else ""
    return Text("\n".join(f"  {name}{_payment_line(payment)}" for payment in entry.payments))


def _payment_line(payment: Payment) -> str:
    words = (payment.reference, payment.state, payment.amount, f"({payment.source})")
    line: str = as_written(" ".join(filter(None, words)))
    return line


def _checks_text(status: LossStatus) -> Iterator[Text]:
    votes = [vote for vote in status.settlement.votes if vote.is_finished]
    settled = Settlement([*votes, *status.unowned_votes], status.settlement.problems)
    for line in settlement_lines(settled, dry_run=False):
        yield Text(complete_commands(line))
    if (audit := status.audit) is None:
        yield Text(f"not audited: {redact(status.audit_problem) or 'the app is unknown'}")
    elif (worst := audit.worst_violation) is None:
        yield Text("audit ok")
    else:
        count = plural(audit.violations, "violation")
        yield Text(f"audit failed: {count}, such as {worst.transaction}: {redact(worst.text)}")
    if status.are_sales_held:
        yield Text(
            complete_commands(
                "sales are held until raytx has complete exports. To take new orders before that, "
                f"at a risk, run `raytx reconcile --resume-sales`. {IF_PLANNED_MOVE}"
            )
        )


def _listed_work(found: Reconciliation) -> Iterator[Text]:
    yield from _held_items([work for work in found.parked if work.overdue_event])
    awake = [work for work in found.parked if not work.overdue_event]
    by_services: dict[str, list[DoubtfulWork]] = {}
    for work in awake:
        by_services.setdefault(", ".join(work.services) or _UNKNOWN, []).append(work)
    for services, parked in sorted(by_services.items()):
        yield Text(f"\n{services}: {plural(len(parked), 'parked item')}")
        yield from map(_item, parked)
    if sleeping := found.sleeping:
        yield Text(
            f"\n{plural(len(sleeping), 'sleeping transaction')} to check. Unless you decide them "
            "now, their external work is parked when they wake."
        )
        yield from map(_item, sleeping)
    for flow, advice in found.sleeping_flows.items():
        count = plural(sum(work.saga == flow for work in sleeping), "sleeper")
        lines = _advice_lines("for all at once", advice)
        yield Text("\n".join((f"\n  {flow} has {count} to check", *lines)))
    if found.parked or sleeping:
        yield Text(
            "\nNone of these commands states that a refund is unpaid. A rollback that may repeat "
            "one under a forgotten key stops with E_KEY_FORGOTTEN, so that you can look it up."
        )


def _counted_work(found: Reconciliation) -> Iterator[Text]:
    yield Text()
    counts = Counter(
        ("overdue wait" if work.overdue_event else "parked", work.saga) for work in found.parked
    )
    counts.update(("sleeping", work.saga) for work in found.sleeping)
    for (state, flow), count in sorted(counts.items()):
        yield Text(f"{count:>8,}  {state}: {flow}")
    yield Text("To answer by hand instead of with an export, add --all: it lists the commands.")


def _held_items(held: list[DoubtfulWork]) -> Iterator[Text]:
    if held:
        yield Text(
            f"\n{plural(len(held), 'overdue wait')} whose event may have been lost. Send the lost "
            "events again first, as with `raytx signal`: any retry lets such a wait time out."
        )
    yield from map(_item, held)


def _subflow_items(subflows: list[LostSubflow]) -> Iterator[Text]:
    if subflows:
        yield Text(
            f"\n{plural(len(subflows), 'lost subflow')} that nothing will undo. If you retry the "
            "order, or submit it again with its key and input, it takes the subflow over. "
            "Otherwise first cancel its key with `client.cancel(key=KEY)`, so that no retry can "
            "take it over, and then submit the subflow's `undo` flow, if it has one. Do that only "
            "once: the subflow stays in this list until the loss is closed."
        )
    for lost in subflows:
        yield Text(
            f"\n  {as_written(lost.key) or 'an unknown key'}, step {lost.step}, "
            f"at {iso(lost.began_ms)}"
            f"\n    committed in {', '.join(lost.committed_in)} as {lost.transaction}"
        )


def _direct_items(steps: list[LostStep]) -> Iterator[Text]:
    if steps:
        yield Text(
            f"\n{plural(len(steps), 'direct step')} of lost orders. Nothing will finish or undo "
            "those that are APPLIED, unless you submit the order again with its key and input, so "
            "that it takes them over. Otherwise first cancel its key with "
            "`client.cancel(key=KEY)`, and then undo them by hand. An order with a COMMITTED step "
            "has committed: finish its other steps by hand."
        )
    for lost in steps:
        yield Text(
            f"\n  {as_written(lost.key)}, step {lost.step}, at {iso(lost.began_ms)}"
            f"\n    {lost.state} in {lost.service} as {lost.transaction}"
        )


def _item(work: DoubtfulWork, notes: Sequence[str] = ()) -> Text:
    step = f", step {work.step}" if work.step else ""
    keys = f"{work.provider_key}*" if work.provider_key else "unknown, so search by time and key"
    lines = [
        f"\n  {as_written(work.key)} ({work.saga}{step}), due {iso(work.due_ms)}",
        *(f"    {note}" for note in notes),
        f"    idempotency keys: {keys}",
        *(f"      in {child}: {prefix}*" for child, prefix in work.subflow_keys.items()),
    ]
    if work.overdue_event:
        lines.append(f"    waits for the event {work.overdue_event!r}")
    if work.committed_in:
        lines.append(f"    committed in {', '.join(work.committed_in)}, so it cannot be cancelled")
    cases = {
        "if the request is the same": work.if_same_request,
        "if you know the served steps": work.if_steps_known,
        "if served": work.if_served,
        "if cancelled or refunded": work.if_cancelled,
        "otherwise": work.otherwise,
    }
    for case, advice in cases.items():
        if advice is not None:
            lines += _advice_lines(case, advice)
    return Text("\n".join(lines))


def _advice_lines(case: str, advice: AdvisedCommand) -> list[str]:
    first = f"first {advice.first}; then " if advice.first else ""
    then = f"; then {advice.then}" if advice.then else ""
    return [
        f"    {case}: {first}{complete_commands(f'`{advice.command}`')}",
        f"      sends {advice.sends}{then}",
    ]
