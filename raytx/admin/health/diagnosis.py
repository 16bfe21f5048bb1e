"""Detects problems in a deployment and recommends what to do about them.

`observe` reads the deployment's state, and `advise` applies one pure rule per problem. A rule also
says which parts its problem disrupts or depends on, so that `incidents` can group them by cause.

A counted loss of commits makes the deployment unhealthy for a day, and is then a warning until an
operator closes it. A loss that is only possible is a warning from the start.
"""

import os
import shlex
import shutil
import time
from collections import ChainMap, Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from raytx.admin.deployed import open_log
from raytx.admin.health.abort_jumps import AbortJump, abort_jumps
from raytx.admin.health.abort_kinds import AbortKind, abort_kind
from raytx.admin.health.advice import Advice, Severity, problem, urgency, warning
from raytx.admin.health.edition_preview import hazard_advice
from raytx.admin.health.failing_sagas import RECENT_MINUTES, FailingSaga, failing_sagas
from raytx.admin.health.failing_steps import Failing, failing_in
from raytx.admin.health.refused_sagas import refused_without
from raytx.admin.health.schedules import schedule_reports
from raytx.admin.health.undone_work import undone_groups, undone_work
from raytx.admin.number_text import format_duration, plural
from raytx.admin.transactions.waits import awaited, lock_waiters
from raytx.deploy.code_copy import fetch_code
from raytx.deploy.databases.open_votes import database_reports, votes_in
from raytx.deploy.loopback import is_loopback
from raytx.deploy.reloads.releases import may_return_to
from raytx.deploy.reloads.reload_requests import reload_in_progress
from raytx.editions.hazards import Hazard, tagged
from raytx.orchestrator.core.flows.moves import (
    RAISE_ABORT,
    RETURNED_NOT_YET,
    RETURNED_REFUSED,
    WAIT_INSTEAD,
)
from raytx.orchestrator.errors import ErrorCode, IndefiniteError, parked_remedy_of
from raytx.orchestrator.limits import clipped
from raytx.orchestrator.shard.scheduler import LATE_MS
from raytx.orchestrator.storage.owner_lock import is_in_development
from raytx.orchestrator.storage.place import (
    DeployedRelease,
    DeploymentRecord,
    Loss,
    Place,
    ReplicaReport,
    ReplicaRole,
)
from raytx.orchestrator.storage.processes import is_alive, is_local
from raytx.orchestrator.telemetry.event_log import iso
from raytx.orchestrator.telemetry.metric_names import VOTE_AGE_MS_MAX
from raytx.orchestrator.telemetry.metrics import total
from raytx.orchestrator.transaction_log.queries import NO_BACKLOG, OVERDUE_MS, Backlog
from raytx.orchestrator.values.redaction import redact
from raytx.orchestrator.wire.erasure import COMPACTION
from raytx.orchestrator.wire.log_messages import Pause, Pin
from raytx.orchestrator.wire.reasons import Reason, reasons_in
from raytx.orchestrator.wire.records import StoredTransaction
from raytx.orchestrator.wire.sends import OWN_SERVICE

FREE_BYTES_MIN = 1 << 30
RESTARTS_MAX = 5
REFUSAL_SHOWN_MS = 60_000
CRASH_SHOWN_MS = 24 * 3_600_000
LOCK_WAIT_MS_MAX = 10_000
# A shorter wait for a rate limit is the ordinary smoothing of a burst.
TURN_WAIT_MS_MAX = 5_000
MESSAGE_CHARS_SHOWN = 500
SERVICE_ACTOR_PREFIX = "service-"
# The parts on which every transaction depends. The others are services, flows and databases.
_STORAGE, _ACTORS, _LOSS = "storage", "actors", "loss"


@dataclass(frozen=True, slots=True, kw_only=True)
class Observed:
    """The observed state of a deployment.

    If `unreadable` is set, it says why the data could not be read, and only `actors` is known.

    `without_reserve` lists the databases that have used up their reserved space on a full disk.
    `unauthenticated` is the address of the Ray cluster, if other machines can reach the cluster
    without a token. `is_inspected` is true if the deployment was started with `--paused`.
    """

    actors: Sequence[Mapping[str, Any]]
    backlog: Backlog = NO_BACKLOG
    now_ms: int = 0
    without_reserve: Sequence[str] = ()
    free_bytes: int | None = None
    unauthenticated: str = ""
    paused: Sequence[str] = ()
    pins: Sequence[Pin] = ()
    losses: Sequence[Loss] = ()
    # The times of the losses that operators have closed.
    closed_losses: Sequence[int] = ()
    unreadable: str = ""
    is_inspected: bool = False
    # The transactions whose holds have refused steps.
    holders: Sequence[StoredTransaction] = ()
    failing_sagas: Sequence[FailingSaga] = ()
    # The digests of the running code and of the code to which a reload can return, or "".
    release: str = ""
    previous_release: str = ""
    releases: Sequence[DeployedRelease] = ()
    abort_jumps: Sequence[AbortJump] = ()
    # See `reload_in_progress`.
    deploying: str | None = None
    # See `DeploymentRecord`.
    crash: str = ""
    restarted_ms: int = 0
    has_lost_guardian: bool = False
    # None unless the deployment runs as replicas.
    replicas: Sequence[ReplicaReport] | None = None
    # The sagas that are refused while a service is down, by service.
    refused_without: Mapping[str, Sequence[str]] = field(default_factory=dict)


