"""Generated workloads whose flows also use two services with databases of their own.

They form a second app, so that the other schedules start no further processes.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import cache, lru_cache
from itertools import chain
from typing import override

from raytx import App, DatabaseService, Refused, RollbackOrder, Service, Tx
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation.seeded_random import SeededRandom
from simulation import generated
from simulation.databases.faults import ROWS
from simulation.databases.lanes import ConstraintError
from simulation.databases.model import with_empty_databases
from simulation.databases.server import OpenTransaction
from simulation.generated import BLOCK, COMPENSATING, LOCKING, Input, Plan, Stage, Task
from simulation.programs import Op, Program, Receipt, Result, draw_ops

SQL = ("north", "south")
_KINDS = ("update",) * 8 + ("select",) * 3 + ("insert",) * 3 + ("refuse", "refuse", "violate")
CROWDS = (1, 2, 2, 2, 3, 3, 3, 5)
# A replaced call's rollback and the new call each take up to 900 ms.
ANSWERED_MS = 2_000


class Tables(DatabaseService):
    """Every update changes its row in a way that depends on the order of all earlier ones."""

    def __init__(self, name: str, isolation: str = "READ COMMITTED") -> None:
        self.name = name
        self.transaction_isolation = isolation
        self.commits_last = False
        super().__init__()

    def transact_run(self, db: OpenTransaction, program: Program) -> Result | Refused:
        digest = program.salt
        for op in program.ops:
            value = db.next_value() if op.kind == "insert" else db.lock(op.key)
            digest = (digest * 31 + value * 7 + 1) % 1_009
            if op.kind != "select":
                db.update(f"new {value}" if op.kind == "insert" else op.key, digest)
            if op.kind == "refuse" and digest % 2:
                return Refused("ODD", str(digest))
            if op.kind == "violate" and digest % 2:
                raise ConstraintError
        return Result(digest=digest)


@lru_cache(maxsize=4_096)
def plan_of(saga: str, number: int) -> Plan:
    """Append stages with SQL steps to a flow, which may have waited and hold changes by then."""
    plan = generated.plan_of(saga, number)
    if saga != "flow":
        return plan
    draw = random.Random(f"sql {number}")
    style = random.Random(f"sql style {number // BLOCK}")
    plan = plan if draw.random() < style.choice((0, 0, 0.3, 1)) else Plan([])
    tasks = list(plan.tasks)
    rows = ROWS[: style.choice((1, 2, 4))]
    calls = COMPENSATING[2:]
    services = SQL * 4 + style.choice(((), LOCKING, calls * 3, LOCKING + calls))
    catches, attempts, depends, hurries = (style.choice((0, 0.3, 0.9)) for _ in range(4))

    def task() -> int:
        ops = [Op(draw.choice(_KINDS), draw.choice(rows)) for _ in range(draw.choice((1, 1, 2)))]
        if (service := draw.choice(services)) not in SQL:
            ops = draw_ops(draw, len(rows))
        program = Program(
            ops=ops, salt=draw.randrange(1_000), mood=draw.choice(["yes"] * 5 + ["no"])
        )
        short_ms = draw.choice((20, 300, 1_500))
        timeout_ms = short_ms if draw.random() < hurries / 4 else 0
        is_optional = draw.random() < depends / 4
        tasks.append(Task(service, program, draw.random() < depends, is_optional, timeout_ms))
        return len(tasks) - 1

    def stage(depth: int) -> Stage:
        if depth < 2 and draw.random() < attempts / 3:
            body = [stage(depth + 1) for _ in range(draw.randint(1, 2))]
            return Stage("attempt", body=[*body, Stage("abort", choice=draw.randrange(3))])
        lengths = draw.choice(((1,), (1,), (2,), (1, 1), (1, 1), (2, 1)))
        branches = [[task() for _ in range(length)] for length in lengths]
        gather = Stage("gather", branches, draw.random() < catches, choice=draw.choice((0, 0, 1)))
        if not gather.catches:
            for index in chain(*branches):
                tasks[index] = _with_time_to_answer(tasks[index])
        is_guarded = draw.random() < attempts / 3
        guard_count = len(branches) if is_guarded else 0
        return gather._replace(guards=draw.choices(generated.GUARDS, k=guard_count))

    stages = [*plan.stages, *(stage(0) for _ in range(draw.choice((1, 1, 2, 2, 3))))]
    if ending := draw.choice(("",) * 20 + ("abort", "sleep", "start", "after_commit")):
        stages.append(Stage(ending, ms=20, choice=draw.randrange(1_000)))
    return plan._replace(tasks=tasks, stages=stages)


def _with_time_to_answer(task: Task) -> Task:
    """Let a provider answer a call whose request changes with each rerun of the SQL steps.

    An uncaught timeout parks a flow again if it has been parked before. Each retry would then make
    a new call that is too slow, with growing pauses, until an operator cancels the flow.
    """
    if task.service in COMPENSATING and task.depends and task.timeout_ms:
        return task._replace(timeout_ms=max(task.timeout_ms, ANSWERED_MS))
    return task


async def _run(plans: Callable[[str, int], Plan], tx: Tx, data: Input) -> list[int]:
    run = generated._FlowRun(tx, data.number)
    run.plan = plans("flow", data.number)
    await run.run(run.plan.stages)
    if any(task.service == "depot" for task in run.plan.tasks):
        tx.after_commit("depot.receipt", Receipt(transaction=tx.transaction, holds=run.holds))
    return [one.digest for one in run.results] + run.order


def app_with(
    tables: list[Tables],
    plans: Callable[[str, int], Plan],
    rollback_order: RollbackOrder = RollbackOrder.REVERSED,
) -> App:
    async def run(tx: Tx, data: Input) -> list[int]:
        return await _run(plans, tx, data)

    return app_running(run, tables, rollback_order)


def app_running(run: Callable, added: list[Service], rollback_order: RollbackOrder) -> App:
    flow = replace(
        generated.flow,
        run=run,
        services=[*generated.flow.services, *added],
        rollback_order=rollback_order,
    )
    return replace(
        generated.app,
        services=flow.services,
        flows=[flow, *generated.app.flows[1:]],
        schedules=[replace(generated.hourly, flow=flow)],
    )


_TABLES = [Tables("north"), Tables("south", "SERIALIZABLE")]
app = app_with(_TABLES, plan_of)


class SqlWorkload(generated.GeneratedWorkload):
    """Adds the faults of databases. Some schedules have no others, and some have none at all."""

    def __init__(self) -> None:
        Workload.__init__(self, app, "flow")

    @override
    def draw(self, rng: SeededRandom) -> Options:
        options = self._draw_faults(rng)
        workers = rng.pick("workers", (1, 1, 2, 3))
        if options.restore_after_ms:
            options = generated.with_redrives(options, rng)
        return replace(options, workers=min(workers, options.connections_max or workers))

    def _draw_faults(self, rng: SeededRandom) -> Options:
        options = super().draw(rng)
        if not rng.between("nothing fails", 0, 7):
            # Only these schedules can show that deadlocks end without a timeout.
            return Options(
                transactions=max(CROWDS),
                first_example=options.first_example,
                shards=options.shards,
                delay_ms=10,
                phase_ms=500,
                ticks=False,
                connections_max=rng.pick("connections", (1, 2, 0, 0)),
            )
        if not rng.between("only databases fail", 0, 3):
            kept = ("shards", "first_example", "ticks", "retention_ms", "overtime_ms", "signal")
            options = Options(
                delay_ms=rng.pick("sql delay", (1, 10, 30)),
                phase_ms=500,
                **{name: getattr(options, name) for name in kept},
            )
        loses = rng.pick("what is restored", ("", "", "", "", "database", "log"))
        is_restored = loses == "log" and not options.clock_jump_ms
        downtime_ms = options.restore_after_ms or (60_000 if is_restored else 0)
        return replace(
            options,
            transactions=rng.pick("sql crowd", CROWDS),
            kills=options.kills or rng.pick("sql kills", (0, 0, 0, 2)),
            mix=options.mix / 3,
            connections_max=rng.pick("connections", (1, 2, 3, 0)),
            database_faults=rng.pick("database faults", (0, 0, 1, 3)),
            database_errors=rng.pick("database errors", (0.0, 0.0, 0.03, 0.1)),
            database_restores=int(loses == "database" and not downtime_ms),
            restore_after_ms=downtime_ms,
        )

    @override
    def migrated(self, migrations: int) -> App:
        return _with_tables(super().migrated(migrations))

    @override
    def wrong_errors(self, errors: Iterable[str]) -> Iterator[str]:
        return super().wrong_errors(text for text in errors if "cannot wait after" not in text)


@cache
def _with_tables(release: App) -> App:
    return replace(app, services=[*release.services, *_TABLES])


@cache
def simulator() -> Simulator:
    return Simulator(SqlWorkload(), empty=with_empty_databases(app))
