"""Generated workloads: random flows and sagas, whose steps run random programs.

A transaction's input is a number, from which `plan_of` derives everything that it does. Run
`python -m tests.simulation.hunt` for a long search.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from datetime import timedelta
from functools import cache, lru_cache, partial
from itertools import chain, count, zip_longest
from typing import Any, NamedTuple, override

from pydantic import BaseModel

from raytx import (
    Abort,
    App,
    Event,
    Flow,
    RollbackOrder,
    Saga,
    Schedule,
    Step,
    StepError,
    Tx,
    WaitTimeout,
)
from raytx.definitions.definition import Context
from raytx.errors import ErrorCode
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation.fault_options import OPEN_MAX, OVERTIME_MS, with_aim
from raytx.testing.simulation.seeded_random import SeededRandom
from simulation.programs import (
    AMOUNTS,
    FLOORED,
    ODD_AMOUNTS,
    PIECES,
    QUANTITIES,
    Carrier,
    Depot,
    ImpossibleStateError,
    Machine,
    Op,
    Program,
    Receipt,
    Result,
    agreed,
    draw_amounts,
    draw_ops,
)

LOCKING = ("left", "left", "right")
COMPENSATING = ("depot", "depot", "depot", "carrier")
CONFLICTS = ("put", "put", "add", "add", "pop", "need", "need", "need", "refuse")
GUARDS = ("", "except", "attempt")
SAGAS = 12
DAY_MS = 24 * 3_600_000
# Most schedules have no restore. After the longer downtimes, providers have forgotten their keys.
DOWNTIMES_MS = (0,) * 28 + (60_000, DAY_MS // 2, 2 * DAY_MS, 50 * DAY_MS)
# The numbers of one block share a style, so that a schedule's transactions resemble each other.
BLOCK = 100
# Every flow from this number on has an after-commit step.
REPORTING = BLOCK * 2_000_000
# In these flows, each feature is either absent or nearly everywhere, and timeouts can be as short
# as a message's delay. Moderate flows hardly ever use one feature several times in a row.
EXTREME = range(BLOCK * 1_500_000, REPORTING)
# These flows are short, and all flows of a block consist of the same one or two kinds of stage.
FOCUSED = range(BLOCK * 1_200_000, EXTREME.start)
# These flows compete for one provider with their children and their after-commit steps.
CALLING = range(BLOCK * 1_100_000, FOCUSED.start)
# These flows make calls that rest on their locking steps, and often have to run those steps again.
RERUNS = ("locks", "reruns")
# In these flows, the branches of a gather catch their own failures, some with an attempt.
BRANCHES = ("locks", "holds", "locks")
# These flows hold a key during a call, and then need the others' keys. Few catch a deadlock.
CROSSING = ("locks", "crossing")
SUBJECTS = (
    *[("locks",)] * 5,
    *[("waits", "sends")] * 2,
    *[("locks", "waits")] * 3,
    *[("locks", "holds")] * 2,
    ("holds", "waits"),
    *[RERUNS] * 2,
    *[BRANCHES] * 2,
    *[CROSSING] * 2,
)
# A deploy takes a second or two, so the load and the faults must last longer than that.
_LASTING = {"phase_ms": 3_000, "spread_ms": 2_000, "in_doubt_after_ms": 100}
# Many focused schedules have none of these, because a restart cures most deadlocks.
TROUBLES: Sequence[dict[str, Any]] = (
    *[{}] * 7,
    *[{"losses": 0.01, "retention_ms": 50, "transactions": 2, "delays": 0.7}] * 5,
    {"strikes": 0.1, "retention_ms": 50, "late_ms": 4_000},
    {"cancel": 0.5, "late": 0.1, "late_ms": 4_000},
    {"slow_disk_ms": 400, "inline": 1.0},
    {"lose": 0.1, "double": 0.1, "open_max": 1},
    *[{"deployments": 2, "reshard": True, "strikes": 0.01, **_LASTING}] * 2,
    {"bad_release": "missing", "lose": 0.1, **_LASTING},
    {"zombies": 2, "disk_full_ms": 800},
)
RUSHES = (4, 6, 8) * 16 + (12, 16) * 3 + (24, 64)


class Input(BaseModel):
    number: int


NEWS = Event("news", Result)
VERDICT = Event("verdict", Result)


class Task(NamedTuple):
    """One step. If it `depends`, earlier results change its request and, in a flow, its name."""

    service: str
    program: Program
    depends: bool
    is_optional: bool
    timeout_ms: int = 0
    operation: str = "run"


class Stage(NamedTuple):
    """A method of `Tx`. Each branch of a "gather" lists the tasks that it runs in turn."""

    kind: str
    branches: Sequence[Sequence[int]] = ()
    catches: bool = False
    ms: int = 0
    choice: int = 0
    # The stages of an "attempt".
    body: Sequence[Stage] = ()
    # How each branch of a "gather" handles its failures: "", "except" or "attempt".
    guards: Sequence[str] = ()


class Plan(NamedTuple):
    tasks: list[Task]
    stages: Sequence[Stage] = ()
    # "add" adds 1 to all pieces of the counter, and "look" reads some of them.
    role: str = ""


@lru_cache(maxsize=4_096)
def plan_of(saga: str, number: int) -> Plan:
    draw = random.Random(f"{saga} {number}")
    style = random.Random(number // BLOCK)
    if saga != "flow":
        return _plan(draw, style, [service for service, _ in _shape(saga)], ("no",))
    if number in FOCUSED:
        return _focused_plan(_subjects(number), draw, style)
    return _calling_plan(draw) if number in CALLING else _broad_plan(number, draw, style)


def _broad_plan(number: int, draw: random.Random, style: random.Random) -> Plan:
    services: list[str] = []

    def some(most: int, share: float) -> range:
        return range(draw.randint(1, most) if draw.random() < share else 0)

    def gather(choices: Sequence[str]) -> Stage:
        lengths = draw.choice(((1,), (1,), (1,), (1, 1), (1, 1), (2, 1), (1, 2, 1)))
        branches = [_add_branch(services, draw.choices(choices, k=one)) for one in lengths]
        catches = draw.random() < (0.7 if choices is COMPENSATING else falls_back)
        return Stage("gather", branches, catches, choice=draw.choice((0, 0, 1, 2)))

    def other(*kinds: str) -> Stage:
        ms = draw.choice((0, 20, 600, 600, 3 * DAY_MS, 40 * DAY_MS))
        return Stage(draw.choice(kinds), (), draw.random() < 0.8, ms, draw.randrange(1_000))

    shares = (0, 0.95) if number in EXTREME else (0, 0.15, 0.6)
    holds, waits, sends, falls_back, pauses = (style.choice(shares) for _ in range(5))
    stages = [gather(COMPENSATING) for _ in some(2, holds)]
    stages += [
        other("wait", "wait", "receive", "receive", "sleep", "until") for _ in some(3, waits)
    ]
    draw.shuffle(stages)
    for _ in some(3, 0.9):
        stages.append(gather(LOCKING if draw.random() > pauses / 3 else (*LOCKING, *COMPENSATING)))
        for _ in some(1, pauses):
            is_wait = draw.random() < 0.6
            stages.append(other("wait", "receive", "sleep") if is_wait else gather(COMPENSATING))
    if draw.random() < holds / 2:
        services += draw.choice(LOCKING), draw.choice(COMPENSATING)
        stages.append(Stage("gather", ([len(services) - 2], [len(services) - 1])))
    stages += [gather(COMPENSATING) for _ in some(2, holds / 2)]
    for _ in some(2, sends / 2):
        stages.insert(draw.randint(0, len(stages)), other("start", "signal", "after_commit"))
    stages += [other("abort") for _ in some(1, 0.2)]
    plan = _plan(draw, style, services, ("no", "no", "never"))
    plan = _with_timeouts(plan, draw, style) if number in EXTREME else plan
    plan = _keeping_the_counter(plan._replace(stages=stages), has_parts=pauses > 0)
    attempt_share = style.choice((0, 0.2, 0.8))
    # A flow that adds to the counter must not go on without one of its steps.
    attempts = some(2, 0 if plan.role == "add" else attempt_share)
    return _with_attempts(plan, [other("abort") for _ in attempts], draw)


def _calling_plan(draw: random.Random) -> Plan:
    # These choices start a flow without a delay.
    starts = [
        Stage("start", choice=draw.randrange(10, 1_000, 15)) for _ in range(draw.choice((0, 2)))
    ]
    sleeps = [Stage("sleep", ms=600)] if draw.random() < 0.2 else []
    receipts = [Stage("after_commit")] if draw.random() < 0.3 else []
    task = Task("carrier", Program(), depends=False, is_optional=False)
    return Plan([task], [*starts, *sleeps, *receipts, Stage("gather", [[0]])])


def _add_branch(services: list[str], added: list[str]) -> range:
    services += added
    return range(len(services) - len(added), len(services))


def _subjects(number: int) -> Sequence[str]:
    return SUBJECTS[number // BLOCK % len(SUBJECTS)]


def _focused_plan(subjects: Sequence[str], draw: random.Random, style: random.Random) -> Plan:
    """Plan a flow that catches every failure, and whose steps contend with those of all others."""
    shapes = (1,), *style.sample(((1, 1), (1, 1), (2, 1), (2, 2), (1, 2, 1)), 2)
    kinds = {
        "waits": style.sample(("wait", "receive", "receive", "sleep"), 2),
        "sends": style.sample(("start", "signal", "signal", "after_commit"), 2),
    }
    services: list[str] = []

    def stage(subject: str) -> Stage:
        if subject in kinds:
            ms = draw.choice((0, 20, 20, 600, DAY_MS))
            return Stage(draw.choice(kinds[subject]), (), True, ms, draw.randrange(1_000))
        choices = LOCKING[1:] if subject == "locks" else COMPENSATING
        added = (draw.choices(choices, k=one) for one in draw.choice(shapes))
        branches = [_add_branch(services, one) for one in added]
        guards = draw.choices(GUARDS, k=len(branches)) if subjects is BRANCHES else ()
        return Stage("gather", branches, catches=True, guards=guards)

    if subjects is RERUNS:
        stages = _rerun_stages(stage, draw, style)
    elif subjects is CROSSING:
        stages = _crossing_stages(stage, services, draw, style)
    else:
        stages = [stage(one) for one in (*subjects, *subjects[: draw.random() < 0.7])]
        draw.shuffle(stages)
    abort_stage = Stage("abort", choice=draw.randrange(3))
    if draw.random() < 0.3:
        stages.append(abort_stage)
    role = draw.choice(style.choice((("",), ("",), ("add", "look"))))
    operations = style.choice((CONFLICTS, CONFLICTS, CONFLICTS, AMOUNTS, FLOORED, ODD_AMOUNTS))
    if subjects is BRANCHES:
        role = ""
        operations = style.choice((CONFLICTS, AMOUNTS, AMOUNTS, ODD_AMOUNTS))
    elif subjects is CROSSING:
        role = ""
        operations = style.choice((CONFLICTS, ("q add", "q force", "q set", "q pop")))
    elif subjects is RERUNS:
        # The flows with calls sell out, and the others restock.
        amounts = ("q take",) if {*services} & {*COMPENSATING} else ("q add",)
        role = ""
        operations = style.choice((CONFLICTS, amounts, amounts))
    programs = _contending(draw, services, role, operations)
    depends = 0.7 if subjects is RERUNS else 0.3
    tasks = [
        Task(*one, bool(role) or draw.random() < depends, is_optional=False) for one in programs
    ]
    plan = Plan(tasks, stages, role)
    hurries = 0.15 if subjects in (RERUNS, CROSSING) else 0.25 * len(subjects)
    plan = _with_timeouts(plan, draw, style) if style.random() < hurries else plan
    if not role and style.random() < 0.3:
        plan = _with_attempts(plan, [Stage("abort", choice=draw.randrange(3))], draw)
    return _keeping_the_counter(plan, has_parts=len(subjects) > 1)


def _rerun_stages(
    stage: Callable[[str], Stage], draw: random.Random, style: random.Random
) -> list[Stage]:
    """An outage parks a flow that has slept, whose locks then go to the flows without calls."""
    if draw.random() < 0.4:
        return [Stage("sleep", ms=2_000), stage("locks")]
    tried = [*map(stage, style.choice(((), ("holds",), ("holds", "waits")))), stage("locks")]
    if style.random() < 0.6:
        tried = [Stage("attempt", body=[*tried[:-1], tried[-1]._replace(catches=False)])]
    later = style.choice(((), ("locks",), ("waits", "locks"), ("holds",), ("holds", "locks")))
    return [Stage("sleep"), *tried, *map(stage, later), stage("holds")]


def _crossing_stages(
    stage: Callable[[str], Stage], services: list[str], draw: random.Random, style: random.Random
) -> list[Stage]:
    before = style.choice(((), (), ("holds",), ("waits",), ("holds", "waits"), ("sends",)))
    between = style.choice((("holds",), ("holds",), ("holds", "holds"), ("holds", "waits")))
    stages = [
        *map(stage, before),
        Stage("gather", [_add_branch(services, [draw.choice(LOCKING[1:])])]),
    ]
    for _ in range(draw.choice((1, 1, 2))):
        stages += [*map(stage, between), stage("locks")._replace(catches=draw.random() < 0.3)]
    return stages


def _contending(
    draw: random.Random, services: list[str], role: str, kinds: Sequence[str]
) -> Iterator[tuple[str, Program]]:
    """Give each step a program that uses either the counter or its service's only other key."""
    for service, adds in zip(services, _additions(draw, services, role), strict=True):
        if role == "look" and service in LOCKING:
            ops = [Op("look", draw.choice(PIECES))]
        elif kinds is not CONFLICTS and service in LOCKING:
            ops = [Op(draw.choice(kinds), "q0", None, draw.randrange(11))]
        else:
            ops = [Op(draw.choice(CONFLICTS), "a0")]
        salt = draw.randrange(1_000)
        loops = draw.random() < 0.5
        mood = draw.choice(("yes", "yes", "no"))
        yield (
            service,
            Program(ops=adds if role == "add" else ops, salt=salt, loops=loops, mood=mood),
        )


