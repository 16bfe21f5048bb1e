"""Chooses the one step that `raytx reconcile` tells an operator to take next."""

import time
from collections.abc import Iterator
from dataclasses import replace

from raytx.admin.data.loss_answers import Review
from raytx.admin.data.loss_status import LossStatus
from raytx.admin.number_text import plural
from raytx.cli.export_options import ExportOptions
from raytx.telemetry.event_log import iso

_CATCH_UP = "send the orders, events and cancels of the lost window again"
_DONE = "nothing: the recovery is complete"
_DONE_BUT_BY_HAND = "nothing in raytx: the recovery ends when you have dealt with the orders above"


def next_step(status: LossStatus, review: Review | None, options: ExportOptions) -> str:
    """`review` is None if the operator has given no export, and has stated nothing."""
    # That statement covers only the requests that were listed when it was made.
    options = replace(options, same_requests=False)
    has_orders_left = review is not None and bool(review.comparison.by_hand)
    return next(_steps(status, review, options), _DONE_BUT_BY_HAND if has_orders_left else _DONE)


def _steps(status: LossStatus, review: Review | None, options: ExportOptions) -> Iterator[str]:
    """Yield the steps that apply, the most urgent first."""
    again = f"run `{options.command()}`"
    found = status.found
    if not status.is_running:
        yield f"start the deployment without --paused, so that it parks the work; then {again}"
    if status.unowned_votes:
        yield f"decide each transaction that is in doubt above; then {again}"
    if review is not None:
        yield from _before_other_exports(review, again)
    is_listed = found.parked or found.sleeping
    if status.providers and (status.are_sales_held or (is_listed and review is None)):
        yield _ask_for_exports(status, options)
    if review is not None:
        yield from _after_review(review, options)
    elif is_listed:
        yield f"{_CATCH_UP}; then run `{options.command('--caught-up')}`"
    if found.retried:
        yield (
            f"wait for the retried work to end, and send it its lost events; then {again}. If it "
            "only waits for something new, run `raytx reconcile --close --force` instead"
        )
    yield from _repairs(status, again)
    if found.losses:
        closing = options.command("--close") if options.caught_up else "raytx reconcile --close"
        yield f"{_before_closing(review, options)}close the loss with `{closing}`"
    for service in found.stopped_rollbacks:
        yield (
            f"look up the stopped rollbacks of {service} at its provider, because the lost run may "
            f"have refunded them. `raytx retry --rollbacks-of {service} --not-served --dry-run` "
            "lists them, and `raytx show ID` has the commands for each"
        )


def _repairs(status: LossStatus, again: str) -> Iterator[str]:
    if status.settlement.problems or status.audit_problem or status.found.problems:
        yield f"repair the database that is named above; then {again}"
    if status.audit is not None and not status.audit.ok:
        yield (
            "repair the violations that `raytx audit --json` lists. If your database and the log "
            f"differ, accept the repair with `raytx settle --accept-loss SERVICE`; then {again}"
        )


def _before_closing(review: Review | None, options: ExportOptions) -> str:
    if not options.caught_up:
        return f"{_CATCH_UP}, unless you have; then "
    if review is not None and review.comparison.by_hand:
        return "check that you have dealt with every order that is listed above; then "
    return ""


def _ask_for_exports(status: LossStatus, options: ExportOptions) -> str:
    names = [name for name in status.providers if name not in (options.may_repeat or ())]
    since = iso(status.first_call_ms - status.first_call_ms % 1_000).replace(".000Z", "Z")
    given = options.payments or []
    missing = [name for name in names if not any(one.startswith(f"{name}=") for one in given)]
    files = [*given, *(f"{name}=FILE" for name in missing)]
    if len(status.providers) == 1:
        files = given or ["FILE"]
    command = replace(options, payments=files, complete=names, since=since).command()
    text = (
        f"export all calls of {', '.join(names)} from {since} until now at the provider; then run "
        f"`{command}`"
    )
    if time.time_ns() // 1_000_000 < status.calls_end_ms:
        text = f"wait until {iso(status.calls_end_ms)} for slow calls to end, and {text}"
    if not options.payments:
        text += ". Add --column reference=NAME to name the column that has `call.reference`"
    if len(names) > 1:
        text += ". For a service whose calls may be repeated, give --may-repeat SERVICE instead"
    return text


def _before_other_exports(review: Review, again: str) -> Iterator[str]:
    if review.plan.answers:
        yield f"{again}, and confirm the plan"
    early = review.early_exports
    if early and review.found.losses:
        yield (
            f"export the calls of {', '.join(early)} again after {iso(max(early.values()))}, "
            f"because a slow call of the lost window may take effect until then; then {again}"
        )


def _after_review(review: Review, options: ExportOptions) -> Iterator[str]:
    plan = review.plan
    comparison = review.comparison
    tasks = []
    if plan.questions:
        tasks.append(f"answer the {plural(len(plan.questions), 'open question')} above")
    if plan.to_compare:
        tasks.append("compare the requests above, and `raytx resolve` each order that differs")
    if not options.caught_up:
        tasks.append(_CATCH_UP)
    if comparison.by_hand and not options.caught_up:
        tasks.append("enter by hand each listed order that you cannot send again")
    if tasks:
        following = replace(options, caught_up=True, same_requests=bool(plan.to_compare))
        yield f"{'; '.join(tasks)}; then run `{following.command()}`"
    if comparison.awaited and not review.found.retried:
        yield (
            "if open work can no longer start the orders of the payments above, close the loss "
            "with `raytx reconcile --close`. Otherwise wait until it has started them, or cancel "
            f"it; then run `{options.command()}`"
        )
