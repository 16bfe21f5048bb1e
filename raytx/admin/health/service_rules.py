"""The health rules for services: their outages, limits, databases and locks."""

from collections import Counter, defaultdict
from collections.abc import Iterator

from raytx.admin.health.advice import Advice, problem, warning
from raytx.admin.health.failing_steps import failing_in
from raytx.admin.health.observation import Observed
from raytx.admin.health.parts import (
    STORAGE,
    database_part,
    delays,
    locks_part,
    log_role,
    outages,
    service_part,
)
from raytx.admin.health.service_trouble import faults_text
from raytx.admin.number_text import format_duration, plural
from raytx.admin.transactions.waits import awaited, lock_waiters
from raytx.deploy.databases.open_votes import database_reports, votes_in
from raytx.errors import ErrorCode
from raytx.retry import GIVE_SDK_TIMEOUT, THREAD_POOL, USE_PLAIN_HANDLERS
from raytx.telemetry.metric_names import VOTE_AGE_MS_MAX
from raytx.telemetry.metrics import total
from raytx.values.shell_words import shell_word
from raytx.wire.statuses import ActorStatus, BreakerReport
from raytx.wire.step_names import OWN_SERVICE
from raytx.wire.timed_faults import FaultKind

LOCK_WAIT_MS_MAX = 10_000
# A shorter wait for a rate limit is the ordinary smoothing of a burst.
PERMIT_WAIT_MS_MAX = 5_000
_REFERENCE = "see docs/reference/hazards.md"
_FAULT_TEXTS = {
    FaultKind.PARTITION: "is cut off from the other actors by a simulated partition",
    FaultKind.LOST_REPLIES: "is behind a simulated partition that loses only replies",
    FaultKind.FREEZE: "is frozen by a simulated fault",
}


def simulated_faults(observed: Observed) -> Iterator[Advice]:
    for actor in observed.actors:
        if actor.faults:
            yield warning(
                f"{actor.role} simulates faults: {faults_text(actor.faults)}",
                f"`client.set_faults({actor.role!r}, None)` switches them off, and so does a start "
                "without the setting `faults`",
            )


def timed_faults(observed: Observed) -> Iterator[Advice]:
    # Every actor reports every fault, so that a frozen actor's fault is named too.
    reports = {
        one.fault.id: (one.fault, one.left_ms - _age_ms(actor, observed.now_ms))
        for actor in observed.actors
        for one in actor.timed_faults
    }
    answering = {actor.name for actor in observed.actors if actor.state != "unreachable"}
    for fault, left_ms in reports.values():
        # The supervisor may have replaced a frozen actor.
        is_replaced = fault.kind is FaultKind.FREEZE and fault.actor in answering
        if fault.kind is FaultKind.KILL or is_replaced:
            continue
        name = fault.actor.removeprefix("service-")
        what = _FAULT_TEXTS.get(fault.kind) or f"simulates faults: {faults_text(fault.values)}"
        advice = f"this rehearsed fault ends by itself in {format_duration(left_ms)}"
        if left_ms <= 0:
            advice = "this rehearsed fault has just ended"
        elif fault.kind.loses_messages:
            advice += f"; client.heal({name!r}) ends it now"
        yield warning(f"{name} {what}", advice)


def _age_ms(actor: ActorStatus, now_ms: int) -> int:
    """A status is some seconds old if its reader has waited for another, silent actor."""
    return max(now_ms - int(actor.figures["at_ms"]), 0) if actor.figures else 0