def _additions(draw: random.Random, services: list[str], role: str) -> list[list[Op]]:
    """Spread the additions to all pieces of the counter over the steps."""
    pieces: list[list[Op]] = [[] for _ in services]
    if role == "add" and {*LOCKING} <= {*services}:
        for service in ("left", "right"):
            places = [index for index, one in enumerate(services) if one == service]
            for piece in PIECES:
                pieces[draw.choice(places)].append(Op("add", piece))
    return pieces


def _with_timeouts(plan: Plan, draw: random.Random, style: random.Random) -> Plan:
    choices = style.choice(((0,), (0, 0, 20, 300), (20, 20, 300)))
    tasks = [one._replace(timeout_ms=draw.choice(choices) or one.timeout_ms) for one in plan.tasks]
    return plan._replace(tasks=tasks)


def _with_attempts(plan: Plan, endings: list[Stage], draw: random.Random) -> Plan:
    stages = list(plan.stages)
    for ending in endings:
        first, last = sorted(draw.choices(range(len(stages) + 1), k=2))
        stages[first : last + 1] = [Stage("attempt", body=[*stages[first : last + 1], ending])]
    return plan._replace(stages=stages)


def _keeping_the_counter(plan: Plan, *, has_parts: bool) -> Plan:
    """Make sure that a flow sees pieces that differ only if raytx is wrong."""
    if plan.role == "look" and has_parts:
        # The counter may change between two parts, so only a single step can compare its pieces.
        silent = (one.program.model_copy(update={"tells": False}) for one in plan.tasks)
        return plan._replace(tasks=[one._replace(program=next(silent)) for one in plan.tasks])
    if plan.role != "add":
        return plan
    # The flow must not go on without one of its locking steps.
    locking = {index for index, one in enumerate(plan.tasks) if one.service in LOCKING}
    stages = [
        one._replace(catches=False) if locking & {*chain(*one.branches)} else one
        for one in plan.stages
    ]
    return plan._replace(stages=stages)