def observe(
    place: Place, record: DeploymentRecord, actors: Sequence[Mapping[str, Any]]
) -> Observed:
    now_ms, guardian = time.time_ns() // 1_000_000, record.guardian
    releases = record.definitions.releases if record.definitions else []
    try:
        with open_log(place) as log:
            backlog, pauses = log.backlog(now_ms), log.pauses()
            reports = filter(None, (actor.get("held_refusals") for actor in actors))
            holders = list(filter(None, (log.stored(report["holder"]) for report in reports)))
            sagas = [
                saga._replace(message=found.message, began_ms=found.began_ms, service=found.service)
                if (found := log.lookup(saga.example))
                else saga
                for saga in failing_sagas(actors, now_ms)
            ]
            jumps = list(abort_jumps(log, releases, now_ms))
        losses, deploying = place.losses(), reload_in_progress(place, record)
        replicas = place.replicas() if record.has_replicas else None
        previous = fetch_code(place, record.previous_code) if sagas or jumps else None
    except IndefiniteError as error:
        return Observed(actors=actors, now_ms=now_ms, unreadable=error.message)
    return Observed(
        actors=actors,
        backlog=backlog,
        now_ms=now_ms,
        without_reserve=()
        if is_in_development(place.path)
        else place.without_reserve(record.services),
        free_bytes=shutil.disk_usage(place.path).free,
        unauthenticated=unauthenticated_address(record, os.environ),
        paused=[describe_pause(pause) for pause in pauses.paused],
        pins=pauses.pins,
        losses=losses,
        closed_losses=pauses.closed_losses,
        holders=holders,
        failing_sagas=sagas,
        release=record.code,
        previous_release=previous.digest
        if previous
        and previous.files
        and not (record.in_process or record.has_replicas)
        and [previous.digest] == [release.code for release in releases[-2:-1]]
        else "",
        releases=releases,
        abort_jumps=jumps,
        deploying=deploying,
        replicas=replicas,
        crash=record.crash,
        restarted_ms=record.restarted_ms,
        has_lost_guardian=bool(guardian and is_local(guardian) and not is_alive(guardian)),
        refused_without=refused_without(record.definitions, pauses.pins),
        is_inspected=bool(record.all_settings.get("paused")),
    )


def advise(observed: Observed) -> list[Advice]:
    return sorted(apply_rules(observed), key=lambda advice: urgency(advice.severity))


def apply_rules(observed: Observed) -> Iterator[Advice]:
    """Yield the problems in the order of `RULES`, in which causes precede their consequences."""
    # Open transactions are expected to stand still during an inspection.
    expected = (overdue, in_doubt, unfinished) if observed.is_inspected else ()
    for rule in RULES:
        if rule not in expected:
            yield from (advice._replace(rule=rule.__name__) for advice in rule(observed))


def is_healthy(observed: Observed, advice: Sequence[Advice]) -> bool:
    """Whether `raytx status --check` passes. It fails even while an actor is only recovering."""
    return all(actor["state"] == "serving" for actor in observed.actors) and not any(
        item.severity is Severity.BAD for item in advice
    )


def describe_pause(pause: Pause) -> str:
    what = f"service {pause.service}" if pause.service else f"flow {pause.saga}"
    reason = f": {redact(pause.reason)}" if pause.reason else ""
    return f"{what} (by {redact(pause.who)} since {iso(pause.at_ms)}{reason})"


def describe_loss(loss: Loss) -> Advice:
    what = "may have lost commits; no running actor could count them"
    if loss.is_counted:
        what = f"lost {loss.decisions:,} decisions in {loss.turns:,} confirmed commits"
    elif loss.turns:
        what = f"lost at least {loss.turns:,} confirmed commits, and an unknown number of decisions"
    return Advice(
        Severity.BAD if loss.turns else Severity.WARN,
        f"a failover or restore of the database at {iso(loss.at_ms)} {what}",
        f"outcomes reported to callers between {iso(loss.kept_ms)} and the failover or restore "
        "may no longer be valid: look up their keys and compare with external systems first, "
        "because a lost key runs again if it is submitted; `raytx reconcile` lists what to compare",
    )


