"""The schedule of faults in a chaos run, generated from a seed so that it is repeatable."""

import random
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import cycle, islice

from raytx.errors import invalid_input


class FaultKind(StrEnum):
    """A kind of fault. The values are the names that `--faults` accepts."""

    # SIGKILL of one actor.
    KILL = "kill"
    # A plain ray.kill of one actor.
    RAY_KILL = "ray-kill"
    # SIGSTOP of one actor, later SIGCONT.
    STOP = "stop"
    # SIGKILL of one actor, and then of its successor before the successor starts serving.
    NESTED = "nested"
    # SIGKILL of several actors at once.
    TOGETHER = "together"
    # SIGKILL at the N-th write or sync of the actor's files.
    STRACE = "strace"
    # Every sync of one actor is delayed for a while.
    SLOW_DISK = "slow-disk"
    # One sync of one actor fails with EIO.
    DISK_ERROR = "disk-error"
    # The data directory's file system is full for a while.
    FULL_DISK = "full-disk"
    # SIGKILL of the log or one service, whose database loses its unsynced writes.
    POWER = "power"
    # SIGKILL of PostgreSQL's WAL writer, which was frozen before. The server loses its unsynced
    # commits and recovers, while the actors keep running.
    WAL_WRITER = "wal-writer"
    # The same, but the server crashes because one of an actor's backends is killed.
    BACKEND = "backend"
    # The server of a `DatabaseService` crashes, and is started again after a while.
    DATABASE = "database"
    # That server ends all its connections.
    CONNECTIONS = "connections"
    # SIGKILL of the load driver, which is started again and repeats its keys.
    DRIVER = "driver"
    # SIGKILL of Ray's raylet.
    RAYLET = "raylet"
    # SIGKILL of Ray's GCS.
    GCS = "gcs"
    # SIGKILL of the supervisor, which also stops the Ray head.
    KEEPER = "keeper"
    # SIGKILL of every process of the deployment at once, and of the driver.
    ALL = "all"
    # The same, and every database loses its unsynced writes.
    BLACKOUT = "blackout"
    # `raytx reload` of changed code. It runs in the background, during the following faults.
    RELOAD = "reload"
    # The same with `--previous`.
    ROLLBACK = "rollback"
    # SIGKILL of every process on a machine, which also loses its disk. For --nodes and --replicas.
    NODE = "node"
    # SIGSTOP of a node's raylet. The node's actors keep running alongside their successors. Only
    # raytx's own tests have this kind, and the next.
    ZOMBIE = "zombie"
    # A node's packets are dropped.
    PARTITION = "partition"
    # The PostgreSQL primary crashes, and its standby is promoted. Used only by --failovers.
    FAILOVER = "failover"
    # The active replica is frozen, is cut off from the database, or is replaced with all others by
    # new code. Used only by --replicas.
    FREEZE = "freeze"
    CUT = "cut"
    ROLLOUT = "rollout"


ONE_ACTOR = frozenset(
    {
        FaultKind.KILL,
        FaultKind.RAY_KILL,
        FaultKind.STOP,
        FaultKind.NESTED,
        FaultKind.STRACE,
        FaultKind.SLOW_DISK,
        FaultKind.DISK_ERROR,
        FaultKind.POWER,
    }
)
# Faults that crash the server of `--postgres`.
SERVER_KINDS = frozenset({FaultKind.WAL_WRITER, FaultKind.BACKEND})
# Faults of the services' own servers, which only raytx's own tests inject.
DATABASE_KINDS = frozenset({FaultKind.DATABASE, FaultKind.CONNECTIONS})
# Faults that lose unsynced writes. They need a deployment that the run has prepared for that.
LOSS_KINDS = SERVER_KINDS | {FaultKind.POWER, FaultKind.BLACKOUT}
# Faults that kill the whole deployment.
TOTAL = (FaultKind.BLACKOUT, FaultKind.ALL)
DEPLOYS = (FaultKind.RELOAD, FaultKind.ROLLBACK)
HEAD = (FaultKind.RAYLET, FaultKind.GCS, FaultKind.KEEPER)
_OF_REPLICAS = frozenset({FaultKind.FREEZE, FaultKind.CUT, FaultKind.ROLLOUT})
PLANNED = frozenset(FaultKind) - {
    *_OF_REPLICAS,
    FaultKind.FAILOVER,
    FaultKind.NODE,
    FaultKind.ZOMBIE,
    FaultKind.PARTITION,
}
USUAL = PLANNED - LOSS_KINDS - DATABASE_KINDS - {FaultKind.FULL_DISK}
# Faults of actors that have a database.
DISK_KINDS = frozenset({FaultKind.STRACE, FaultKind.SLOW_DISK, FaultKind.DISK_ERROR})
LOSES_DRIVER = frozenset({FaultKind.DRIVER, *HEAD, *TOTAL})
# Faults that hit a node or a database server but leave the actors running.
OUTSIDE = (
    SERVER_KINDS
    | DATABASE_KINDS
    | _OF_REPLICAS
    | {FaultKind.FAILOVER, FaultKind.ZOMBIE, FaultKind.PARTITION}
)
# Faults that do not kill a process directly.
LEAVES_ALIVE = OUTSIDE | {
    FaultKind.STOP,
    FaultKind.SLOW_DISK,
    FaultKind.FULL_DISK,
    FaultKind.DISK_ERROR,
}

