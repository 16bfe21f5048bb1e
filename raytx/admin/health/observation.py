"""Reads the state of a deployment that the health rules judge.

This module also finds the flows whose recent transactions abort for technical reasons. A
transaction is recent if it is among the last 100 of its flow that a shard has decided since it
started, and was decided in the last 15 minutes. An abort is not technical if it has one of the
app's own codes, or E_CANCELLED, E_TOO_LITTLE, E_HELD or E_WAIT_TIMEOUT.
"""

import os
import shutil
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raytx.admin.deployed import open_log
from raytx.admin.health.abort_jumps import AbortJump, abort_jumps
from raytx.admin.health.abort_kinds import AbortKind, abort_kind
from raytx.admin.statements import rollback_attempts
from raytx.deploy.code_copy import fetch_code
from raytx.deploy.loopback import is_loopback
from raytx.deploy.record import RunMode
from raytx.deploy.reloads.reload_requests import reload_in_progress
from raytx.errors import ErrorCode, IndefiniteError
from raytx.orchestrator.transaction_log.queries import NO_BACKLOG, Backlog
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.owner_lock import is_in_development
from raytx.storage.place import (
    Definitions,
    DeployedRelease,
    DeploymentRecord,
    FlowShape,
    Loss,
    Place,
    ReplicaReport,
)
from raytx.storage.processes import is_alive, is_local
from raytx.telemetry.event_log import iso
from raytx.values.redaction import redact
from raytx.wire.log_messages import Pause, Pin
from raytx.wire.records import StoredTransaction
from raytx.wire.statuses import ActorStatus, BreakerReport, RecentDecision

_AFTER_THE_DECISION = ("after_commit", "after_abort")

RECENT_MINUTES: Final = 15
# The same share as in the alert RaytxFailing.
FAILED_SHARE_MAX: Final = 0.05
# Even refusals are a problem at this share of at least this many decisions.
NEARLY_ALL: Final = 0.9
DECISIONS_MIN: Final = 10
_OUT_OF_TIME: Final = frozenset(
    {ErrorCode.TIMEOUT, ErrorCode.SERVICE_UNAVAILABLE, ErrorCode.UNAVAILABLE}
)


class FailingFlow(NamedTuple):
    flow: str
    failed: int
    decided: int
    # The most frequent code comes first.
    codes: Sequence[str]
    # The latest transaction that aborted with that code, and its message if it is known.
    example: str
    message: str = ""
    # When that transaction began in Unix ms, or 0 if that is not known.
    began_ms: int = 0
    # The service that caused its abort, if that is known.
    service: str = ""
    # Whether that abort was caused by an outage, and not by a bug.
    is_outage: bool = False

    @property
    def unavailable_service(self) -> str:
        is_unavailable = self.is_outage and self.codes[0] == ErrorCode.SERVICE_UNAVAILABLE
        return self.service if is_unavailable else ""

    def is_explained_by_restart(self, restarted_ms: int) -> bool:
        """Whether the transactions ran out of time, and the latest was open during a restart."""
        is_out_of_time = self.is_outage and _OUT_OF_TIME.issuperset(self.codes)
        return is_out_of_time and 0 < self.began_ms < restarted_ms


class AbortingFlow(NamedTuple):
    flow: str
    aborted: int
    decided: int
    # The most frequent code, and the latest transaction that aborted with it.
    code: str
    example: str


def failing_flows(statuses: Sequence[ActorStatus], now_ms: int) -> Iterator[FailingFlow]:
    """Every deploy replaces the shards, so all of their decisions belong to the running release."""
    for flow, decisions in _recent_decisions(statuses, now_ms):
        failed = [decision for decision in sorted(decisions) if _is_technical(decision.code)]
        if len(failed) > FAILED_SHARE_MAX * len(decisions):
            codes = [code for code, _ in Counter(one.code for one in failed).most_common()]
            latest = next(one for one in reversed(failed) if one.code == codes[0])
            is_outage = abort_kind(latest.code) is AbortKind.OUTAGE
            yield FailingFlow(
                flow, len(failed), len(decisions), codes, latest.transaction, is_outage=is_outage
            )