def database_away(observed: Observed) -> Iterator[Advice]:
    waiting = [actor for actor in observed.actors if actor.get("waiting_for")]
    if waiting and waiting[0]["waiting_for"] == COMPACTION:
        yield problem(
            f"{_log_role(waiting[0])} is waiting for {COMPACTION}",
            "wait: transactions continue when `raytx forget` has rebuilt that database",
            disrupts=[_STORAGE],
        )
    elif waiting:
        yield problem(
            f"the database is unavailable or full: {', '.join(map(_log_role, waiting))} "
            f"waiting for {waiting[0]['waiting_for']}",
            "start the server, promote its standby or free disk space (`raytx doctor`). "
            "Leave the deployment running: transactions continue automatically",
            disrupts=[_STORAGE],
        )
    elif observed.unreadable:
        yield problem(
            f"the database is unavailable: {observed.unreadable}",
            "run `raytx doctor` to check the connection",
            disrupts=[_STORAGE],
        )


def lost_commits(observed: Observed) -> Iterator[Advice]:
    for loss in reversed(observed.losses):
        if loss.at_ms not in observed.closed_losses:
            severity, what, do, *_ = describe_loss(loss)
            yield Advice(
                severity if loss.is_recent(observed.now_ms) else Severity.WARN,
                what,
                f"{do}. Work stays in doubt until you run `raytx reconcile --close`",
                disrupts=[_LOSS],
            )


def unreachable(observed: Observed) -> Iterator[Advice]:
    silent = _in_state(observed, "unreachable")
    if len(silent) == len(observed.actors) > 1:
        yield problem(
            "no actor answers",
            "the supervisor or Ray is down, or cannot be reached from here: check the network and "
            "the supervisor's output (logs/keeper.log); `raytx up` replaces one that has exited"
            if observed.replicas is None
            else "no replica is active, or it cannot be reached from here: check the network and "
            "the replicas' output, and start one if none is running",
            disrupts=[_ACTORS],
        )
        return
    for actor in silent:
        yield problem(
            f"{actor['name']} does not answer",
            "a killed process is restarted within seconds; if this persists, read "
            f"logs/{_log_role(actor)}-*.jsonl, then `raytx down` and `raytx up`",
            disrupts=[_part_of(actor)],
            depends_on=[_STORAGE],
        )


def refused(observed: Observed) -> Iterator[Advice]:
    deploy = "run `raytx reload`" if observed.replicas is None else "replace the replica"
    for actor in _in_state(observed, "refused"):
        is_code = (actor.get("refusal") or {}).get("code") == ErrorCode.CONFIG
        yield problem(
            f"{actor['name']} is not serving: {actor.get('detail') or 'it refused its database'}",
            f"its data is intact: remove the cause, and {deploy}"
            if is_code
            else "restore the newest backup of the whole data directory, never a part of it, "
            "then `raytx up`",
            disrupts=[_part_of(actor)],
        )


def full_disk(observed: Observed) -> Iterator[Advice]:
    for name in observed.without_reserve:
        yield problem(
            f"the disk of {name} is full: new transactions are refused ({ErrorCode.DISK_FULL})",
            "free disk space; open transactions finish using reserved space, and new ones are then "
            "accepted automatically",
            disrupts=[_STORAGE],
        )
    free_bytes = None if observed.without_reserve else observed.free_bytes
    if free_bytes is not None and free_bytes < FREE_BYTES_MIN:
        yield warning(
            f"the disk of the data directory has only {free_bytes >> 20} MiB left",
            "free disk space, or lower retention_ms",
        )


def jumps(observed: Observed) -> Iterator[Advice]:
    for jump in observed.abort_jumps:
        saga, example = jump.saga, jump.example
        aborted = {"saga": jump.orders[0], "code": jump.orders[1], "since": iso(jump.since_ms)}
        aborted |= {"until": iso(jump.until_ms)} if jump.until_ms else {}
        deploy = "a deploy that has since been replaced" if jump.until_ms else "a deploy"
        brief = (
            f"aborts of {saga} jumped from {jump.share_before:.0%} to "
            f"{jump.aborted / jump.decided:.0%} after {deploy}: {example.code}"
        )
        message = clipped(redact(example.message), MESSAGE_CHARS_SHOWN)
        # A release whose handlers raise makes their service fail, and an outage makes orders abort.
        service = [_service(example.service)]
        yield warning(
            f"{brief}{f' ({message})' if message else ''}. The deploy was at "
            f"{iso(jump.deployed_ms)}, and {jump.aborted:,} of {jump.decided:,} sampled "
            "transactions have aborted",
            _jump_remedy(observed, jump, aborted),
            jump.deployed_ms,
            brief,
            disrupts=[_code(saga, example.code)]
            + (service if jump.kind is AbortKind.BUG and not jump.until_ms else []),
            depends_on=[*service, *_delays(observed)] if jump.kind is AbortKind.OUTAGE else (),
            aborted=aborted,
        )


