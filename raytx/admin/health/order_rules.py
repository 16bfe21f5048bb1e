"""The health rules for orders that are refused, late, parked or aborted."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence

from raytx.admin.advised_commands import with_transaction
from raytx.admin.health.abort_jumps import AbortJump
from raytx.admin.health.abort_kinds import AbortKind, abort_kind
from raytx.admin.health.advice import Advice, problem, warning
from raytx.admin.health.failing_steps import Failing, failing_in
from raytx.admin.health.observation import RECENT_MINUTES, Observed, aborting_flows
from raytx.admin.health.parts import (
    ACTORS,
    LOSS,
    STORAGE,
    aborts_part,
    delays,
    failing_at,
    locks_part,
    outages,
    service_part,
)
from raytx.admin.health.schedules import schedule_reports
from raytx.admin.message_details import blames_provider, cause_in, is_about_rollback, is_replayed
from raytx.admin.number_text import plural
from raytx.admin.transactions.waits import awaited_deciders, describe_decider
from raytx.deploy.databases.open_votes import database_reports
from raytx.deploy.record import may_return_to
from raytx.errors import ErrorCode, parked_remedy_of
from raytx.limits import clipped
from raytx.orchestrator.shard.scheduler import LATE_MS
from raytx.orchestrator.transaction_log.queries import OVERDUE_MS, Backlog
from raytx.orchestrator.transaction_log.undone_work import COUNTED_MAX, KEPT_DAYS
from raytx.shared_policy.provider_keys import REPEATABLE_REMEDY, ROLLBACK_REMEDY
from raytx.storage.place import DeployedRelease
from raytx.telemetry.event_log import iso
from raytx.values.redaction import redact
from raytx.values.shell_words import shell_word
from raytx.wire.log_messages import SkipCause, Undone
from raytx.wire.records import Parked
from raytx.wire.statuses import FAILING_LISTED_MAX, ActorStatus

REFUSAL_SHOWN_MS = 60_000
MESSAGE_CHARS_SHOWN = 500
# Remedies for refusals that are not the caller's fault. The refusals may already have stopped when
# an operator reads this advice.
_REFUSAL_REMEDIES: dict[str, str] = {
    ErrorCode.OVERLOADED: "callers can retry with the same key; find the slow service with `raytx "
    "top`, or raise open_transactions_max",
    ErrorCode.UNAVAILABLE: "callers can retry with the same key once the service is back",
    ErrorCode.DISK_FULL: "callers can retry with the same key once the disk has space",
}
_REPLAY_REMEDY = (
    "the provider replays a stored error, so a retry gets the same answer until the key expires. "
    "Look the call up at the provider, where it may have taken effect"
)
# Work that is parked with these codes continues by itself once its service is back.
_RETRIED_AFTER_OUTAGE = (
    ErrorCode.SERVICE_UNAVAILABLE,
    ErrorCode.SERVICE_ERROR,
    ErrorCode.UNAVAILABLE,
    ErrorCode.TIMEOUT,
)
# What to do about a schedule that will not continue by itself.
_SCHEDULE_REMEDIES: dict[str, str] = {
    ErrorCode.SCHEDULE_HELD: "if the clock is right, run `raytx catch-up {name}`, with --skip to "
    "drop all missed ticks",
    ErrorCode.INVALID_INPUT: "fix its `input` function and deploy it, or drop the tick "
    "with `raytx catch-up {name} --skip-tick {tick}`",
    ErrorCode.KEY_CONFLICT: "another transaction has the tick's key: drop the tick with "
    "`raytx catch-up {name} --skip-tick {tick}`",
}

_RESUBMIT = "submit the work that is still wanted"
_INSPECT = "`raytx show {previous}` says why it took so long"
_CAUSES = {
    SkipCause.UNKNOWN: f"an earlier version of raytx did not record why: {_RESUBMIT}",
    SkipCause.OPERATOR: f"an operator dropped them (`raytx acts`): {_RESUBMIT}",
    SkipCause.NEW_RULE: f"they were overdue when a deploy changed the schedule: {_RESUBMIT}",
    SkipCause.MISSED: f"they were late, so its `missed` policy dropped them: {_RESUBMIT}",
    SkipCause.PAUSED: f"its flow was paused, so its `missed` policy dropped them: {_RESUBMIT}",
    SkipCause.OVERLAP: "the previous tick was still open, so its `overlap` policy dropped them: "
    f"{_INSPECT}",
    SkipCause.QUEUED: "they were queued behind the previous tick, which was still open, until its "
    f"`missed` policy dropped them: {_INSPECT}",
}


def jumps(observed: Observed) -> Iterator[Advice]:
    for jump in observed.abort_jumps:
        flow = jump.flow
        example = jump.example
        aborted_flow, code = jump.orders
        aborted = {"flow": aborted_flow, "code": code, "since": iso(jump.since_ms)}
        aborted |= {"until": iso(jump.until_ms)} if jump.until_ms else {}
        deploy = "a deploy that has since been replaced" if jump.until_ms else "a deploy"
        brief = (
            f"aborts of {flow} jumped from {jump.share_before:.0%} to "
            f"{jump.aborted / jump.decided:.0%} after {deploy}: {example.code}"
        )
        message = clipped(redact(example.message), MESSAGE_CHARS_SHOWN)
        # A release whose handlers raise makes their service fail, and an outage makes orders abort.
        service = [service_part(example.service)]
        yield warning(
            f"{brief}{f' ({message})' if message else ''}. The deploy was at "
            f"{iso(jump.deployed_ms)}, and {jump.aborted:,} of {jump.decided:,} sampled "
            "transactions have aborted",
            _jump_remedy(observed, jump, aborted),
            jump.deployed_ms,
            brief,
            disrupts=[aborts_part(flow, example.code)]
            + (service if jump.kind is AbortKind.BUG and not jump.until_ms else []),
            depends_on=[*service, *delays(observed)] if jump.kind is AbortKind.OUTAGE else (),
            aborted=aborted,
        )


def _jump_remedy(observed: Observed, jump: AbortJump, aborted: Mapping[str, str]) -> str:
    options = (f"--{name} {shell_word(value)}" for name, value in aborted.items())
    redrive = f"`raytx redrive {' '.join(options)} --dry-run` lists the orders that can run again"
    if jump.until_ms:
        return f"if that release was at fault, {redrive}"
    doubt = "a sell-out can look the same, but " if jump.kind is AbortKind.BUSINESS else ""
    return f"{doubt}if the release is at fault, {_way_back(observed, jump.good)}. Then {redrive}"


def _way_back(observed: Observed, good: DeployedRelease | None = None) -> str:
    """Say how to return to a good release, by default the one before the running release."""
    before = observed.releases[-2] if observed.releases[1:] else None
    good = good or before
    if good is not None and not may_return_to(observed.releases, good):
        return "deploy a fix: the release before this one was rolled back"
    if good is not None and before is not None and good.identity != before.identity:
        return f"put back the code of release {good.code or good.source}, and deploy it"
    if observed.previous_release:
        return f"`raytx reload --previous` returns to release {observed.previous_release}"
    return "put the previous code back and deploy it"


def overdue(observed: Observed) -> Iterator[Advice]:
    if not (count := _overdue_count(observed)):
        return
    late = f"more than {OVERDUE_MS // 1_000} s after the deadline"
    what = f"{plural(count, 'transaction')} still undecided {late}"
    ages_ms = (actor.serving_ms for actor in observed.actors if actor.name.startswith("shard-"))
    brief = f"{plural(count, 'transaction')} past the deadline"
    # Deadlines also pass while a shard is down, so a new shard gets the same time to react.
    has_new_shard = any(age_ms is not None and age_ms < OVERDUE_MS for age_ms in ages_ms)
    if deciders := list(awaited_deciders(observed.actors)):
        yield problem(
            what,
            f"transactions wait for {describe_decider(deciders[0])}: they continue once it accepts "
            "writes again; see docs/how-to/operate-databases.md",
            brief=brief,
            depends_on=[STORAGE, ACTORS, *map(service_part, deciders)],
        )
    elif has_new_shard:
        yield warning(what, "wait: a shard has just started, and aborts expired transactions")
    else:
        yield problem(
            what,
            f"a shard or the log is stalled: read {observed.mode.log_of('shard', 'log')}",
            brief=brief,
            depends_on=[STORAGE, ACTORS],
        )


def _overdue_count(observed: Observed) -> int:
    """Believe the shards if all of them answer, because they extend deadlines only in memory."""
    logged = observed.backlog.overdue
    counts = [actor.overdue for actor in observed.actors if actor.name.startswith("shard-")]
    if not counts or None in counts or awaited_deciders(observed.actors) or observed.is_inspected:
        return logged
    return min(logged, sum(filter(None, counts)))


def aborting(observed: Observed) -> Iterator[Advice]:
    release = f" under release {observed.release}" if observed.release else ""
    ages_ms = (actor.serving_ms for actor in observed.actors)
    restarted_ms = max((observed.now_ms - age for age in ages_ms if age is not None), default=0)
    for flow in observed.failing_flows:
        cause = f"If this began with a deploy, {_way_back(observed)}"
        if flow.is_explained_by_restart(restarted_ms):
            cause = "It ran out of time during a crash or restart; such orders need a new key"
        elif service := flow.unavailable_service:
            cause = f"Check {service} and the system behind it; such orders need a new key"
        example = f" ({clipped(redact(flow.message), MESSAGE_CHARS_SHOWN)})" if flow.message else ""
        yield warning(
            f"{flow.failed:,} of {plural(flow.decided, 'recent transaction')} of {flow.flow} "
            f"aborted for technical reasons{release}: {flow.codes[0]}{example}"
            + "".join(f", {code}" for code in flow.codes[1:]),
            f"`raytx show {flow.example}` has the details. {cause}",
            brief=f"{flow.failed:,} of {plural(flow.decided, 'recent transaction')} of {flow.flow} "
            "aborted",
            depends_on=[
                aborts_part(flow.flow, flow.codes[0]),
                service_part(flow.service),
                *([*delays(observed), locks_part(flow.service)] if flow.is_outage else ()),
            ],
        )


def nearly_all_abort(observed: Observed) -> Iterator[Advice]:
    reported = {(flow.flow, flow.codes[0]) for flow in observed.failing_flows}
    for flow, aborted, decided, code, example in aborting_flows(observed.actors, observed.now_ms):
        if (flow, code) in reported:
            continue
        brief = f"{aborted:,} of {plural(decided, 'recent transaction')} of {flow} aborted"
        yield warning(
            f"nearly all transactions of {flow} abort, most often with {redact(code)}: "
            f"{aborted:,} of the last {decided:,}",
            f"`raytx show {example}` has the details. Unless you expect this, as in a sell-out, "
            "check the service or the flow that refuses them",
            brief=brief,
            depends_on=[aborts_part(flow, code)],
        )


def refusals(observed: Observed) -> Iterator[Advice]:
    overloaded: dict[str, str] = {}
    latest: dict[str, tuple[int, str]] = {}
    counts = Counter[str]()
    for actor in observed.actors:
        overloaded |= actor.overloaded
        for code, refused in actor.refusals.items():
            counts[code] += refused.count
            latest[code] = max(latest.get(code, (0, "")), (refused.at_ms, refused.message))
    for flow, why in sorted(overloaded.items()):
        yield warning(
            f"new transactions of {flow} are refused ({ErrorCode.OVERLOADED}): {why}",
            _REFUSAL_REMEDIES[ErrorCode.OVERLOADED],
            brief=f"new transactions of {flow} are refused",
            depends_on=delays(observed),
        )
    for code, (at_ms, message) in sorted(latest.items()):
        is_reported = code == ErrorCode.OVERLOADED and overloaded
        age_ms = max(observed.now_ms - at_ms, 0)
        if code in _REFUSAL_REMEDIES and age_ms < REFUSAL_SHOWN_MS and not is_reported:
            yield warning(
                f"{plural(counts[code], 'submit')} refused with {code} since the shards started, "
                f"the last one {age_ms // 1_000} s ago"
                + (f": {redact(message)}" if message else ""),
                _REFUSAL_REMEDIES[code],
                brief=f"{plural(counts[code], 'submit')} refused with {code}",
                depends_on=[STORAGE] if code == ErrorCode.DISK_FULL else delays(observed),
            )


def parked(observed: Observed) -> Iterator[Advice]:
    """Warn of parked work. With E_FAILOVER, such work makes the deployment unhealthy instead."""
    at_least = "at least " if observed.backlog.parked_more else ""
    causes = list(_parked_by_cause(observed.backlog))
    # An outage lists its consequences without their messages, so those need one count.
    totals = Counter[tuple[object, ...]]()
    for service, code, message, count in causes:
        totals[_kind_of_parking(service, code, message)] += count
    for service, code, message, count in causes:
        where = f" at {service}" if service else ""
        replays = is_replayed(message)
        remedy = _REPLAY_REMEDY if replays else _parked_remedy(observed, service, code, message)
        if step := observed.backlog.parked_examples.get((service, code, message)):
            filled = with_transaction(remedy, step.transaction, step.step)
            is_one_of_many = count > 1 and filled != remedy
            remedy = f"for the newest: {filled}" if is_one_of_many else filled
        make_advice = problem if code == ErrorCode.FAILOVER else warning
        total = totals[_kind_of_parking(service, code, message)]
        yield make_advice(
            f"{at_least}{count} parked{where}: {code or 'no code'}{_example(message)}",
            f"`raytx list --parked` lists them; {remedy}",
            brief=f"{at_least}{total} parked{where}"
            + (f" with {code}" if code == ErrorCode.FAILOVER else ""),
            depends_on=[] if replays else _causes_of_parking(code, service),
        )


def forgotten(observed: Observed) -> Iterator[Advice]:
    """Warn of the rollbacks that would be parked if their flows had been decided."""
    code = ErrorCode.KEY_FORGOTTEN
    groups: defaultdict[tuple[str, bool], list[Parked]] = defaultdict(list)
    for wait in sorted(observed.backlog.forgotten, key=lambda wait: wait.at_ms):
        groups[wait.service, is_about_rollback(wait.message)].append(wait)
    for (service, _), waits in sorted(groups.items()):
        oldest = waits[0]
        remedy = _parked_remedy(observed, service, code, oldest.message)
        remedy = with_transaction(remedy, oldest.transaction)
        what = f"{plural(len(waits), 'rollback')} of undecided flows stopped at {service}"
        yield warning(
            f"{what}: {code}{_example(oldest.message)}",
            f"the oldest is in {oldest.transaction}; {remedy}",
            oldest.at_ms,
            what,
        )


def _example(message: str) -> str:
    """Quote a message, without the advice that `_parked_remedy` gives."""
    message = message.removesuffix(f". {ROLLBACK_REMEDY}")
    return f" ({clipped(message, MESSAGE_CHARS_SHOWN)})" if message else ""


def _parked_remedy(observed: Observed, service: str, code: str, message: str) -> str:
    if code != ErrorCode.KEY_FORGOTTEN or not is_about_rollback(message):
        return parked_remedy_of(code)
    command = f"raytx retry --rollbacks-of {shell_word(service)} --not-served"
    commands = [
        f"`{command}`" if attempt == 1 else f"`{command} --attempt {attempt}`"
        for attempt in observed.rollback_attempts.get(service) or [1]
    ]
    # A lower attempt comes last, or its rollbacks could be stopped again and be sent twice.
    sends = " and then ".join(reversed(commands))
    return (
        f"{parked_remedy_of(code)}. {REPEATABLE_REMEDY}. If the provider has carried out none of "
        f"the service's stopped rollbacks, run {sends} to send them all again"
    )


def _kind_of_parking(service: str, code: str, message: str) -> tuple[object, ...]:
    """Return what the parked steps share that one incident would explain."""
    causes = () if is_replayed(message) else tuple(_causes_of_parking(code, service))
    return service, code == ErrorCode.FAILOVER, causes


def _parked_by_cause(backlog: Backlog) -> Iterator[tuple[str, str, str, int]]:
    """Yield the service, code, newest message and number of the steps that share a cause."""
    for pair, count in sorted(backlog.parked.items()):
        only = {backlog.parked_messages.get(pair, ""): count}
        newest: dict[object, str] = {}
        counts = Counter[str]()
        for message, steps in backlog.parked_variants.get(pair, only).items():
            counts[newest.setdefault(cause_in(message), message)] += steps
        for message, steps in counts.items():
            yield *pair, message, steps


def failing(observed: Observed) -> Iterator[Advice]:
    steps_of: defaultdict[tuple[str, str, bool, bool], list[Failing]] = defaultdict(list)
    failures = failing_in(observed.actors)
    is_cut = any(len(actor.failing) >= FAILING_LISTED_MAX for actor in observed.actors)
    for failure in failures:
        replays = is_replayed(failure.message)
        steps_of[failure.service, failure.code, failure.is_decided, replays].append(failure)
    for (service, code, is_decided, replays), steps in sorted(steps_of.items()):
        worst = max(steps, key=lambda step: step.attempts)
        if replays:
            yield _replayed(worst, len(steps))
            continue
        count = f"{'at least ' if is_cut else ''}{plural(len(steps), 'step')}"
        is_down = blames_provider(worst.message)
        then = "and parked if they keep failing" if is_decided else "so fix that service"
        yield warning(
            f"{count} of {'' if is_decided else 'un'}decided transactions "
            f"failing at {service}: {code} ({clipped(worst.message, MESSAGE_CHARS_SHOWN)})",
            f"`raytx show {worst.transaction}` has the details; the steps are retried "
            f"automatically, {then}",
            brief=f"{count} failing at {service}" + (" after the decision" if is_decided else ""),
            as_cause=f"{service} is unavailable" if is_down else f"{service} keeps failing",
            disrupts=[service_part(service)],
            depends_on=[service_part(service)],
        )
    reports = database_reports(observed.actors)
    stalled = {one.transaction: one for one in failures if one.is_locking and not one.is_decided}
    for service, report in reports.items():
        if found := [stalled[one] for one in report.blocking if one in stalled]:
            yield warning(
                f"ordinary requests to {service} wait for the rows of {plural(len(found), 'flow')} "
                f"that {found[0].service} is holding up",
                f"fix {found[0].service}. To free such rows at once, at the cost of repeated calls "
                f"to providers, set frees_rows_in_outages = True on {service}",
                brief=f"ordinary requests to {service} wait for the rows of "
                f"{plural(len(found), 'flow')} (see frees_rows_in_outages)",
                depends_on=[service_part(found[0].service)],
            )


def _replayed(worst: Failing, count: int) -> Advice:
    steps = plural(count, "step")
    return warning(
        f"{steps} failing at {worst.service}: {worst.code} "
        f"({clipped(worst.message, MESSAGE_CHARS_SHOWN)})",
        f"`raytx show {worst.transaction}` has the details; {_REPLAY_REMEDY}",
        brief=f"{steps} getting a stored error at {worst.service}",
    )


def deferred(observed: Observed) -> Iterator[Advice]:
    for outlet, count in observed.backlog.deferred.items():
        yield warning(
            f"{plural(count, 'committed transaction')} waiting on disk for the after-commit step "
            f"{outlet}",
            "the service is failing or too slow; `raytx list --state committing` lists them. They "
            "continue automatically, and new transactions are not affected",
            brief=f"{plural(count, 'committed transaction')} waiting for {outlet}",
            depends_on=[service_part(outlet.partition(".")[0])],
        )


def crowded(observed: Observed) -> Iterator[Advice]:
    for flow in sorted({flow for actor in observed.actors for flow in actor.crowded}):
        yield warning(
            f"no more sleeping flows of {flow} can wake, because too many are awake and unfinished",
            f"`raytx list --flow {shell_word(flow)} --state open --no-sleeping` lists them; fix "
            "their cause, or raise open_transactions_max. Other flows are unaffected",
            brief=f"sleeping flows of {flow} cannot wake",
            depends_on=outages(observed),
        )


def schedules(observed: Observed) -> Iterator[Advice]:
    for report in schedule_reports(observed.actors):
        if report.code:
            is_stuck = report.code in _SCHEDULE_REMEDIES
            remedy = _SCHEDULE_REMEDIES.get(report.code, "the tick is retried automatically")
            make_advice = problem if is_stuck else warning
            yield make_advice(
                f"schedule {report.name} cannot start its tick of {iso(report.next_ms)} "
                f"({report.code}): {clipped(report.message, MESSAGE_CHARS_SHOWN)}",
                remedy.format(name=shell_word(report.name), tick=shell_word(report.next_tick)),
            )
        elif report.behind and observed.now_ms - report.next_ms > LATE_MS:
            key = report.kept_open_by_key
            state = f"is kept open by {key!r}" if report.kept_open_by else "is still open"
            yield warning(
                f"the ticks of schedule {report.name} since {iso(report.next_ms)} are queued "
                f"behind the previous tick, {report.behind}, which {state}",
                f"`raytx show {report.kept_open_by or report.behind}` says what it is waiting for. "
                "The schedule's `overlap` policy starts the next tick when the previous one has "
                "ended, with its batches",
                report.next_ms,
            )


def undone(observed: Observed) -> Iterator[Advice]:
    groups = undone_groups(observed.actors)
    for entries, (what, do) in zip(groups, undone_work(observed.actors), strict=True):
        name = entries[0].name
        code = entries[0].code
        count = sum(one.count for one in entries)
        is_recent = observed.now_ms - entries[-1].at_ms < RECENT_MINUTES * 60_000
        causes = delays(observed) if is_recent and abort_kind(code) is AbortKind.OUTAGE else []
        yield warning(
            what,
            do,
            brief=f"{plural(count, 'started transaction')} of {name} to redrive",
            depends_on=[aborts_part(name, code), *causes],
        )


def unfinished(observed: Observed) -> Iterator[Advice]:
    count = observed.backlog.unfinished
    awake = " --no-sleeping" if observed.backlog.sleepers else ""
    if count:
        yield warning(
            f"{count} decided but not finished, the oldest for "
            f"{observed.backlog.oldest_unfinished_ms // 1_000} s: their prepared steps are "
            "still held",
            f"`raytx list --state open{awake}` lists them; "
            f"`raytx show {observed.backlog.oldest_unfinished or 'ID'}` says which service has not "
            "acknowledged the oldest",
            observed.now_ms - observed.backlog.oldest_unfinished_ms,
            f"{count} decided but not finished",
            depends_on=[*outages(observed), *failing_at(observed, is_decided=True)],
        )


def _causes_of_parking(code: str, service: str) -> list[str]:
    if code == ErrorCode.FAILOVER:
        return [LOSS]
    return [service_part(service)] if code in _RETRIED_AFTER_OUTAGE else []


def undone_work(statuses: Sequence[ActorStatus]) -> Iterator[tuple[str, str]]:
    """Yield what happened and what to do, for each of the `undone_groups`."""
    for entries in undone_groups(statuses):
        yield _aborted(entries) if entries[0].code else _skipped(entries)


def undone_groups(statuses: Sequence[ActorStatus]) -> list[list[Undone]]:
    """Group the entries by flow and code, or by schedule and cause."""
    groups: defaultdict[tuple[str, str, int], list[Undone]] = defaultdict(list)
    for status in statuses:
        for one in status.undone:
            groups[one.name, one.code, one.cause].append(one)
    return [entries for _, entries in sorted(groups.items())]


def _aborted(entries: Sequence[Undone]) -> tuple[str, str]:
    last = entries[-1]
    count = sum(undone.count for undone in entries)
    what = (
        f"{plural(count, 'started or scheduled transaction')} of {last.name} aborted with "
        f"{last.code} in the last {KEPT_DAYS} days, the latest at {iso(last.at_ms)}"
    )
    options = f"--flow {shell_word(last.name)} --code {shell_word(last.code)}"
    return what, (
        f"nothing retries these: `raytx list {options}` lists them, "
        f"and `raytx show {last.example}` has the latest one's input and cause. Once the cause is "
        f"fixed, `raytx redrive {options}` runs them again"
    )


def _skipped(entries: Sequence[Undone]) -> tuple[str, str]:
    last = entries[-1]
    count = sum(undone.count for undone in entries)
    at_least = "at least " if count >= COUNTED_MAX else ""
    what = (
        f"schedule {last.name} skipped {at_least}{plural(count, 'tick')} in the last {KEPT_DAYS} "
        f"days, including that of {last.example}"
    )
    return what, _CAUSES[SkipCause(last.cause)].format(previous=last.previous)
