"""Generated workloads whose flows mix every kind of step, wait, turn and batch.

Each other workload goes deep into a few features. This one draws any order of them that the manual
allows, because features that work alone may still fail beside each other.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import cache, lru_cache, partial
from typing import override

from raytx import (
    Abort,
    App,
    BatchResult,
    Call,
    Flow,
    RollbackOrder,
    Saga,
    Schedule,
    Service,
    Step,
    Subflow,
    Turns,
    Tx,
)
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation.clusters.cluster import SimulatedCluster
from raytx.testing.simulation.seeded_random import SeededRandom
from simulation import generated
from simulation.databases.faults import ROWS
from simulation.databases.model import with_empty_databases
from simulation.generated import BLOCK, DAY_MS, NEWS, VERDICT, Input, Plan, Stage, Task
from simulation.generated_plain import Desk, QueriedTables
from simulation.generated_sql import SQL, Tables
from simulation.generated_web import WebTables
from simulation.payout_checks import KEYS_KEPT_MS, OWN_ABORT, PayoutChecks
from simulation.payouts import Bank
from simulation.programs import Carrier, Depot, Machine, Op, Program, Receipt, Result

# The services and operations of each kind of step that `_FlowRun.gather` can run.
STEPS = {
    "hold": (("depot",), ("run",)),
    "call": (("carrier",), ("run",)),
    "plain hold": (("desk",), ("hold",)),
    "defaults": (("post",), ("ship",)),
    "provider query": (("desk",), ("query_peek",)),
    "database query": (SQL[:1], ("query_peek",)),
    "direct": (SQL[:1], ("full", "undone")),
    "kept": (SQL[:1], ("kept",)),
    "lock": (("left", "right"), ("run",)),
    "sql": (SQL, ("run",)),
}
WAITS = ("wait", "receive", "sleep", "until")
PIVOTS = ("pay", "remind")
SENDS = ("start", "signal", "after_commit", "batch")
KINDS = (*STEPS, *WAITS, *PIVOTS, *SENDS, "turn", "subflow", "attempt", "gather")
# The rules of the manual.
_LOCKING = frozenset({"lock", "sql"})
_HOLDING_NOTHING = frozenset(KINDS) - {"hold", "call", "defaults", "direct", "subflow"}
_NOT_AFTER_LOCKS = frozenset({"turn", "subflow", "direct", "kept", "database query"})
_NOT_AFTER_SQL = frozenset({*WAITS, *PIVOTS})
_NOT_IN_BLOCKS = frozenset({*PIVOTS, "turn", "subflow", "kept"})
_ACCOUNTS = ("ann", "bob")


class Post(Service):
    """A provider whose handlers have several parameters, and defaults."""

    name = "post"
    call_ms_max = 3_000
    keys_kept_ms = KEYS_KEPT_MS

    async def prepare_ship(
        self, call: Call, program: Program, copies: int = 1, token: str | None = None
    ) -> Result:
        return Result(digest=program.salt + copies)

    async def commit_ship(self, call: Call, result: Result) -> None: ...

    async def rollback_ship(self, call: Call, result: Result | None) -> None: ...

    async def perform_send(self, call: Call, to: str = "all", copies: int = 1) -> Result:
        return Result(digest=len(to) + copies)


class _Planner:
    """Draws one stage after another, from the kinds that may follow the earlier ones."""

    def __init__(self, draw: random.Random, kinds: list[str]) -> None:
        self.tasks: list[Task] = []
        self._draw = draw
        self._kinds = kinds
        self._excluded: set[str] = set()

    def stage(self, left_out: frozenset[str] = frozenset()) -> Stage:
        draw = self._draw
        kind = self._kind(left_out)
        catches = draw.random() < 0.7
        if kind in STEPS:
            return Stage("gather", [[self._task(kind)]], catches)
        if kind == "gather":
            left_out = self._in_block(left_out) | frozenset(KINDS).difference(STEPS)
            return Stage("gather", [[self._task(self._kind(left_out))] for _ in range(2)], catches)
        if kind == "attempt":
            left_out = self._in_block(left_out) | {"attempt"}
            body = [self.stage(left_out) for _ in range(draw.randint(1, 2))]
            return Stage("attempt", body=[*body, Stage("abort", choice=draw.randrange(3))])
        if kind == "turn":
            return self.turn()
        ms = draw.choice((0, 20, 20, 600, 600, 3 * DAY_MS))
        return Stage(kind, (), catches, ms, draw.randrange(1_000))

    def turn(self) -> Stage:
        self._excluded.add("turn")
        return Stage("turn", choice=self._draw.randrange(4))

    def _in_block(self, left_out: frozenset[str]) -> frozenset[str]:
        """A direct step or a database's query shares no block with a step that takes locks."""
        return _NOT_IN_BLOCKS | (left_out or self._draw.choice((_NOT_AFTER_LOCKS, _LOCKING)))

    def _kind(self, left_out: frozenset[str]) -> str:
        allowed = [kind for kind in self._kinds if kind not in left_out | self._excluded]
        return self._draw.choice(allowed or ["call"])

    def _task(self, kind: str) -> int:
        draw = self._draw
        service, operation = map(draw.choice, STEPS[kind])
        if kind in _LOCKING:
            self._excluded |= _NOT_AFTER_LOCKS
        if kind == "sql":
            self._excluded |= _NOT_AFTER_SQL
        change = Op("update", draw.choice(ROWS[:2])) if service in SQL else Op("put", "a0")
        mood = draw.choice(["yes"] * 7 + ["no"])
        program = Program(ops=[change], salt=draw.randrange(1_000), mood=mood)
        self.tasks.append(Task(service, program, draw.random() < 0.3, False, 0, operation))
        return len(self.tasks) - 1