def _plan(
    draw: random.Random, style: random.Random, services: list[str], moods: Sequence[str]
) -> Plan:
    keys = style.choice((1, 2, 4, 8))
    counts = style.choice((0, 0.3, 1))
    role = draw.choice(("add", "look")) if draw.random() < counts else ""
    amounts = style.choice(((), (), (), AMOUNTS, FLOORED, QUANTITIES, QUANTITIES))
    tasks = []
    for service, adds in zip(services, _additions(draw, services, role), strict=True):
        ops = adds + draw_ops(draw, keys) * (not role or draw.random() < 0.3)
        if amounts and service in LOCKING and draw.random() < 0.8:
            ops = adds + draw_amounts(draw, amounts)
        if role == "look" and service in LOCKING:
            ops += [Op("look", piece) for piece in draw.sample(PIECES, draw.randint(1, 2))]
        mood = draw.choice(moods) if service in COMPENSATING and draw.random() < 0.2 else "yes"
        program = Program(ops=ops, salt=draw.randrange(1_000), loops=draw.random() < 0.5, mood=mood)
        is_optional = not adds and draw.random() < 0.15
        has_timeout = mood == "never" or (service in LOCKING and draw.random() < 0.05)
        timeout_ms = 1_500 if has_timeout else 0
        tasks.append(Task(service, program, draw.random() < 0.4, is_optional, timeout_ms))
    return Plan(tasks, role=role)