def _jump_remedy(observed: Observed, jump: AbortJump, aborted: Mapping[str, str]) -> str:
    options = (
        f"--{'flow' if name == 'saga' else name} {shlex.quote(value)}"
        for name, value in aborted.items()
    )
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


def breakers(observed: Observed) -> Iterator[Advice]:
    reports_of: defaultdict[str, list[Mapping[str, Any]]] = defaultdict(list)
    for actor in observed.actors:
        for service, report in (actor.get("breakers") or {}).items():
            # A silent shard is reported as such, and not as the service of starts and signals.
            if report["state"] != "closed" and service != OWN_SERVICE:
                reports_of[service].append(report)
    for service, reports in sorted(reports_of.items()):
        since_ms = min(report["since_ms"] for report in reports)
        since_s = max((observed.now_ms - since_ms) // 1_000, 0)
        effect = "steps that need it wait, including after-commit steps"
        if sagas := ", ".join(observed.refused_without.get(service, ())):
            effect = f"new transactions of {sagas} are refused ({ErrorCode.UNAVAILABLE})"
        yield problem(
            f"{service} has been down for {since_s} s ({reports[0]['last_error']}): {effect}",
            f"read logs/{service}-*.jsonl and fix the service; its circuit breaker then closes "
            "automatically, and open transactions continue",
            since_ms,
            effect if sagas else f"steps that need {service} wait",
            f"{service} has been down for {since_s} s",
            disrupts=[_service(service)],
            depends_on=[_STORAGE, _database(service), _service(service)],
        )


def rate_limits(observed: Observed) -> Iterator[Advice]:
    for actor in observed.actors:
        report = actor.get("rate_limit")
        if not report or report["waited_ms"] + report["paused_ms"] < TURN_WAIT_MS_MAX:
            continue
        rate, paused_s = report["calls_per_s"], -(-report["paused_ms"] // 1_000)
        what = f"{actor['role']} has {plural(report['waiting'], 'call')} waiting for a rate limit"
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
        if report["problem"]:
            yield problem(
                report["problem"],
                "see docs/how-to/operate-databases.md",
                disrupts=[_database(service), _service(service)],
            )
        for text in report.get("warnings", ()):
            yield warning(f"service {service}: {text}", "see docs/how-to/own-databases.md")
        if old := [vote for vote in votes_in({service: report}) if vote.age_ms >= VOTE_AGE_MS_MAX]:
            more = f", as do {len(old) - 1} more" if old[1:] else ""
            yield problem(
                old[0].describe() + more,
                "`raytx settle --dry-run` says why, and `raytx settle` frees the rows",
                observed.now_ms - old[0].age_ms,
                f"{plural(len(old), 'prepared transaction')} locking rows at {service}",
                depends_on=[_database(service), *_delays(observed)],
            )


def returned_non_results(observed: Observed) -> Iterator[Advice]:
    def latest(field: str) -> list[tuple[str, str]]:
        return sorted(ChainMap(*(actor.get(field) or {} for actor in observed.actors)).items())

    for flow, transaction in latest("returned_not_yet"):
        yield warning(f"flow {flow} {RETURNED_NOT_YET}, as in {transaction}", WAIT_INSTEAD)
    for flow, transaction in latest("returned_refused"):
        what = f"flow {flow} {RETURNED_REFUSED}, as in {transaction}"
        yield warning(tagged(Hazard.RETURNED_REFUSAL, what), RAISE_ABORT)


def hazards(observed: Observed) -> Iterator[Advice]:
    return hazard_advice(observed.actors)


def overdue(observed: Observed) -> Iterator[Advice]:
    if not (count := observed.backlog.overdue):
        return
    late = f"more than {OVERDUE_MS // 1_000} s after the deadline"
    what = f"{plural(count, 'transaction')} still undecided {late}"
    ages_ms = (
        actor.get("serving_ms") for actor in observed.actors if actor["name"].startswith("shard-")
    )
    # Deadlines also pass while a shard is down, so a new shard gets the same time to react.
    if any(age_ms is not None and age_ms < OVERDUE_MS for age_ms in ages_ms):
        yield warning(what, "wait: a shard has just started, and aborts expired transactions")
    else:
        yield problem(
            what,
            "a shard or the log is stalled: read logs/shard-*.jsonl and logs/log-*.jsonl",
            brief=f"{plural(count, 'transaction')} past the deadline",
            depends_on=[_STORAGE, _ACTORS],
        )


def deploying(observed: Observed) -> Iterator[Advice]:
    if observed.deploying is None:
        return
    stage = f"release {observed.deploying} is starting beside release {observed.release}"
    if not observed.deploying:
        stage = "`raytx reload` is checking the new code"
    elif observed.deploying == observed.release:
        stage = f"release {observed.release} is taking over"
    yield warning(f"a deploy is in progress: {stage}", "wait; any other reload waits for this one")


def aborting(observed: Observed) -> Iterator[Advice]:
    release = f" under release {observed.release}" if observed.release else ""
    ages_ms = (actor.get("serving_ms") for actor in observed.actors)
    restarted_ms = max((observed.now_ms - age for age in ages_ms if age is not None), default=0)
    for saga in observed.failing_sagas:
        cause = f"If this began with a deploy, {_way_back(observed)}"
        is_outage = abort_kind(saga.codes[0], saga.message) is AbortKind.OUTAGE
        if saga.is_explained_by_restart(restarted_ms):
            cause = "It ran out of time during a crash or restart; such orders need a new key"
        elif service := saga.unavailable_service:
            cause = (
                f"Check the system behind {service}, and its address; such orders need a new key"
            )
        example = f" ({clipped(redact(saga.message), MESSAGE_CHARS_SHOWN)})" if saga.message else ""
        yield warning(
            f"{saga.failed:,} of {plural(saga.decided, 'recent transaction')} of {saga.saga} "
            f"aborted for technical reasons{release}: {saga.codes[0]}{example}"
            + "".join(f", {code}" for code in saga.codes[1:]),
            f"`raytx show {saga.example}` has the details. {cause}",
            brief=f"{saga.failed:,} of {plural(saga.decided, 'recent transaction')} of {saga.saga} "
            "aborted",
            depends_on=[
                _code(saga.saga, saga.codes[0]),
                _service(saga.service),
                *([*_delays(observed), _locks(saga.service)] if is_outage else ()),
            ],
        )


def refusals(observed: Observed) -> Iterator[Advice]:
    overloaded: dict[str, str] = {}
    latest: dict[str, tuple[int, str]] = {}
    counts = Counter[str]()
    for actor in observed.actors:
        overloaded |= actor.get("overloaded") or {}
        for code, (count, at_ms, message) in (actor.get("refusals") or {}).items():
            counts[code] += count
            latest[code] = max(latest.get(code, (0, "")), (at_ms, message))
    for saga, why in sorted(overloaded.items()):
        yield warning(
            f"new transactions of {saga} are refused ({ErrorCode.OVERLOADED}): {why}",
            _REFUSAL_REMEDIES[ErrorCode.OVERLOADED],
            brief=f"new transactions of {saga} are refused",
            depends_on=_delays(observed),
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
                depends_on=[_STORAGE] if code == ErrorCode.DISK_FULL else _delays(observed),
            )


def recovering(observed: Observed) -> Iterator[Advice]:
    for actor in _in_state(observed, "recovering"):
        detail = actor.get("detail")
        yield warning(
            f"{actor['name']} is recovering"
            f"{f': {detail}' if isinstance(detail, str) and detail else ''}",
            f"wait; if this persists, read logs/{_log_role(actor)}-*.jsonl",
            brief=f"{actor['name']} is recovering",
            depends_on=[_STORAGE],
        )


def parked(observed: Observed) -> Iterator[Advice]:
    """Warn of parked work. With E_FAILOVER, such work makes the deployment unhealthy instead."""
    at_least = "at least " if observed.backlog.parked_more else ""
    for (service, code), count in sorted(observed.backlog.parked.items()):
        where = f" at {service}" if service else ""
        message = observed.backlog.parked_messages.get((service, code), "")
        example = f" ({clipped(message, MESSAGE_CHARS_SHOWN)})" if message else ""
        yield (problem if code == ErrorCode.FAILOVER else warning)(
            f"{at_least}{count} parked{where}: {code or 'no code'}{example}",
            f"`raytx list --parked` lists them; {parked_remedy_of(code)}",
            brief=f"{at_least}{count} parked{where}"
            + f" with {code}" * (code == ErrorCode.FAILOVER),
            depends_on=[_LOSS]
            if code == ErrorCode.FAILOVER
            else [_service(service)] * (code in _RETRIED_AFTER_OUTAGE),
        )


def failing(observed: Observed) -> Iterator[Advice]:
    steps_of: defaultdict[tuple[str, str, bool], list[Failing]] = defaultdict(list)
    for failure in (failures := failing_in(observed.actors)):
        steps_of[failure.service, failure.code, failure.is_decided].append(failure)
    for (service, code, is_decided), steps in sorted(steps_of.items()):
        worst = max(steps, key=lambda step: step.attempts)
        is_down = Reason.PROVIDER_DOWN in reasons_in(worst.message)
        then = "and parked if they keep failing" if is_decided else "so fix that service"
        yield warning(
            f"{plural(len(steps), 'step')} of {'' if is_decided else 'un'}decided transactions "
            f"failing at {service}: {code} ({clipped(worst.message, MESSAGE_CHARS_SHOWN)})",
            f"`raytx show {worst.transaction}` has the details; the steps are retried "
            f"automatically, {then}",
            brief=f"{plural(len(steps), 'step')} failing at {service}"
            + " after the decision" * is_decided,
            as_cause=f"{service} is unavailable" if is_down else f"{service} keeps failing",
            disrupts=[_service(service)],
            depends_on=[_service(service)],
        )
    reports = database_reports(observed.actors)
    stalled = {one.transaction: one for one in failures if one.is_locking and not one.is_decided}
    for service, report in reports.items():
        if found := [stalled[one] for one in report.get("blocking", ()) if one in stalled]:
            yield warning(
                f"ordinary requests to {service} wait for the rows of {plural(len(found), 'flow')} "
                f"that {found[0].service} is holding up",
                f"fix {found[0].service}. To free such rows at once, at the cost of repeated calls "
                f"to providers, set frees_rows_in_outages = True on {service}",
                brief=f"ordinary requests to {service} wait for the rows of "
                f"{plural(len(found), 'flow')} (see frees_rows_in_outages)",
                depends_on=[_service(found[0].service)],
            )


def deferred(observed: Observed) -> Iterator[Advice]:
    for outlet, count in observed.backlog.deferred.items():
        yield warning(
            f"{plural(count, 'committed transaction')} waiting on disk for the after-commit step "
            f"{outlet}",
            "the service is failing or too slow; `raytx list --state committing` lists them. They "
            "continue automatically, and new transactions are not affected",
            brief=f"{plural(count, 'committed transaction')} waiting for {outlet}",
            depends_on=[_service(outlet.partition(".")[0])],
        )


def crowded(observed: Observed) -> Iterator[Advice]:
    for saga in sorted({saga for actor in observed.actors for saga in actor.get("crowded") or ()}):
        yield warning(
            f"no more sleeping flows of {saga} can wake, because too many are awake and unfinished",
            f"`raytx list --flow {saga} --state open --no-sleeping` lists them; fix their "
            "cause, or raise open_transactions_max. Other flows are unaffected",
            brief=f"sleeping flows of {saga} cannot wake",
            depends_on=_outages(observed),
        )


def schedules(observed: Observed) -> Iterator[Advice]:
    for report in schedule_reports(observed.actors):
        if report.code:
            is_stuck = report.code in _SCHEDULE_REMEDIES
            remedy = _SCHEDULE_REMEDIES.get(report.code, "the tick is retried automatically")
            yield (problem if is_stuck else warning)(
                f"schedule {report.name} cannot start its tick of {iso(report.next_ms)} "
                f"({report.code}): {clipped(report.message, MESSAGE_CHARS_SHOWN)}",
                remedy.format(name=report.name, tick=report.next_tick),
            )
        elif report.behind and observed.now_ms - report.next_ms > LATE_MS:
            yield warning(
                f"the ticks of schedule {report.name} since {iso(report.next_ms)} are queued "
                f"behind the previous tick, {report.behind}, which is still open",
                f"`raytx show {report.behind}` says what it is waiting for. The schedule's "
                f"`overlap` "
                "policy starts the next tick when that transaction has ended",
                report.next_ms,
            )


def undone(observed: Observed) -> Iterator[Advice]:
    groups = undone_groups(observed.actors)
    for entries, (what, do) in zip(groups, undone_work(observed.actors), strict=True):
        name, code, count = entries[0].name, entries[0].code, sum(one.count for one in entries)
        is_recent = observed.now_ms - entries[-1].at_ms < RECENT_MINUTES * 60_000
        outages = _delays(observed) if is_recent and abort_kind(code) is AbortKind.OUTAGE else []
        yield warning(
            what,
            do,
            brief=f"{plural(count, 'started transaction')} of {name} to redrive",
            depends_on=[_code(name, code), *outages],
        )


def in_doubt(observed: Observed) -> Iterator[Advice]:
    for actor in observed.actors:
        count = int(total(actor.get("figures"), "in_doubt"))
        if count:
            yield warning(
                f"{count} prepared but undecided at {_log_role(actor)} for longer than "
                "in_doubt_after_ms",
                "the service asks for the decision automatically; if this persists, another step "
                "is failing or paused, or a shard is stalled: `raytx list --state preparing` lists "
                "the transactions, and `raytx show ID` says what each is waiting for",
                brief=f"{plural(count, 'step')} held at {_log_role(actor)}",
                depends_on=_delays(observed),
            )


def lock_waits(observed: Observed) -> Iterator[Advice]:
    waiters = lock_waiters(observed.actors)
    longest = {blocked.service: blocked for blocked in reversed(waiters)}
    counts, holders = Counter(one.service for one in waiters), {one.holder for one in waiters}
    failures = [one for one in failing_in(observed.actors) if one.transaction in holders]
    causes = [*(_service(one.service) for one in failures), *_outages(observed)]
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
                disrupts=[_locks(service)],
                depends_on=causes if waiter.is_held_by_transaction else (),
            )


def held_keys(observed: Observed) -> Iterator[Advice]:
    holders = {stored.begun.transaction: stored for stored in observed.holders}
    for actor in observed.actors:
        if not (found := actor.get("held_refusals")):
            continue
        holder, about = found["holder"], ""
        if (stored := holders.get(holder)) is not None:
            if not (wait := stored.flow and stored.flow.wait):
                # Steps wait for a holder that is awake, and `lock_waits` reports them.
                continue
            waited = format_duration(max(observed.now_ms - wait.since_ms, 0))
            about = f" ({stored.begun.saga}, waiting for {awaited(wait)} for {waited})"
        yield warning(
            f"{_log_role(actor)} refused {plural(found['steps'], 'step')} in "
            f"{found['within_ms'] // 60_000} min: {holder}{about} holds key {found['key']}",
            f"if this is a count, use state.take and state.add; `raytx cancel {holder}` frees it",
        )


def unfinished(observed: Observed) -> Iterator[Advice]:
    count = observed.backlog.unfinished
    awake = " --no-sleeping" if observed.backlog.sleepers else ""
    if count:
        yield warning(
            f"{count} decided but not finished, the oldest for "
            f"{observed.backlog.oldest_unfinished_ms // 1_000} s: their prepared steps are "
            "still held",
            f"`raytx list --state open{awake}` lists them; `raytx show ID` says which service has "
            "not acknowledged",
            observed.now_ms - observed.backlog.oldest_unfinished_ms,
            f"{count} decided but not finished",
            depends_on=[*_outages(observed), *_failing_at(observed, is_decided=True)],
        )


def restarting(observed: Observed) -> Iterator[Advice]:
    if observed.crash and observed.now_ms - observed.restarted_ms < CRASH_SHOWN_MS:
        yield warning(
            f"the deployment crashed ({observed.crash}), and restarted by itself at "
            f"{iso(observed.restarted_ms)}",
            "find the cause in logs/keeper.log, logs/ray and the system's log",
        )
    for actor in observed.actors:
        if (actor.get("restarts") or 0) >= RESTARTS_MAX:
            yield warning(
                f"{actor['name']} was restarted {actor['restarts']} times",
                f"find the cause in logs/{_log_role(actor)}-*.jsonl (events stuck, crashed, fatal) "
                "and in Ray's logs",
            )


def unguarded(observed: Observed) -> Iterator[Advice]:
    yield from standbys(observed)
    if observed.has_lost_guardian:
        yield warning(
            "the guardian process has died, so nothing would restart the supervisor after a crash",
            "at a quiet time, run `raytx down` and then `raytx up`",
        )


def standbys(observed: Observed) -> Iterator[Advice]:
    if observed.replicas is None:
        return
    if all(replica.role != ReplicaRole.STANDBY for replica in observed.replicas):
        yield warning(
            "no standby is ready to take over",
            "start another replica, or read the log of the one that is not ready",
        )
    for role, address in observed.replicas:
        if role == ReplicaRole.UNFIT:
            yield warning(
                f"the replica at {address} cannot take over",
                "the event replica_unfit in its output says why; correct its code or its settings",
            )


def paused(observed: Observed) -> Iterator[Advice]:
    if observed.is_inspected:
        yield problem(
            "the deployment was started with --paused: no transaction begins or continues",
            "when the inspection is over, run `raytx down` and then `raytx up`",
        )
    for what in observed.paused:
        yield warning(f"paused: {what}", "run `raytx resume` to lift the pause")


def pinned(observed: Observed) -> Iterator[Advice]:
    for pin in observed.pins:
        yield warning(
            f"pinned: new transactions of {pin.saga} run version {pin.version} (by "
            f"{redact(pin.who)} since {iso(pin.at_ms)}: {redact(pin.reason)})",
            f"run `raytx unpin {pin.saga}` to return to the highest version",
        )


def unauthenticated(observed: Observed) -> Iterator[Advice]:
    if observed.unauthenticated:
        yield warning(
            f"Ray at {observed.unauthenticated} needs no token, and other machines can reach it",
            "start the cluster with RAY_AUTH_MODE=token, or block its ports: "
            "anyone who can reach them can run any code",
        )


RULES = (
    database_away,
    lost_commits,
    unreachable,
    refused,
    full_disk,
    jumps,
    breakers,
    rate_limits,
    own_databases,
    overdue,
    deploying,
    aborting,
    refusals,
    recovering,
    parked,
    failing,
    deferred,
    crowded,
    schedules,
    undone,
    returned_non_results,
    hazards,
    in_doubt,
    lock_waits,
    held_keys,
    unfinished,
    restarting,
    unguarded,
    paused,
    pinned,
    unauthenticated,
)
# Remedies for refusals that are not the caller's fault. The refusals may already have stopped when
# an operator reads this advice.
_REFUSAL_REMEDIES: dict[str, str] = {
    ErrorCode.OVERLOADED: "callers can retry with the same key; find the slow service with `raytx "
    "top`, or raise open_transactions_max",
    ErrorCode.UNAVAILABLE: "callers can retry with the same key once the service is back",
    ErrorCode.DISK_FULL: "callers can retry with the same key once the disk has space",
}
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
    ErrorCode.INVALID_INPUT: "fix its `input` function and run `raytx reload`, or drop the tick "
    "with `raytx catch-up {name} --skip-tick {tick}`",
    ErrorCode.KEY_CONFLICT: "another transaction has the tick's key: drop the tick with "
    "`raytx catch-up {name} --skip-tick {tick}`",
}


