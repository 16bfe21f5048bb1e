"""Which faults a schedule may have: every seed chooses its own combination (swarm testing)."""

from __future__ import annotations

import re
from dataclasses import asdict, dataclass, replace
from functools import partial

from raytx.errors import config_error
from raytx.testing.simulation.seeded_random import SeededRandom

OPEN_MAX = 4_096
# Schedules with contention start at one of this many sample inputs.
EXAMPLES = 1_000
# The faults must end well before a snapshot times out, which counts as a violation.
OVERTIME_MS = 60_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The load and the faults of one simulated run.

    Times are in ms of the simulated clock; probabilities are between 0 and 1. The options for
    migrations, erasures, the feed, exports, handovers, restores, redrives and simulated databases
    take effect only in raytx's own tests.

    Attributes:
        shards: the number of shards.
        transactions: the number of transactions that are submitted.
        spread_ms: the period within which the transactions are submitted.
        phase_ms: the period during which faults may happen.
        deadline_ms: the deadline of each transaction; 0 uses the flow's own deadline.
        in_doubt_after_ms: how long a service waits before it asks about a prepared step.
        retention_ms: how long ended transactions are kept.
        repeat: the probability that several callers submit the same key.
        other_payload: the probability that such a caller sends a different input.
        cancel: the probability that a transaction is cancelled by its key.
        lose: the probability that a message is lost.
        double: the probability that a message arrives twice.
        delay_ms: the longest delay of a message that is not late.
        late: the probability that a message is late.
        late_ms: the delay of a late message.
        crash: the probability of a crash at each point where a process may crash.
        power: the probability that a crash is a power loss, which drops unsynced data.
        losses: the probability that unsynced writes are lost soon after a service has replied. The
            service or the whole machine loses power, or a database server crashes while the
            processes keep running.
        disk_error: the probability that a commit fails with an unknown result.
        disk_full_ms: how long the disk of one role is full.
        slow_disk_ms: the longest time that a commit takes.
        decline: the probability that a service refuses a step.
        transient: the probability that a handler fails temporarily.
        hang: the probability that an external call hangs, or is late, lost or duplicated. Two
            copies of a call overlap with the same probability.
        interrupt: the probability that a flow or a request builder is interrupted as too slow.
        kills: the number of processes that are killed.
        freezes: the number of processes that are stopped for a while.
        zombies: how often a successor starts while the old process is still alive.
        cuts: the number of connections that are cut for a while, in one direction or both.
        deployments: how often all processes are killed at once.
        driver_dies: whether the process of the callers is killed.
        clock_jump_ms: how far the wall clock jumps, forward or backward.
        reshard: whether the number of shards changes when all processes restart.
        acts: the number of operator actions at random times: retry, cancel, resolve, pause.
        resolve: the probability that an operator resolves a parked step.
        breaker_failures: the number of failures that open a service's circuit breaker; 0 disables
            the breaker.
        attempts_max: the number of attempts after which a step fails or is parked; 0 uses the
            step's own retry policy.
        open_max: the number of open transactions that a shard admits.
        wait_ms: how long a submit waits in the client while its shard is full.
        lookup: the probability that callers look up a transaction by its key.
        reloads: how often the app is deployed again while its client keeps running.
        calm: the number of transactions that run after all faults have ended.
        apply_wait_ms: how long an outcome waits for the services to apply it.
        first_example: the number of the first transaction's sample input.
        mix: the probability that a transaction's flow is drawn from all flows of the app, instead
            of being the flow under test.
        snapshots: the number of snapshots at random times. An additional snapshot follows each
            commit.
        followers: the number of transactions that are submitted right after another transaction
            commits.
        small_limits: whether bundles, pages, caches and undo logs hold only one or two entries.
        signal: the probability that a waiting flow gets an event or is cancelled.
        skips: how often the wall clock skips to the next timeout of a flow during the faults.
        linger_ms: how long flows sleep after the faults before the clock skips to their timeouts.
        bad_release: "changed" temporarily deploys modified code for the flows, and "missing"
            temporarily deploys a release without them.
        ticks: whether the app's schedules run.
        migrations: how often a reload deploys a further migration, if the workload has any.
        erasures: how often an operator erases ended transactions. This needs a real database.
        strikes: the fraction of event types (messages, records, syncs) that get targeted faults.
        delays: the probability that a message of a rare kind is late, by up to `late_ms`.
        overtime_ms: how long the faults go on after `phase_ms` while transactions are open.
            The probabilities of crashes, losses and late messages are lower then.
        random_limits: the probability that each of raytx's internal limits and periods is small.
        variation: extra faults to add to the seed's run, as "MS:SALT,MS:SALT". At each of these
            times a fault strikes, and the salt changes all later random choices.
        inline: the probability that a short write runs on its actor's event loop.
        feed_reads: how often a follower reads the change feed at random times. It also reads after
            decisions.
        exports: the number of exports at random times, and again after decisions.
        handover: whether deploys use `raytx reload`, with its check. Otherwise the deployment
            is drained and restarted, without a check.
        bad_migration: "entries" makes the new migrations of one service fail on some entries, and
            "service" makes them pass their trial and fail in the service. A fix follows.
        restore_after_ms: the time between the loss of all data and a start from a backup; 0 takes
            no backup. Schedules on PostgreSQL take none either.
        outage_ms: for how long from the start every step after a decision answers `NotYet`.
        connections_max: replaces that attribute of each `DatabaseService`, unless it is 0.
        workers: the number of workers of each `DatabaseService`.
        database_faults: how often such a service's database crashes, ends its sessions, or has rows
            locked by another program. Further such faults follow votes.
        database_errors: the probability that a job in such a database is slow, or that its
            connection breaks. A PREPARE may then still run later.
        database_restores: how often such a database may go back to an earlier state.
        call_outage_ms: for how long from the start half of the compensating prepares raise.
        calls_per_s: the rate limit of each service that declares none, unless it is 0.
        rate_limited: the probability that a provider rejects a call, with a 429 or `RateLimited`.
        tenant_limit_ms: for how long from the start providers answer every call of a third of the
            transactions with a 429.
        redrive: the probability that an operator redrives an aborted transaction.
    """

    shards: int = 1
    transactions: int = 1
    spread_ms: int = 0
    phase_ms: int = 3_000
    deadline_ms: int = 0
    in_doubt_after_ms: int = 5_000
    retention_ms: int = 7 * 24 * 3_600_000
    repeat: float = 0.0
    other_payload: float = 0.0
    cancel: float = 0.0
    lose: float = 0.0
    double: float = 0.0
    delay_ms: int = 1
    late: float = 0.0
    late_ms: int = 0
    crash: float = 0.0
    power: float = 0.0
    disk_error: float = 0.0
    disk_full_ms: int = 0
    slow_disk_ms: int = 0
    decline: float = 0.0
    transient: float = 0.0
    hang: float = 0.0
    kills: int = 0
    freezes: int = 0
    zombies: int = 0
    cuts: int = 0
    deployments: int = 0
    driver_dies: bool = False
    clock_jump_ms: int = 0
    reshard: bool = False
    acts: int = 0
    resolve: float = 0.0
    breaker_failures: int = 0
    attempts_max: int = 0
    open_max: int = OPEN_MAX
    wait_ms: int = 0
    lookup: float = 0.0
    reloads: int = 0
    calm: int = 0
    apply_wait_ms: int = 1_000
    first_example: int = 0
    mix: float = 0.0
    snapshots: int = 0
    followers: int = 0
    small_limits: bool = False
    signal: float = 0.0
    skips: int = 0
    linger_ms: int = 0
    bad_release: str = ""
    interrupt: float = 0.0
    ticks: bool = True
    migrations: int = 0
    erasures: int = 0
    losses: float = 0.0
    strikes: float = 0.0
    delays: float = 0.0
    overtime_ms: int = 0
    random_limits: float = 0.0
    variation: str = ""
    inline: float = 0.0
    feed_reads: int = 0
    exports: int = 0
    handover: bool = False
    bad_migration: str = ""
    restore_after_ms: int = 0
    outage_ms: int = 0
    connections_max: int = 0
    database_faults: int = 0
    database_errors: float = 0.0
    database_restores: int = 0
    call_outage_ms: int = 0
    workers: int = 1
    calls_per_s: float = 0.0
    rate_limited: float = 0.0
    tenant_limit_ms: int = 0
    redrive: float = 0.0

    def __str__(self) -> str:
        base = asdict(type(self)())
        changed = [
            f"{name}={value!r}" for name, value in asdict(self).items() if value != base[name]
        ]
        return " ".join(changed) or "no faults"


def forks_of(variation: str) -> list[tuple[int, int]]:
    """Return the time and salt of each fork in `Options.variation`."""
    if not re.fullmatch(r"(\d{1,12}:\d{1,12}(,\d{1,12}:\d{1,12})*)?", variation):
        raise config_error(
            f"variation: {variation!r} is not of the form 120:7,3400:52: copy it from the "
            "replay command of a violation"
        )
    return [(int(ms), int(salt)) for ms, salt in re.findall(r"(\d+):(\d+)", variation)]


def with_fork(variation: str, at_ms: int, salt: int) -> str:
    """Return a variation that equals the given one up to a time, and forks there."""
    forks = [*(fork for fork in forks_of(variation) if fork[0] < at_ms), (at_ms, salt)]
    return ",".join(f"{ms}:{number}" for ms, number in forks)


# Every schedule has at least one of these faults.
_FAULTS = (
    "lose",
    "double",
    "late",
    "crash",
    "losses",
    "disk_error",
    "disk_full_ms",
    "kills",
    "freezes",
    "zombies",
    "cuts",
    "deployments",
    "clock_jump_ms",
    "reloads",
)


def draw(rng: SeededRandom) -> Options:
    """Choose the options of one schedule.

    Most kinds of faults are off in most schedules, so that each kind is tested in combination with
    only a few others.
    """
    drawn = _draw_each(rng)
    if _maybe(rng, "overload", 0.05, 1):
        wait_ms = _number(rng, "wait", 0, 0, 300, 5_000)
        drawn = replace(drawn, transactions=3, open_max=1, wait_ms=wait_ms, calm=0)
    return drawn if any(getattr(drawn, name) for name in _FAULTS) else replace(drawn, kills=1)


def _maybe(rng: SeededRandom, name: str, share: float, *values: float) -> float:
    if rng.between("whether " + name, 1, 1_000) > share * 1_000:
        return 0
    return rng.pick("how much " + name, values)


def _number(rng: SeededRandom, name: str, *values: int) -> int:
    return rng.pick("how much " + name, values)


def _draw_each(rng: SeededRandom) -> Options:
    maybe = partial(_maybe, rng)
    number = partial(_number, rng)
    return Options(
        shards=number("shards", 1, 1, 1, 1, 1, 2, 3),
        transactions=number("transactions", *(1,) * 12, 2, 3),
        spread_ms=number("spread", 0, 0, 200, 2_000),
        phase_ms=number("phase", 500, 1_500, 3_000, 8_000),
        deadline_ms=number("deadline", 0, 0, 300, 1_500, 5_000),
        in_doubt_after_ms=number("doubt", 400, 2_000, 5_000),
        retention_ms=number("retention", 7 * 24 * 3_600_000, 7 * 24 * 3_600_000, 1_000, 4_000),
        repeat=maybe("repeat", 0.12, 0.3, 1.0),
        other_payload=maybe("payload", 0.15, 0.5),
        cancel=maybe("cancel", 0.2, 0.3, 1.0),
        lose=maybe("lose", 0.3, 0.02, 0.1, 0.3),
        double=maybe("double", 0.3, 0.02, 0.1, 0.4),
        delay_ms=number("delay", 1, 3, 30, 300),
        late=maybe("late", 0.25, 0.01, 0.05),
        late_ms=number("late_ms", 1_200, 4_000, 12_000),
        crash=maybe("crash", 0.4, 0.003, 0.01, 0.03),
        power=maybe("power", 0.5, 0.3, 1.0),
        losses=maybe("losses", 0.2, 0.03, 0.15),
        disk_error=maybe("disk_error", 0.15, 0.02, 0.1),
        disk_full_ms=number("disk_full", 0, 0, 0, 0, 0, 800, 3_000),
        slow_disk_ms=number("slow_disk", 0, 0, 0, 5, 100, 1_500),
        decline=maybe("decline", 0.3, 0.1, 0.4),
        transient=maybe("transient", 0.3, 0.1, 0.5),
        hang=maybe("hang", 0.3, 0.1, 0.5),
        calls_per_s=maybe("calls_per_s", 0.08, 1.0, 5.0),
        rate_limited=maybe("rate_limited", 0.08, 0.1, 0.5),
        interrupt=maybe("interrupt", 0.15, 0.05, 0.3),
        kills=number("kills", 0, 0, 0, 1, 1, 2),
        freezes=number("freezes", 0, 0, 0, 0, 1, 2),
        zombies=number("zombies", 0, 0, 0, 0, 1, 2),
        cuts=number("cuts", 0, 0, 0, 0, 1, 2),
        deployments=number("deployments", 0, 0, 0, 0, 0, 0, 0, 0, 0, 1),
        driver_dies=bool(maybe("driver", 0.1, 1)),
        clock_jump_ms=number("clock", 0, 0, 0, 0, 5_000, 3_600_000),
        reshard=bool(maybe("reshard", 0.5, 1)),
        acts=number("acts", 0, 0, 0, 0, 0, 1, 4),
        resolve=maybe("resolve", 0.25, 0.5, 1.0),
        breaker_failures=number("breaker", 0, 0, 1, 1, 2),
        attempts_max=number("attempts", 0, 0, 0, 0, 1, 2),
        lookup=maybe("lookup", 0.1, 1.0),
        reloads=int(maybe("reloads", 0.06, 1)),
        handover=bool(maybe("handover", 0.7, 1)),
        calm=int(maybe("calm", 0.08, 1, 2, 4)),
        apply_wait_ms=number("apply_wait", 1_000, 1_000, 1_000, 0, 20),
        inline=maybe("inline", 0.5, 0.5, 1.0),
    )


def with_aim(options: Options, rng: SeededRandom) -> Options:
    """Make the faults last, and in most schedules trade some of them for faults at events."""
    options = replace(options, overtime_ms=OVERTIME_MS)
    if not rng.between("aimed", 0, 7):
        return options
    # Under all of these at once, few transactions would get far enough to meet a rare event.
    harsh = (
        *_FAULTS,
        "deadline_ms",
        "cancel",
        "decline",
        "slow_disk_ms",
        "attempts_max",
        "bad_release",
        "linger_ms",
        "breaker_failures",
    )
    plain = Options()
    spared = {name: getattr(plain, name) for name in harsh if rng.between(f"spare {name}", 0, 2)}
    return replace(
        replace(options, **spared),
        losses=rng.pick("aimed losses", (0.0, 0.0, 0.0, 0.03, 0.1)),
        strikes=rng.pick("strikes", (0.04, 0.1, 0.2)),
        delays=rng.pick("delays", (0.0, 0.2, 0.5, 0.7)),
        retention_ms=rng.pick("short retention", (options.retention_ms, 1_000)),
        # A long spread lets the first transactions expire while later ones are still running.
        spread_ms=rng.pick("long spread", (options.spread_ms, options.spread_ms, 4_000)),
        snapshots=min(options.snapshots, 2),
        # The calm phase expects the timing of the usual periods.
        random_limits=0.0 if options.calm else rng.pick("random limits", (0.0, 0.2, 0.5)),
    )


def in_overtime(options: Options) -> Options:
    """Lower the rates at which a cluster survives for seconds, but would get nothing done."""
    return replace(
        options,
        crash=min(options.crash, 0.001),
        lose=min(options.lose, 0.02),
        late=min(options.late, 0.01),
        losses=min(options.losses, 0.03),
        disk_error=min(options.disk_error, 0.02),
    )


def with_contention(options: Options, rng: SeededRandom) -> Options:
    """Add snapshots, and the concurrent transactions that locks and flows need."""
    return replace(
        options,
        shards=rng.pick("contending shards", (1, 1, 2, 3)),
        transactions=rng.pick("contenders", (2, 3, 4, 6, 6)),
        small_limits=rng.pick("small limits", (False, False, False, True)),
        followers=rng.pick("followers", (0, 0, 1, 2)),
        spread_ms=rng.pick("contended for", (0, 0, 0, 10, 200, 2_000)),
        deadline_ms=rng.pick("patient", (0, options.deadline_ms)),
        first_example=rng.between("first example", 0, EXAMPLES),
        mix=rng.pick("mixed", (0.0, 0.5)),
        snapshots=rng.pick("snapshots", (0, 0, 3, 8)),
        # Include a limit of 4 slots, because woken flows get a quarter of the slots as their quota.
        open_max=options.open_max if options.open_max == OPEN_MAX else rng.pick("slots", (1, 4)),
        calm=options.calm + 2 if options.calm else 0,
    )


def with_extras(options: Options, rng: SeededRandom) -> Options:
    """Add snapshots and small limits to some schedules of an app without locks and flows."""
    if rng.between("extras", 0, 4):
        return options
    return replace(
        options,
        snapshots=2,
        followers=rng.pick("followers", (0, 1)),
        small_limits=rng.pick("small limits", (False, True)),
    )


def with_waits(options: Options, rng: SeededRandom) -> Options:
    """Add events, skips of the clock, and releases that change a sleeping flow's code."""
    return replace(
        options,
        signal=rng.pick("signals", (0.0, 0.6, 1.0, 1.0)),
        skips=rng.pick("skips", (0, 0, 1, 3)),
        linger_ms=rng.pick("linger", (*(0,) * 9, 15_000)),
        bad_release=rng.pick("release", (*("",) * 8, "changed", "missing")),
    )