def _request(task: Task, owner: str, results: Sequence[Result]) -> Program:
    program = task.program
    counter = agreed((one.counter for one in results), loops=program.loops)
    changes: dict[str, Any] = {"owner": owner} if task.service in COMPENSATING else {}
    if task.depends:
        changes |= {"salt": program.salt + sum(one.digest for one in results), "expected": counter}
    return program.model_copy(update=changes)


class _FlowRun:
    def __init__(self, tx: Tx, number: int) -> None:
        self.tx = tx
        self.number = number
        self.plan = plan_of("flow", number)
        self.results: list[Result] = []
        self.holds: list[str] = []
        # Each step's place in its branch and its index, in the order in which the steps returned.
        self._returned: list[tuple[int, int]] = []
        self._indexes = count()

    @property
    def order(self) -> list[int]:
        """The order in which the steps returned, which must be the same in every replay."""
        return [index for _, index in self._returned]

    async def run(self, stages: Sequence[Stage]) -> None:
        for stage in stages:
            with suppress(*(StepError, WaitTimeout) * stage.catches):
                await getattr(self, stage.kind)(stage, next(self._indexes))
            agreed((one.counter for one in self.results), loops=self.number % 2 == 0)

    async def attempt(self, stage: Stage, _index: int) -> None:
        kept = len(self.holds)
        try:
            async with self.tx.attempt():
                await self.run(stage.body)
        except Abort, StepError:
            del self.holds[kept:]

    async def gather(self, stage: Stage, _index: int) -> None:
        holds: list[str] = []
        branches = [
            self._guarded(indexes, holds, guard) if guard else self._branch(indexes, holds)
            for indexes, guard in zip_longest(stage.branches, stage.guards)
        ]
        if len(branches) == 1:
            # Without a gather, the steps before a failed step stay.
            self.results += await self._alone(branches[0], holds)
            return
        first = len(self._returned)
        for results in await self.tx.gather(*branches, limit=stage.choice or None):
            self.results += results
        if not stage.choice and (returned := self._returned[first:]) != sorted(returned):
            raise ImpossibleStateError(f"a gather was not in lockstep: {returned}")
        self.holds += holds

    async def _guarded(self, indexes: Sequence[int], holds: list[str], guard: str) -> list[Result]:
        own: list[str] = []
        with suppress(Abort, StepError):
            async with self.tx.attempt() if guard == "attempt" else nullcontext():
                results = await self._branch(indexes, own if guard == "attempt" else holds)
                if (indexes[0] + self.number + sum(result.digest for result in results)) % 2:
                    raise Abort("CHANGED_MIND")
            holds += own
            return results
        return []

    async def _alone(self, branch: Any, holds: list[str]) -> list[Result]:
        try:
            return await branch
        finally:
            self.holds += holds

    async def _branch(self, indexes: Sequence[int], holds: list[str]) -> list[Result]:
        results: list[Result] = []
        for index in indexes:
            task = self.plan.tasks[index]
            seen = [*self.results, *results]
            is_odd = sum(one.digest for one in seen) % 2
            if task.is_optional and is_odd:
                continue
            name = f"s{index}" + "_odd" * (task.depends and is_odd)
            request = _request(task, f"{self.tx.transaction}/{name}", seen)
            if task.depends and self.number % 2:
                request = request.model_copy(update={"asked_at": self.tx.now})
            timeout = timedelta(milliseconds=task.timeout_ms) if task.timeout_ms else None
            operation = "book" if self._voids_by_id(index) else task.operation
            step = self.tx.step(f"{task.service}.{operation}", request, name=name, timeout=timeout)
            results.append(await step)
            self._returned.append((len(results), index))
            if task.service == "depot":
                holds.append(name)
        return results

    def _voids_by_id(self, index: int) -> bool:
        """Half of the carrier's steps do, but none whose prepare would never answer."""
        task = self.plan.tasks[index]
        is_answered = task.service == "carrier" and task.program.mood != "never"
        return is_answered and task.operation == "run" and (self.number + index) % 2 == 1

    async def wait(self, stage: Stage, index: int) -> None:
        # An event satisfies only one wait, so only a wait that has timed out is repeated.
        wait = partial(self.tx.wait, VERDICT, timeout=_length(stage), item=str(index or ""))
        try:
            self.results.append(Result(digest=(await wait()).digest))
        except WaitTimeout:
            if stage.choice % 3:
                raise
            await wait()

    async def receive(self, stage: Stage, _index: int) -> None:
        for _ in range(1 + stage.choice % 3):
            received = await self.tx.receive(NEWS, timeout=_length(stage))
            self.results.append(Result(digest=received.body.digest + len(received.item)))

    async def sleep(self, stage: Stage, _index: int) -> None:
        await self.tx.sleep(_length(stage))

    async def until(self, stage: Stage, _index: int) -> None:
        await self.tx.sleep_until(self.tx.now + _length(stage))

    async def start(self, stage: Stage, _index: int, saga: str = "") -> str:
        saga = saga or ("flow", f"saga{stage.choice % SAGAS}")[stage.choice % 5 % 2]
        other = (self.number + 1 + stage.choice % (BLOCK - 1)) % BLOCK
        number = self.number // BLOCK * BLOCK + other
        # Some keys are shared with other parents, and some are unique.
        key = f"{saga}/{number}/{self.tx.transaction * stage.catches}/{self.number % 2}"
        at = self.tx.now + _length(stage) if stage.choice % 3 == 0 else None
        self.tx.start(saga, Input(number=number), key=key, at=at)
        return key

    async def signal(self, stage: Stage, index: int) -> None:
        key = await self.start(stage._replace(catches=True), index, "flow")
        self.tx.signal(NEWS, Result(digest=stage.choice), key=key, item=f"from {index}")

    async def after_commit(self, _stage: Stage, _index: int) -> None:
        self.tx.after_commit("carrier.receipt", Receipt(transaction=self.tx.transaction, holds=[]))

    async def abort(self, stage: Stage, _index: int) -> None:
        digest = stage.choice + sum(one.digest for one in self.results)
        if digest % 3:
            raise Abort("CHANGED_MIND", str(digest))