# Each frequent fault has a weight in the random draw and an approximate duration in seconds. The
# duration includes the recovery but not the pause before the fault.
_FREQUENT = {
    FaultKind.KILL: (40, 0.6),
    FaultKind.RAY_KILL: (12, 0.6),
    FaultKind.STOP: (12, 2.6),
    FaultKind.NESTED: (12, 1.5),
    FaultKind.TOGETHER: (10, 1.2),
    FaultKind.STRACE: (12, 2.0),
    FaultKind.SLOW_DISK: (4, 3.0),
    FaultKind.DISK_ERROR: (4, 2.0),
    FaultKind.FULL_DISK: (3, 5.0),
    FaultKind.POWER: (30, 0.6),
    FaultKind.WAL_WRITER: (10, 2.5),
    FaultKind.BACKEND: (10, 2.5),
    FaultKind.DATABASE: (14, 2.5),
    FaultKind.CONNECTIONS: (14, 0.3),
}
_COST_S = {kind: cost_s for kind, (_, cost_s) in _FREQUENT.items()}
_COST_S |= {FaultKind.DRIVER: 4.0} | dict.fromkeys((*HEAD, *TOTAL), 12.0)
_ALL_EVERY_S = 90.0
_HEAD_EVERY_S = 100.0
_DRIVER_EVERY_S = 60.0
_DEPLOY_EVERY_S = 45.0
_PAUSE_MS = (100, 1_500)
_STOP_MS = (200, 4_000)
# These stops last long enough for a participant to ask for the decision.
_LONG_STOP_MS = (6_000, 9_000)
_LONG_STOP_SHARE = 0.1
_SLOW_MS = (1_000, 3_000)
# How long the disk stays full, the WAL writer stays frozen, or a server stays down.
_HOLD_MS = {FaultKind.FULL_DISK: (1_000, 4_000)} | dict.fromkeys(
    (*SERVER_KINDS, FaultKind.DATABASE), (50, 500)
)
_SYNC_CALLS = ("fsync", "fdatasync")
_WRITE_CALLS = ("pwrite64",)


@dataclass(frozen=True, slots=True)
class PlannedFault:
    """One fault, which begins `pause_ms` after the last recovery and lasts for `hold_ms`.

    A nested fault kills the actor `times` times. A disk fault counts the system calls named in
    `calls`, and hits call number `at`.
    """

    number: int
    kind: FaultKind
    pause_ms: int
    actors: tuple[str, ...] = ()
    hold_ms: int = 0
    times: int = 1
    calls: tuple[str, ...] = ()
    at: int = 0

    def __str__(self) -> str:
        parts = [str(self.kind), *self.actors]
        parts += [f"{self.times} times"] if self.times > 1 else []
        parts += [f"at {'/'.join(self.calls)} {self.at}"] if self.at else []
        parts += [f"for {self.hold_ms} ms"] if self.hold_ms else []
        return " ".join(parts)


@dataclass(frozen=True, slots=True)
class FaultPlan:
    seed: int
    steps: tuple[PlannedFault, ...]

    def kinds(self) -> Counter[FaultKind]:
        return Counter(step.kind for step in self.steps)

    def __str__(self) -> str:
        kinds = ", ".join(f"{kind} {number}" for kind, number in sorted(self.kinds().items()))
        return f"{len(self.steps)} steps ({kinds})"


def make_plan(
    seed: int, budget_s: float, actors: Sequence[str], kinds: Collection[FaultKind] = USUAL
) -> FaultPlan:
    """Return a plan that takes about `budget_s`; the same arguments give the same plan.

    `actors` must list the log and the services before the shards. Raises E_INVALID_INPUT if no
    fault fits into the budget.
    """
    # Do not change this string: every seed would then produce a different plan.
    draw = random.Random(f"{seed}/nemesis")
    rare = _rare(draw, budget_s, kinds)
    left_s = budget_s - sum(_cost_s(kind) for kind in rare)
    frequent = list(_frequent(draw, left_s, sorted(set(_FREQUENT) & set(kinds))))
    order = _spread(draw, frequent, rare)
    # Deploys take none of the budget. They are drawn separately, which keeps the other faults of a
    # seed the same with and without them.
    order = _spread(random.Random(f"{seed}/deploys"), order, _deploys(budget_s, kinds))
    if not order:
        raise invalid_input(f"no fault fits into {budget_s:.0f} s: allow more time")
    victims = _victims(draw, actors)
    steps = (
        PlannedFault(number, kind, pause_ms=0)
        if kind in DEPLOYS
        else _step(draw, number, kind, actors, victims)
        for number, kind in enumerate(order, 1)
    )
    return FaultPlan(seed, tuple(steps))