def breakers(observed: Observed) -> Iterator[Advice]:
    reports_of: defaultdict[str, list[BreakerReport]] = defaultdict(list)
    for actor in observed.actors:
        for service, report in actor.breakers.items():
            # A silent shard is reported as such, and not as the service of starts and signals.
            if report.state != "closed" and service != OWN_SERVICE:
                reports_of[service].append(report)
    for service, reports in sorted(reports_of.items()):
        if service in observed.paused_services:
            yield _not_tried(service, reports[0])
            continue
        since_ms = min(report.down_since_ms for report in reports)
        since_s = max((observed.now_ms - since_ms) // 1_000, 0)
        effect = "steps that need it wait, including after-commit steps"
        if flows := ", ".join(observed.refused_without.get(service, ())):
            effect = f"new transactions of {flows} are refused ({ErrorCode.UNAVAILABLE})"
        yield problem(
            f"{service} has been down for {since_s} s ({reports[0].last_error}): {effect}",
            f"read {observed.mode.log_of(service)} and fix the service; its circuit breaker then "
            "closes automatically, and open transactions continue",
            since_ms,
            effect if flows else f"steps that need {service} wait",
            f"{service} has been down for {since_s} s",
            disrupts=[service_part(service)],
            depends_on=[STORAGE, database_part(service), service_part(service)],
        )


def _not_tried(service: str, report: BreakerReport) -> Advice:
    """A pause also stops the calls that would show that the service has recovered."""
    what = f"{service} is paused, so it gets only commits and rollbacks"
    return warning(
        f"{what}; it was failing before ({report.last_error})",
        f"it may have recovered: `raytx resume --service {shell_word(service)}` tries it again",
        brief=f"steps that need {service} wait",
        as_cause=what,
        disrupts=[service_part(service)],
    )


def thread_queues(observed: Observed) -> Iterator[Advice]:
    for actor in observed.actors:
        if actor.queues_for_threads:
            yield warning(
                f"service {actor.role}: calls are waiting for {THREAD_POOL}", USE_PLAIN_HANDLERS
            )


def hung_calls(observed: Observed) -> Iterator[Advice]:
    for actor in observed.actors:
        for place, count in actor.hung_calls.items():
            yield warning(
                f"service {actor.role} has {plural(count, 'hung thread')} in {place}",
                f"{GIVE_SDK_TIMEOUT}, or such threads can take all slots of outside_calls_max",
            )


def rate_limits(observed: Observed) -> Iterator[Advice]:
    for actor in observed.actors:
        report = actor.rate_limit
        if report.waited_ms + report.paused_ms < PERMIT_WAIT_MS_MAX:
            continue
        rate = report.calls_per_s
        paused_ms = max(report.paused_ms - _age_ms(actor, observed.now_ms), 0)
        paused_s = -(-paused_ms // 1_000)
        what = f"{actor.role} has {plural(report.waiting, 'call')} waiting for a rate limit"
        what += f" of {rate:g} per second" if rate else ""
        what += f"; its provider has asked for a pause of another {paused_s} s" if paused_s else ""
        yield warning(
            what,
            "the calls continue automatically; if orders time out, raise their deadline_ms"
            if rate and not paused_s
            else "the calls continue automatically; if the limit applies to all of them, set the "
            "service's `rate_limit = RateLimit(calls_per_s=...)` below it",
        )


def own_databases(observed: Observed) -> Iterator[Advice]:
    for service, report in database_reports(observed.actors).items():
        if report.problem:
            yield problem(
                report.problem,
                "see docs/how-to/operate-databases.md",
                disrupts=[database_part(service), service_part(service)],
            )
        if report.refusal:
            yield warning(
                f"service {service} cannot open new connections: {report.refusal}",
                "it keeps the connections that it has; correct its password or its URL before the "
                "database or raytx restarts",
            )
        if report.shortage:
            yield warning(
                f"service {service}: {report.shortage}",
                "the flows continue automatically; if orders time out, raise the limit on "
                "connections, for which `raytx doctor` gives the number",
            )
        for text in report.warnings:
            yield warning(f"service {service}: {text}", "see docs/reference/databases.md")
        if old := [vote for vote in votes_in({service: report}) if vote.age_ms >= VOTE_AGE_MS_MAX]:
            more = f", as do {len(old) - 1} more" if old[1:] else ""
            yield problem(
                old[0].describe() + more,
                "`raytx settle --dry-run` says why, and `raytx settle` frees the rows",
                observed.now_ms - old[0].age_ms,
                f"{plural(len(old), 'prepared transaction')} locking rows at {service}",
                depends_on=[database_part(service), *delays(observed)],
            )


def in_doubt(observed: Observed) -> Iterator[Advice]:
    for actor in observed.actors:
        count = int(total(actor.figures, "in_doubt"))
        if count:
            yield warning(
                f"{count} prepared but undecided at {log_role(actor)} for longer than "
                "in_doubt_after_ms",
                "the service asks for the decision automatically; if this persists, another step "
                "is failing or paused, or a shard is stalled: `raytx list --state preparing` lists "
                f"the transactions, and `raytx show {observed.backlog.oldest_undecided or 'ID'}` "
                "says what the oldest is waiting for",
                brief=f"{plural(count, 'step')} held at {log_role(actor)}",
                depends_on=delays(observed),
            )


def lock_waits(observed: Observed) -> Iterator[Advice]:
    waiters = lock_waiters(observed.actors)
    longest = {blocked.service: blocked for blocked in reversed(waiters)}
    counts = Counter(one.service for one in waiters)
    holders = {one.holder for one in waiters}
    failures = [one for one in failing_in(observed.actors) if one.transaction in holders]
    causes = [*(service_part(one.service) for one in failures), *outages(observed)]
    for service, waiter in sorted(longest.items()):
        if observed.now_ms - waiter.since_ms >= LOCK_WAIT_MS_MAX:
            yield warning(
                f"long lock wait: {waiter.describe(observed.now_ms)}",
                f"`raytx show {waiter.holder}` says what the holder is waiting for; cancel it "
                "only if it cannot continue, since a queue drains by itself"
                if waiter.is_held_by_transaction
                else "find the holder among that database's sessions or prepared transactions",
                waiter.since_ms,
                f"{plural(counts[service], 'step')} waiting for locks at {service}",
                disrupts=[locks_part(service)],
                depends_on=causes if waiter.is_held_by_transaction else (),
            )


def held_keys(observed: Observed) -> Iterator[Advice]:
    holders = {stored.begun.transaction: stored for stored in observed.holders}
    for actor in observed.actors:
        if not (found := actor.held_refusals):
            continue
        holder = found.holder
        about = ""
        if (stored := holders.get(holder)) is not None:
            if not (wait := stored.flow and stored.flow.wait):
                # Steps wait for a holder that is awake, and `lock_waits` reports them.
                continue
            waited = format_duration(max(observed.now_ms - wait.since_ms, 0))
            about = f" ({stored.begun.flow}, waiting for {awaited(wait)} for {waited})"
        yield warning(
            f"{log_role(actor)} refused {plural(found.steps, 'step')} in "
            f"{found.within_ms // 60_000} min: {holder}{about} holds key {found.key}",
            f"if this is a count, use state.take and state.add; `raytx cancel {holder}` frees it",
        )


def hazards(observed: Observed) -> Iterator[Advice]:
    for actor in observed.actors:
        for text in actor.warnings:
            yield warning(f"service {actor.role}: {text}", _REFERENCE)