def _length(stage: Stage) -> timedelta:
    return timedelta(milliseconds=stage.ms if stage.kind == "receive" else stage.ms or 1)


async def _run(tx: Tx, data: Input) -> list[int]:
    run = _FlowRun(tx, data.number)
    await run.run(run.plan.stages)
    if data.number >= REPORTING or any(task.service == "depot" for task in run.plan.tasks):
        tx.after_commit("depot.receipt", Receipt(transaction=tx.transaction, holds=run.holds))
    return [one.digest for one in run.results] + run.order


@cache
def _shape(saga: str) -> list[tuple[str, list[int]]]:
    """Return each step's service and the earlier steps that it follows."""
    draw = random.Random(saga)
    before, behind = (draw.choices(COMPENSATING, k=draw.choice((0, 0, 1, 2))) for _ in range(2))
    services = [*before, *draw.choices(LOCKING, k=draw.randint(1, 4)), *behind]
    return [
        (service, [earlier for earlier in range(index) if draw.random() < 0.5])
        for index, service in enumerate(services)
    ]


def _build(saga: str, index: int, context: Context) -> Program:
    task = plan_of(saga, context.input.number).tasks[index]
    results = [Result(**context.results[f"s{one}"]) for one in _shape(saga)[index][1]]
    return _request(task, f"{context.transaction}/s{index}", results)