@lru_cache(maxsize=4_096)
def plan_of(flow: str, number: int) -> Plan:
    """The flows of a block share a few kinds of stage, so that these meet in many orders."""
    draw = random.Random(f"mixed {flow == 'child'} {number}")
    style = random.Random(f"mixed style {number // BLOCK}")
    kinds = style.sample(KINDS, style.choice((3, 5, 8, len(KINDS))))
    kinds += ["batch"] * style.choice((0, 0, 2))
    if flow == "child":
        # A batch waits for its children, which must not start others without end.
        kinds = [kind for kind in kinds if kind not in ("start", "signal", "batch")]
    planner = _Planner(draw, kinds)
    stages = []
    if style.random() < 0.6:
        # All flows of this block contend for turns, most of them while they hold something.
        stages += [planner.stage(_HOLDING_NOTHING) for _ in range(draw.choice((0, 1, 1, 1)))]
        stages += [planner.stage(_LOCKING | {"turn"}) for _ in range(draw.choice((0, 0, 1)))]
        stages.append(planner.turn())
    stages += [planner.stage() for _ in range(draw.randint(2, 5) - len(stages))]
    if draw.random() < 0.3:
        stages.append(Stage("abort", choice=draw.randrange(3)))
    return Plan(planner.tasks, stages)


class _MixedRun(generated._FlowRun):
    async def turn(self, stage: Stage, _index: int) -> None:
        keys = (_ACCOUNTS[:1], _ACCOUNTS[:1], _ACCOUNTS[1:], _ACCOUNTS)[stage.choice % 4]
        await turns.take(self.tx, *keys)

    async def subflow(self, stage: Stage, _index: int) -> None:
        name = "note" if stage.choice % 4 == 0 else "open_account"
        await self.tx.step(f"{name}.{name}", Input(number=stage.choice))

    async def pay(self, stage: Stage, index: int) -> None:
        payment = Program(salt=stage.choice, mood="yes" if stage.choice % 7 else "no")
        await self.tx.step("bank.pay", payment, name=f"pay{index}")

    async def remind(self, stage: Stage, index: int) -> None:
        await self.tx.step("post.send", "ann", stage.choice, name=f"remind{index}", may_abort=True)

    @override
    async def after_commit(self, stage: Stage, _index: int) -> None:
        self.tx.after_commit("post.send", *["ann", 2][: stage.choice % 3])

    @override
    async def start(self, stage: Stage, index: int, saga: str = "child") -> str:
        return await super().start(stage, index, "child" if saga == "flow" else saga)

    async def batch(self, stage: Stage, index: int) -> None:
        """Some children have keys that other batches use too."""
        tx = self.tx
        first = self.number // BLOCK * BLOCK
        numbers = [first + (stage.choice + one) % 8 for one in range(stage.choice % 4)]
        owner = tx.transaction if stage.catches else "shared"
        then = "report" if stage.choice % 5 else None
        flow = "child" if stage.choice % 7 else "invoice"
        children = {f"{flow}/{owner}/{number}": Input(number=number) for number in numbers}
        tx.start_all(flow, children, key=f"batch/{tx.transaction}/{index}", then=then)

    @override
    async def abort(self, stage: Stage, index: int) -> None:
        try:
            await super().abort(stage, index)
        except Abort:
            raise Abort(OWN_ABORT) from None


async def _run(name: str, tx: Tx, data: Input) -> list[int]:
    run = _MixedRun(tx, data.number)
    run.plan = plan_of(name, data.number)
    await run.run(run.plan.stages)
    if any(task.service == "depot" for task in run.plan.tasks):
        tx.after_commit("depot.receipt", Receipt(transaction=tx.transaction, holds=run.holds))
    return [one.digest for one in run.results] + run.order