def aborting_flows(statuses: Sequence[ActorStatus], now_ms: int) -> Iterator[AbortingFlow]:
    """Find the flows of which nearly all recent transactions abort, for any reason but a cancel."""
    for flow, decisions in _recent_decisions(statuses, now_ms):
        counted = [one for one in decisions if one.code != ErrorCode.CANCELLED]
        codes = Counter(one.code for one in counted if one.code)
        if len(counted) >= DECISIONS_MIN and codes.total() >= NEARLY_ALL * len(counted):
            ((code, _),) = codes.most_common(1)
            latest = max(one for one in counted if one.code == code)
            yield AbortingFlow(flow, codes.total(), len(counted), code, latest.transaction)


def _recent_decisions(
    statuses: Sequence[ActorStatus], now_ms: int
) -> list[tuple[str, list[RecentDecision]]]:
    recent: defaultdict[str, list[RecentDecision]] = defaultdict(list)
    for status in statuses:
        for flow, decisions in status.recent_decisions.items():
            recent[flow] += [
                decision
                for decision in decisions
                if abs(now_ms - decision.at_ms) < RECENT_MINUTES * 60_000
            ]
    return sorted(recent.items())


def _is_technical(code: str) -> bool:
    return abort_kind(code) is not AbortKind.BUSINESS


@dataclass(frozen=True, slots=True, kw_only=True)
class Observed:
    """The observed state of a deployment.

    If `unreadable` is set, it says why the data could not be read, and only `actors` is known.

    `without_reserve` lists the databases that have used up their reserved space on a full disk.
    `unauthenticated` is the address of the Ray cluster, if other machines can reach the cluster
    without a token. `is_inspected` is true if the deployment was started with `--paused`.
    """

    actors: Sequence[ActorStatus]
    mode: RunMode = RunMode.ON_RAY
    backlog: Backlog = NO_BACKLOG
    now_ms: int = 0
    without_reserve: Sequence[str] = ()
    free_bytes: int | None = None
    unauthenticated: str = ""
    pauses: Sequence[Pause] = ()
    pins: Sequence[Pin] = ()
    losses: Sequence[Loss] = ()
    # The times of the losses that operators have closed.
    closed_losses: Sequence[int] = ()
    unreadable: str = ""
    is_inspected: bool = False
    # The transactions whose holds have refused steps.
    holders: Sequence[StoredTransaction] = ()
    failing_flows: Sequence[FailingFlow] = ()
    # The attempts that a statement about each service's stopped rollbacks must name.
    rollback_attempts: Mapping[str, Sequence[int]] = field(default_factory=dict)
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
    # The flows that are refused while a service is down, by service.
    refused_without: Mapping[str, Sequence[str]] = field(default_factory=dict)

    @property
    def paused_services(self) -> list[str]:
        return [pause.service for pause in self.pauses if pause.service]