def _receipt(holds: list[str], **when: bool) -> Step:
    def request(context: Context) -> Receipt:
        return Receipt(transaction=context.transaction, holds=holds)

    return Step(
        name=next(iter(when)), service="depot", operation="receipt", request=request, **when
    )


def _flow(number: int) -> Saga:
    name = f"saga{number}"
    steps = [
        Step(
            name=f"s{index}",
            service=service,
            operation="run",
            request=partial(_build, name, index),
            after=[f"s{one}" for one in after],
            compensation="undo" if service in COMPENSATING else None,
        )
        for index, (service, after) in enumerate(_shape(name))
    ]
    if holds := [step.name for step in steps if step.service == "depot"]:
        steps += _receipt(holds, after_commit=True), _receipt([], after_abort=True)
    order = list(RollbackOrder)[number % 2]
    return Saga(name=name, input=Input, steps=steps, example=_example, rollback_order=order)


def _example(number: int) -> dict[str, int]:
    return {"number": number}


def _services(migrations: int) -> list[Any]:
    machines = [Machine(name, migrations) for name in ("left", "right")]
    return [*machines, Depot("depot", migrations), Carrier()]


flow = Flow(
    name="flow",
    input=Input,
    run=_run,
    services=_services(0),
    events=[NEWS, VERDICT],
    steps=[_receipt([], after_abort=True)],
    example=_example,
)
hourly = Schedule("hourly", flow, cron="0 * * * *", input=lambda at: _example(BLOCK * at.hour))
# Without some stock, most transactions that take a quantity would abort at once.
_STOCK = Program(ops=[Op("q add", key, None, 6) for key in ("q0", "q1")])
stock = Saga(
    name="stock",
    input=Input,
    steps=[
        Step(name=one, service=one, operation="run", request=lambda _: _STOCK)
        for one in ("left", "right")
    ],
)
app = App(
    flow.services,
    [flow, *map(_flow, range(SAGAS)), stock],
    [("stock", _example(0))],
    schedules=[hourly],
)