def unauthenticated_address(record: DeploymentRecord, environment: Mapping[str, str]) -> str:
    """Return the address of a joined Ray cluster if it is open to others without a token.

    Returns "" otherwise.
    """
    secured = (
        record.own_head or record.token_path or environment.get("RAY_AUTH_MODE", "") == "token"
    )
    host = record.address.rpartition(":")[0]
    return "" if secured or not host or is_loopback(host) else record.address


def _outages(observed: Observed) -> list[str]:
    """Return the parts that may hold up any transaction, if they are disrupted."""
    down = [name for name, one in breakers_of(observed.actors).items() if one["state"] != "closed"]
    down += [name for name, one in database_reports(observed.actors).items() if one["problem"]]
    silent = [actor for actor in observed.actors if actor["state"] != "serving"]
    return [_STORAGE, _ACTORS, *map(_service, down), *map(_part_of, silent)]


def _delays(observed: Observed) -> list[str]:
    """Also name the services that keep transactions undecided, and so keep others waiting."""
    return [*_outages(observed), *_failing_at(observed, is_decided=False)]


def _failing_at(observed: Observed, *, is_decided: bool) -> list[str]:
    failures = failing_in(observed.actors)
    return [_service(one.service) for one in failures if one.is_decided == is_decided]


def _service(name: str) -> str:
    return f"service {name}"