def _rare(draw: random.Random, budget_s: float, kinds: Collection[FaultKind]) -> list[FaultKind]:
    """Return the slow faults, which occur a fixed number of times, in random order."""
    totals = cycle(kind for kind in TOTAL if kind in kinds)
    found = list(islice(totals, max(1, round(budget_s / _ALL_EVERY_S))))
    if FaultKind.DRIVER in kinds:
        found += [FaultKind.DRIVER] * max(1, round(budget_s / _DRIVER_EVERY_S))
    if heads := [kind for kind in HEAD if kind in kinds]:
        least = 1 if set(_FREQUENT) & set(kinds) else len(heads)
        found += islice(cycle(heads), max(least, round(budget_s / _HEAD_EVERY_S)))
    draw.shuffle(found)
    return found


def _deploys(budget_s: float, kinds: Collection[FaultKind]) -> list[FaultKind]:
    chosen = [kind for kind in DEPLOYS if kind in kinds]
    return list(islice(cycle(chosen), max(len(chosen), round(budget_s / _DEPLOY_EVERY_S))))


def _frequent(
    draw: random.Random, left_s: float, kinds: Sequence[FaultKind]
) -> Iterator[FaultKind]:
    while kinds:
        kind = draw.choices(kinds, [_FREQUENT[kind][0] for kind in kinds])[0]
        left_s -= _cost_s(kind)
        if left_s < 0:
            return
        yield kind


def _cost_s(kind: FaultKind) -> float:
    return _COST_S[kind] + sum(_PAUSE_MS) / 2_000


def _spread(
    draw: random.Random, frequent: list[FaultKind], rare: list[FaultKind]
) -> list[FaultKind]:
    order = list(frequent)
    for index, kind in reversed(list(enumerate(rare))):
        place = (index + draw.uniform(0.3, 0.9)) * len(frequent) / len(rare)
        order.insert(round(place), kind)
    return order


def _victims(draw: random.Random, actors: Sequence[str]) -> Iterator[str]:
    """Yield the actors endlessly, in a new random order on each pass."""
    while True:
        yield from draw.sample(list(actors), len(actors))


def _step(
    draw: random.Random, number: int, kind: FaultKind, actors: Sequence[str], victims: Iterator[str]
) -> PlannedFault:
    step = PlannedFault(number, kind, draw.randint(*_PAUSE_MS))
    with_database = [actor for actor in actors if not actor.startswith("shard-")]
    if kind is FaultKind.TOGETHER:
        many = draw.choice([2, 3, len(with_database), len(actors)])
        return replace(step, actors=tuple(draw.sample(list(actors), min(many, len(actors)))))
    if kind in DISK_KINDS:
        return _disk_step(draw, replace(step, actors=(draw.choice(with_database),)))
    if kind in DATABASE_KINDS:
        step = replace(step, actors=(draw.choice(with_database[1:]),))
    if kind in _HOLD_MS:
        return replace(step, hold_ms=draw.randint(*_HOLD_MS[kind]))
    if kind not in ONE_ACTOR:
        return step
    victim = draw.choice(with_database) if kind is FaultKind.POWER else next(victims)
    step = replace(step, actors=(victim,))
    if kind is FaultKind.STOP:
        span = _LONG_STOP_MS if draw.random() < _LONG_STOP_SHARE else _STOP_MS
        return replace(step, hold_ms=draw.randint(*span))
    return replace(step, times=draw.choice([2, 2, 3])) if kind is FaultKind.NESTED else step


def _disk_step(draw: random.Random, step: PlannedFault) -> PlannedFault:
    if step.kind is FaultKind.STRACE:
        return replace(step, calls=draw.choice([_SYNC_CALLS, _WRITE_CALLS]), at=draw.randint(1, 40))
    if step.kind is FaultKind.DISK_ERROR:
        return replace(step, calls=_SYNC_CALLS, at=draw.randint(1, 20))
    return replace(step, calls=_SYNC_CALLS, hold_ms=draw.randint(*_SLOW_MS))


def refuse_file_faults(named: Collection[FaultKind]) -> None:
    """Raise E_INVALID_INPUT for faults that a deployment in PostgreSQL cannot have."""
    if found := sorted((DISK_KINDS | {FaultKind.FULL_DISK, FaultKind.POWER}).intersection(named)):
        raise invalid_input(
            f"faults: {', '.join(found)} need database files, but the data is in PostgreSQL: drop "
            "these faults, or give --data a directory"
        )


def parse_kinds(text: str | None, allowed: Collection[FaultKind]) -> frozenset[FaultKind] | None:
    """Parse a text such as `kill,stop,all`, or raise E_INVALID_INPUT naming the allowed kinds."""
    if text is None:
        return None
    names = {kind.value: kind for kind in allowed}
    asked = [name.strip() for name in text.split(",")]
    unknown = [name for name in asked if name not in names]
    if unknown:
        raise invalid_input(
            f"faults: {unknown[0]!r} is not available here: choose from {', '.join(sorted(names))}"
        )
    return frozenset(names[name] for name in asked)