class GeneratedWorkload(Workload):
    """Adds crowds, migrations and erasures to the faults that `raytx test` draws."""

    def __init__(self) -> None:
        super().__init__(app, "flow")

    @override
    def draw(self, rng: SeededRandom) -> Options:
        return with_redrives(self._draw_without_redrives(rng), rng)

    def _draw_without_redrives(self, rng: SeededRandom) -> Options:
        if is_focused(rng.seed):
            return _focused(rng) if rng.between("one provider", 0, 15) else _calling(rng)
        options = super().draw(rng)
        crowds = (1, 2, 2, 3, 3, 3, 4, 4, 6)
        if rng.between("rush", 0, 5) == 0:
            # Long chains need few shards, no early aborts and few other faults.
            fault = rng.pick("in the rush", ({"lose": 0.2}, {"crash": 0.01}, {"shards": 2}))
            rush = Options(
                spread_ms=100, delay_ms=30, late_ms=400, snapshots=3, signal=1.0, **fault
            )
            options = replace(with_aim(rush, rng), spread_ms=100)
            crowds = RUSHES
        elif not options.calm and rng.between("few slots", 0, 9) == 0:
            # The lanes of after-commit steps and the quota of woken flows shrink with the slots.
            options = replace(options, open_max=min(options.open_max, 8), random_limits=0.8)
            options = replace(options, outage_ms=rng.pick("outage", (5_000, 12_000)))
            crowds = (4, 6, 8)
        first = REPORTING if options.outage_ms else 0
        options = replace(
            options,
            transactions=rng.pick("crowd", crowds),
            first_example=first + BLOCK * rng.between("block", 0, 1_000_000),
            mix=0.0 if first else rng.pick("share of sagas", (0.0, 0.0, 0.5, 0.5, 1.0)),
            # At the usual rates, hardly any transaction with this many steps would commit.
            decline=options.decline / 4,
            transient=options.transient / 2,
            ticks=rng.between("ticks", 0, 9) == 0,
            reloads=options.reloads or rng.pick("more reloads", (0,) * 9 + (1,)),
            # A handover keeps the number of shards, so only a full restart can change it.
            deployments=options.deployments or options.reshard * rng.pick("restarts", (0, 0, 1, 2)),
            migrations=rng.pick("migrations", (0,) * 8 + (1, 2)),
            handover=rng.between("by handover", 0, 3) > 0,
            bad_migration=rng.pick("bad migration", ("", "", "entries", "service")),
            restore_after_ms=0 if options.clock_jump_ms else rng.pick("downtime", DOWNTIMES_MS),
            erasures=rng.pick("erasures", (1, 3)),
            feed_reads=rng.pick("feed reads", (0,) * 5 + (3,)),
            exports=rng.pick("exports", (0,) * 9 + (1,)),
        )
        return options if first or rng.between("extreme", 0, 3) else _extreme(options, rng)

    def migrated(self, migrations: int) -> App:
        return _release(migrations)

    def wrong_errors(self, errors: Iterable[str]) -> Iterator[str]:
        """This app has no bugs, so only a state that cannot exist makes its code fail."""
        signs = (
            ImpossibleStateError.__name__,
            ErrorCode.FLOW_FAILED,
            ErrorCode.BUILDER_FAILED,
            ErrorCode.REPLAY,
        )
        # A wrong release is meant to fail its replays.
        own = (text for text in errors if "aborted with CHANGED (" not in text)
        # The manual says that a flow fails if it undoes a step on which a sibling has built.
        own = (text for text in own if "run the two one after the other" not in text)
        return (text for text in own if any(sign in text for sign in signs))