def _database(service: str) -> str:
    return f"database of {service}"


def _locks(service: str) -> str:
    return f"locks at {service}"


def _code(saga: str, code: str) -> str:
    return f"aborts of {saga} with {code}"


def _part_of(actor: Mapping[str, Any]) -> str:
    return _service(_log_role(actor)) if actor["name"].startswith(SERVICE_ACTOR_PREFIX) else _ACTORS


def _in_state(observed: Observed, state: str) -> list[Mapping[str, Any]]:
    return [actor for actor in observed.actors if actor["state"] == state]


def _log_role(actor: Mapping[str, Any]) -> str:
    return str(actor["name"]).removeprefix(SERVICE_ACTOR_PREFIX)


def breakers_of(statuses: Sequence[Mapping[str, Any]]) -> dict[str, Mapping[str, Any]]:
    """Return, for each service, the worst circuit breaker state that any shard reports.

    If several shards report the same state, the oldest report is used.
    """
    worst: dict[str, Mapping[str, Any]] = {}
    for status in statuses:
        for service, report in (status.get("breakers") or {}).items():
            worst[service] = max(worst.get(service, report), report, key=_badness)
    return worst


def _badness(report: Mapping[str, Any]) -> tuple[int, int]:
    return ("closed", "half_open", "open").index(report["state"]), -report["since_ms"]
