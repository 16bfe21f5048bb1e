"""The health rules for a deployment's storage, processes and configuration.

A counted loss of commits makes the deployment unhealthy for a day, and is then a warning until an
operator closes it. A loss that is only possible is a warning from the start.
"""

from collections.abc import Iterator

from raytx.admin.data.planned_move import IF_PLANNED_MOVE
from raytx.admin.health.advice import Advice, Severity, problem, warning
from raytx.admin.health.observation import Observed, describe_pause
from raytx.admin.health.parts import ACTORS, LOSS, STORAGE, log_role, part_of, pause_part
from raytx.admin.health.service_trouble import blocked_counts
from raytx.admin.number_text import plural
from raytx.deploy.record import RunMode
from raytx.errors import ErrorCode
from raytx.storage.place import Loss, ReplicaRole
from raytx.storage.tables import NO_ANSWER
from raytx.telemetry.event_log import iso
from raytx.values.redaction import redact
from raytx.values.shell_words import shell_word
from raytx.wire.erasure import COMPACTION
from raytx.wire.statuses import ActorStatus

FREE_BYTES_MIN = 1 << 30
RESTARTS_MAX = 5
CRASH_SHOWN_MS = 24 * 3_600_000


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
        "may no longer be valid: run `raytx reconcile`, which prints the next step",
    )


def database_away(observed: Observed) -> Iterator[Advice]:
    waiting = [actor for actor in observed.actors if actor.waiting_for]
    awaited = next((actor.waiting_for for actor in waiting), None) or ""
    if awaited == COMPACTION:
        yield problem(
            f"{log_role(waiting[0])} is waiting for {COMPACTION}",
            "wait: transactions continue when `raytx forget` has rebuilt that database",
            disrupts=[STORAGE],
        )
    elif awaited.endswith(NO_ANSWER):
        yield problem(
            f"the database does not answer: {', '.join(map(log_role, waiting))} "
            f"waiting for {awaited}",
            "raytx replaces a dead connection within seconds. If this lasts, look for a lock, a "
            "missing synchronous standby or a server that hangs (`raytx doctor`). "
            "Leave the deployment running: transactions continue automatically",
            disrupts=[STORAGE],
        )
    elif waiting:
        yield problem(
            f"the database is unavailable or full: {', '.join(map(log_role, waiting))} "
            f"waiting for {awaited}",
            "start the server, promote its standby or free disk space (`raytx doctor`). "
            "Leave the deployment running: transactions continue automatically",
            disrupts=[STORAGE],
        )
    elif observed.unreadable:
        yield problem(
            f"the database is unavailable: {observed.unreadable}",
            "run `raytx doctor` to check the connection",
            disrupts=[STORAGE],
        )


def held_sales(observed: Observed) -> Iterator[Advice]:
    if any(actor.holds_sales for actor in observed.actors):
        yield problem(
            "sales are held: after a failover or restore, new orders that would call a provider "
            "are refused with E_SALES_HELD, because they may repeat lost ones",
            f"run `raytx reconcile`, which prints the next step. {IF_PLANNED_MOVE}",
            disrupts=[LOSS],
        )


def lost_commits(observed: Observed) -> Iterator[Advice]:
    for loss in reversed(observed.losses):
        if loss.at_ms not in observed.closed_losses:
            severity, what, do, *_ = describe_loss(loss)
            yield Advice(
                severity if loss.is_recent(observed.now_ms) else Severity.WARN,
                what,
                f"{do}. Work stays in doubt until you run `raytx reconcile --close`",
                disrupts=[LOSS],
            )


def unreachable(observed: Observed) -> Iterator[Advice]:
    silent = _in_state(observed, "unreachable")
    if len(silent) > 1 and len(silent) == len(observed.actors):
        yield problem("no actor answers", _remedy_for_silence(observed), disrupts=[ACTORS])
        return
    mode = observed.mode
    for actor in silent:
        yield problem(
            f"{actor.name} does not answer",
            "a killed process is restarted within seconds; if this persists, read "
            f"{mode.log_of(log_role(actor))}, then {mode.restart}",
            disrupts=[part_of(actor)],
            depends_on=[STORAGE],
        )


def _remedy_for_silence(observed: Observed) -> str:
    mode = observed.mode
    if observed.replicas is not None:
        return (
            "no instance is active, or it cannot be reached from here: check the network and "
            "the instances' output, and start one if none is running"
        )
    if mode is not RunMode.ON_RAY:
        return (
            f"the process is blocked, or cannot be reached from here: read {mode.log_of()}, and "
            f"{mode.restart} if this persists"
        )
    return (
        "the supervisor or Ray is down, or cannot be reached from here: check the network and "
        "the supervisor's output (logs/keeper.log); `raytx up` replaces one that has exited"
    )