def with_redrives(options: Options, rng: SeededRandom) -> Options:
    """Let an operator redrive in one schedule of six, and in every other one with a restore."""
    is_drawn = rng.between("redrives", 0, 1 if options.restore_after_ms else 5) == 0
    return replace(options, redrive=0.8 if is_drawn else options.redrive)


def is_focused(seed: int) -> bool:
    """Most schedules are focused, because a broad one takes as long as four of them."""
    return seed % 7 > 0


def _focused(rng: SeededRandom) -> Options:
    """Draw a small race with uneven delays, small limits, and at most one entry of `TROUBLES`."""
    first = rng.pick("focused block", FOCUSED[::BLOCK])
    has_locks = "locks" in _subjects(first)
    options = Options(
        first_example=first,
        transactions=rng.pick("crowd", (3, 3, 4, 5)) if has_locks else 1,
        open_max=OPEN_MAX if has_locks else 4,
        shards=rng.pick("shards", (1,) * 7 + (2,)),
        spread_ms=rng.pick("spread", (0, 100)),
        phase_ms=500,
        overtime_ms=OVERTIME_MS,
        delay_ms=rng.pick("delay", (30, 100, 100)),
        late_ms=rng.pick("late by", (400, 1_200)),
        delays=rng.pick("delays", (0.2, 0.7)),
        signal=rng.pick("signals", (0.0, 0.6)),
        random_limits=rng.pick("random limits", (0.5, 0.9, 0.9)),
        erasures=1,
        ticks=False,
    )
    if _subjects(first) is RERUNS:
        return replace(options, call_outage_ms=7_000, kills=rng.pick("kills", (0, 2)), signal=0.0)
    return replace(options, **rng.pick("trouble", TROUBLES))


def _calling(rng: SeededRandom) -> Options:
    """Draw a provider that limits some of its callers, or all of them."""
    return Options(
        first_example=rng.pick("calling block", CALLING[::BLOCK]),
        transactions=4,
        spread_ms=rng.pick("spread", (1_000, 6_000)),
        phase_ms=6_000,
        calls_per_s=rng.pick("calls_per_s", (0.0, 1.0, 2.0)),
        tenant_limit_ms=rng.pick("tenant limit", (0, 8_000, 15_000)),
        rate_limited=rng.pick("rate_limited", (0.0, 0.0, 0.5)),
        hang=rng.pick("hang", (0.0, 0.0, 0.2)),
        kills=rng.pick("kills", (0, 0, 1)),
        deadline_ms=rng.pick("deadline", (0, 0, 4_000)),
        ticks=False,
    )


def _extreme(options: Options, rng: SeededRandom) -> Options:
    return replace(
        options,
        first_example=rng.pick("extreme block", EXTREME[::BLOCK]),
        transactions=min(options.transactions, 6),
        mix=0.0,
        random_limits=0.8,
        open_max=rng.pick("extreme slots", (options.open_max, 4)),
        # A step that times out causes messages that the calm phase would count as needless.
        calm=0,
    )


@cache
def _release(migrations: int) -> App:
    return replace(app, services=_services(migrations))


@cache
def simulator(*, on_disk: bool = False) -> Simulator:
    return Simulator(GeneratedWorkload(), on_disk=on_disk)