def observe(place: Place, record: DeploymentRecord, actors: Sequence[ActorStatus]) -> Observed:
    now_ms = time.time_ns() // 1_000_000
    mode = RunMode.of(record)
    guardian = record.guardian
    releases = record.definitions.releases if record.definitions else []
    try:
        with open_log(place) as log:
            backlog = log.backlog(now_ms)
            pauses = log.pauses()
            reports = filter(None, (actor.held_refusals for actor in actors))
            holders = list(filter(None, (log.stored(report.holder) for report in reports)))
            flows = [_with_example(flow, log) for flow in failing_flows(actors, now_ms)]
            attempts = {name: rollback_attempts(log, name) for name in _with_stopped_calls(backlog)}
            jumps = list(abort_jumps(log, releases, now_ms))
        losses = place.losses()
        deploying = reload_in_progress(place, record)
        replicas = place.replicas() if record.has_replicas else None
        previous = fetch_code(place, record.previous_code) if flows or jumps else None
    except IndefiniteError as error:
        return Observed(actors=actors, mode=mode, now_ms=now_ms, unreadable=error.message)
    return Observed(
        actors=actors,
        mode=mode,
        backlog=backlog,
        now_ms=now_ms,
        without_reserve=()
        if is_in_development(place.path)
        else place.without_reserve(record.services),
        free_bytes=shutil.disk_usage(place.path).free,
        unauthenticated=unauthenticated_address(record, os.environ),
        pauses=pauses.paused,
        pins=pauses.pins,
        losses=losses,
        closed_losses=pauses.closed_losses,
        holders=holders,
        failing_flows=flows,
        rollback_attempts=attempts,
        release=record.code,
        previous_release=previous.digest
        if previous
        and previous.files
        and not (record.is_without_ray or record.has_replicas)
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


def _with_stopped_calls(backlog: Backlog) -> set[str]:
    parked = {service for service, code in backlog.parked if code == ErrorCode.KEY_FORGOTTEN}
    return parked | {wait.service for wait in backlog.forgotten}


def describe_pause(pause: Pause) -> str:
    what = f"service {pause.service}" if pause.service else f"flow {pause.flow}"
    reason = f": {redact(pause.reason)}" if pause.reason else ""
    return f"{what} (by {redact(pause.who)} since {iso(pause.at_ms)}{reason})"


def unauthenticated_address(record: DeploymentRecord, environment: Mapping[str, str]) -> str:
    """Return the address of a joined Ray cluster if it is open to others without a token.

    Returns "" otherwise.
    """
    secured = (
        record.own_head or record.token_path or environment.get("RAY_AUTH_MODE", "") == "token"
    )
    host = record.address.rpartition(":")[0]
    return "" if secured or not host or is_loopback(host) else record.address


def breakers_of(statuses: Sequence[ActorStatus]) -> dict[str, BreakerReport]:
    """Return, for each service, the worst circuit breaker state that any shard reports.

    If several shards report the same state, the oldest report is used.
    """
    worst: dict[str, BreakerReport] = {}
    for status in statuses:
        for service, report in status.breakers.items():
            worst[service] = max(worst.get(service, report), report, key=_badness)
    return worst


def _badness(report: BreakerReport) -> tuple[int, int]:
    return ("closed", "half_open", "open").index(report.state), -report.down_since_ms


def refused_without(definitions: Definitions | None, pins: Iterable[Pin]) -> dict[str, list[str]]:
    """Return the flows that are refused while each service is down; see `Needs.required`."""
    found: defaultdict[str, list[str]] = defaultdict(list)
    for name, flow in sorted(_chosen(definitions.sagas if definitions else {}, pins).items()):
        prepares = (step for step in flow.steps.values() if step.kind not in _AFTER_THE_DECISION)
        for service in {step.service for step in prepares}:
            found[service].append(name)
    return dict(found)


def _chosen(flows: dict[str, FlowShape], pins: Iterable[Pin]) -> dict[str, FlowShape]:
    """Return the version of each flow that new transactions run."""
    pinned = {f"{pin.flow} {pin.version}" for pin in pins}
    preferred_last = sorted(flows, key=lambda key: (key in pinned, int(key.rpartition(" ")[2])))
    return {key.rpartition(" ")[0]: flows[key] for key in preferred_last}


def _with_example(flow: FailingFlow, log: LogReader) -> FailingFlow:
    """Add what the log knows about the transaction that serves as the example."""
    found = log.lookup(flow.example)
    if found is None:
        return flow
    return flow._replace(
        message=found.message,
        began_ms=found.began_ms,
        service=found.service,
        is_outage=abort_kind(flow.codes[0], found.message) is AbortKind.OUTAGE,
    )