def refused(observed: Observed) -> Iterator[Advice]:
    deploy = observed.mode.deploy if observed.replicas is None else "replace the instance"
    for actor in _in_state(observed, "refused"):
        is_code = actor.refusal.code == ErrorCode.CONFIG
        yield problem(
            f"{actor.name} is not serving: {actor.detail or 'it refused its database'}",
            f"its data is intact: remove the cause, and {deploy}"
            if is_code
            else "restore the newest backup of the whole data directory, never a part of it, "
            f"then `{observed.mode.up}`",
            disrupts=[part_of(actor)],
        )


def full_disk(observed: Observed) -> Iterator[Advice]:
    for name in observed.without_reserve:
        yield problem(
            f"the disk of {name} is full: new transactions are refused ({ErrorCode.DISK_FULL})",
            "free disk space; open transactions finish using reserved space, and new ones are then "
            "accepted automatically",
            disrupts=[STORAGE],
        )
    free_bytes = None if observed.without_reserve else observed.free_bytes
    if free_bytes is not None and free_bytes < FREE_BYTES_MIN:
        yield warning(
            f"the disk of the data directory has only {free_bytes >> 20} MiB left",
            "free disk space, or lower retention_ms",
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


def recovering(observed: Observed) -> Iterator[Advice]:
    for actor in _in_state(observed, "recovering"):
        detail = actor.detail
        yield warning(
            f"{actor.name} is recovering"
            f"{f': {detail}' if isinstance(detail, str) and detail else ''}",
            f"wait; if this persists, read {observed.mode.log_of(log_role(actor))}",
            brief=f"{actor.name} is recovering",
            depends_on=[STORAGE],
        )


def restarting(observed: Observed) -> Iterator[Advice]:
    if observed.crash and observed.now_ms - observed.restarted_ms < CRASH_SHOWN_MS:
        yield warning(
            f"the deployment crashed ({observed.crash}), and restarted by itself at "
            f"{iso(observed.restarted_ms)}",
            "find the cause in logs/keeper.log, logs/ray and the system's log",
        )
    for actor in observed.actors:
        if (actor.restarts or 0) >= RESTARTS_MAX:
            log = observed.mode.log_of(log_role(actor))
            more = " and in Ray's logs" if observed.mode is RunMode.ON_RAY else ""
            yield warning(
                f"{actor.name} was restarted {actor.restarts} times",
                f"find the cause in {log} (events stuck, crashed, fatal){more}",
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
            "start another instance, or read the log of the one that is not ready",
        )
    for role, address in observed.replicas:
        if role == ReplicaRole.UNFIT:
            yield warning(
                f"the instance at {address} cannot take over",
                "the event replica_unfit in its output says why; correct its code or its settings",
            )


def paused(observed: Observed) -> Iterator[Advice]:
    if observed.is_inspected:
        yield problem(
            "the deployment was started with --paused: no transaction begins or continues",
            f"when the inspection is over, run `raytx down` and then `{observed.mode.up}`",
        )
    counts = blocked_counts(observed.actors, ErrorCode.PAUSED)
    for pause in observed.pauses:
        option = "--service" if pause.service else "--flow"
        count = counts[pause.service]
        waiting = f", with {plural(count, 'transaction')} waiting for it" if count else ""
        yield warning(
            f"paused: {describe_pause(pause)}{waiting}",
            f"run `raytx resume {option} {shell_word(pause.service or pause.flow)}` to lift the "
            "pause",
            pause.at_ms,
            disrupts=[pause_part(pause.service)] if count else (),
        )


def pinned(observed: Observed) -> Iterator[Advice]:
    for pin in observed.pins:
        yield warning(
            f"pinned: new transactions of {pin.flow} run version {pin.version} (by "
            f"{redact(pin.who)} since {iso(pin.at_ms)}: {redact(pin.reason)})",
            f"run `raytx unpin {shell_word(pin.flow)}` to return to the highest version",
        )


def unauthenticated(observed: Observed) -> Iterator[Advice]:
    if observed.unauthenticated:
        yield warning(
            f"Ray at {observed.unauthenticated} needs no token, and other machines can reach it",
            "start the cluster with RAY_AUTH_MODE=token, or block its ports: "
            "anyone who can reach them can run any code",
        )


def _in_state(observed: Observed, state: str) -> list[ActorStatus]:
    return [actor for actor in observed.actors if actor.state == state]