async def order(tx: Tx, data: Input) -> list[int]:
    return await _run("flow", tx, data)


async def child(tx: Tx, data: Input) -> list[int]:
    return await _run("child", tx, data)


async def report(tx: Tx, result: BatchResult) -> None:
    await turns.take(tx, _ACCOUNTS[0])
    await tx.step("carrier.run", Program(salt=result.committed))


async def open_account(tx: Tx, data: Input) -> Input:
    if data.number % 2:
        await tx.step("carrier.run", Program(salt=data.number), name="fee")
    await close_account(tx, data)
    return data


async def close_account(tx: Tx, data: Input) -> None:
    await tx.step("north.run", Program(ops=[Op("update", ROWS[0])], salt=data.number))


def _example(number: int) -> Input:
    return Input(number=number)


turns = Turns()
invoice = Saga(
    name="invoice",
    input=Input,
    steps=[
        Step(name="ship", service="post", request=lambda _: (Program(), 2), compensation="undo")
    ],
    example=_example,
)


@cache
def _app(*, has_decider: bool) -> App:
    north = QueriedTables("north")
    north.commits_last = has_decider
    south = WebTables("south") if has_decider else Tables("south", "SERIALIZABLE")
    carrier = Carrier()
    part = partial(Flow, input=Input, services=[carrier, north])
    opening = Subflow(
        do=part(name="open_account", run=open_account),
        undo=part(name="close_account", run=close_account),
    )
    noting = Subflow(do=part(name="note", run=close_account), undo=None)
    states = Machine("left"), Machine("right"), Depot("depot", 0)
    services = *states, north, south, carrier, Desk(), Bank(), Post(), turns, opening, noting
    flow = Flow(
        name="flow",
        input=Input,
        run=order,
        services=services,
        events=[NEWS, VERDICT],
        example=_example,
    )
    flows = [
        replace(flow, rollback_order=RollbackOrder.PARALLEL),
        replace(flow, name="reversed_flow"),
        replace(flow, name="child", run=child),
        Flow(name="report", input=BatchResult, run=report, services=[turns, carrier]),
        invoice,
        *opening.raytx_flows,
        *noting.raytx_flows,
    ]
    hourly = Schedule("hourly", flow, cron="0 * * * *", input=lambda at: _example(BLOCK * at.hour))
    return App(services, flows, schedules=[hourly])


class MixedWorkload(Workload):
    """Many schedules have cancels, redrives, a restore, or a queue at the providers."""

    @override
    def draw(self, rng: SeededRandom) -> Options:
        options = super().draw(rng)
        if rng.between("few faults", 0, 2) == 0:
            # A restart would hide a mistake in a process's memory.
            options = Options(shards=options.shards, delay_ms=30, delays=0.3, late_ms=1_200)
        options = replace(
            options,
            transactions=rng.pick("crowd", (2, 3, 3, 4)),
            first_example=BLOCK * rng.between("block", 0, 1_000_000),
            spread_ms=rng.pick("spread", (0, 500, 2_500)),
            mix=rng.pick("other flows", (0.0, 0.7)),
            cancel=rng.pick("cancels", (0.0, 0.0, 0.3)),
            acts=rng.pick("acts", (options.acts, options.acts, 3)),
            calls_per_s=rng.pick("calls_per_s", (options.calls_per_s, 0.0, 2.0)),
            decline=options.decline / 4,
            transient=options.transient / 2,
            ticks=rng.between("ticks", 0, 9) == 0,
            connections_max=rng.pick("connections", (2, 0, 0)),
            handover=rng.between("by handover", 0, 1) > 0,
            feed_reads=rng.pick("feed reads", (0,) * 5 + (3,)),
            exports=rng.pick("exports", (0,) * 9 + (1,)),
            calm=0,
        )
        if rng.between("restores", 0, 4) == 0:
            downtime_ms = rng.pick("downtime", (60_000, 60_000, 2 * DAY_MS))
            options = replace(options, restore_after_ms=downtime_ms, clock_jump_ms=0)
            # The check of payments takes a late copy of a prepare for a changed request.
            options = replace(options, hang=0.0)
        return generated.with_redrives(options, rng)

    def wrong_errors(self, errors: Iterable[str]) -> Iterator[str]:
        """The flows follow the manual, so raytx must refuse none of their calls."""
        own = (text for text in errors if "CHANGED" not in text)
        signs = ("the flow raised", "FlowError", "E_REPLAY")
        return (text for text in own if any(sign in text for sign in signs))

    def watch(self, cluster: SimulatedCluster) -> None:
        PayoutChecks(cluster)


@cache
def simulator(*, has_decider: bool = False) -> Simulator:
    app = _app(has_decider=has_decider)
    return Simulator(MixedWorkload(app, "flow"), empty=with_empty_databases(app))
