"""Generated workloads whose flows make direct steps among calls, waits and SQL steps."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, lru_cache
from typing import override

from raytx import App, DatabaseService, Refused, RollbackOrder
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation.seeded_random import SeededRandom
from simulation import generated, generated_sql
from simulation.databases.faults import ROWS
from simulation.databases.lanes import ConstraintError
from simulation.databases.model import with_empty_databases
from simulation.databases.server import OpenTransaction
from simulation.generated import BLOCK, DAY_MS, GUARDS, Plan, Stage, Task
from simulation.generated_sql import SQL, Tables
from simulation.programs import Op, Program, Result, draw_ops

_KINDS = ("select",) * 8 + ("refuse", "refuse", "violate")


class DirectTables(DatabaseService):
    """Each direct step competes for a row, and returns a number that no other call gets."""

    def __init__(self, name: str, isolation: str = "READ COMMITTED") -> None:
        self.name = name
        self.transaction_isolation = isolation
        super().__init__()

    def prepare_full(self, db: OpenTransaction, program: Program) -> Result | Refused:
        (op,) = program.ops
        digest = db.lock(op.key) + program.salt + db.next_value() * 7
        if op.kind == "refuse" and digest % 2:
            return Refused("ODD", str(digest))
        if op.kind == "violate" and program.salt % 2:
            raise ConstraintError
        return Result(digest=digest)

    def commit_full(self, db: OpenTransaction, program: Program, result: Result) -> None:
        db.lock(program.ops[0].key)

    rollback_full = rollback_undone = commit_kept = commit_full
    prepare_undone = prepare_kept = prepare_full
    rollback_kept = None


class MixedTables(DirectTables):
    transact_run = Tables.transact_run


@lru_cache(maxsize=4_096)
def plan_of(saga: str, number: int, locking: Sequence[str] = SQL) -> Plan:
    """`locking` has the services at which a flow may take locks after its direct steps."""
    if saga != "flow":
        return generated.plan_of(saga, number)
    draw = random.Random(f"direct {number}")
    style = random.Random(f"direct style {number // BLOCK}")
    rows = ROWS[: style.choice((1, 4))]
    tasks = []
    services = style.choice((SQL[:1], SQL)) * 2 + style.choice(((), ("carrier",), ("depot",)))
    catches, attempts, waits, hurries, locks = (style.choice((0, 0.3, 0.8)) for _ in range(5))

    def task(operation: str = "") -> list[int]:
        services_for = {"run": locking, "kept": SQL, "": services}
        service = draw.choice(services_for[operation])
        ops = [Op("update" if operation == "run" else draw.choice(_KINDS), draw.choice(rows))]
        if service not in SQL:
            operation = "run"
            ops = draw_ops(draw, len(rows))
        mood = draw.choice(["yes"] * 5 + ["no"])
        program = Program(ops=ops, salt=draw.randrange(1_000), mood=mood)
        is_hurried = not operation and draw.random() < hurries / 3
        timeout_ms = draw.choice((5, 20, 300)) if is_hurried else 0
        operation = operation or draw.choice(("full", "full", "undone"))
        tasks.append(Task(service, program, draw.random() < 0.3, False, timeout_ms, operation))
        return [len(tasks) - 1]

    def stage(depth: int) -> Stage:
        if draw.random() < waits / 3:
            ms = draw.choice((20, 600, 600, 3 * DAY_MS))
            return Stage(draw.choice(("sleep", "wait")), catches=True, ms=ms)
        if depth < 2 and draw.random() < attempts / 3:
            body = [stage(depth + 1) for _ in range(draw.randint(1, 2))]
            return Stage("attempt", body=[*body, Stage("abort", choice=draw.randrange(3))])
        if depth == 0 and draw.random() < 0.15:
            return Stage("gather", [task("kept")], draw.random() < catches)
        lengths = draw.choice(((1,), (1,), (2,), (1, 1), (2, 1)))
        branches = [[index for _ in range(length) for index in task()] for length in lengths]
        is_guarded = draw.random() < attempts / 3
        guards = draw.choices(GUARDS, k=len(branches)) if is_guarded else ()
        return Stage("gather", branches, draw.random() < catches, guards=guards)

    stages = [stage(0) for _ in range(draw.choice((1, 2, 2, 3, 4)))]
    if draw.random() < locks:
        stages += [Stage("gather", [task("run")]) for _ in range(draw.choice((1, 2)))]
    if ending := draw.choice(("",) * 4 + ("abort", "abort", "start", "after_commit")):
        stages.append(Stage(ending, ms=20, choice=draw.randrange(1_000)))
    return Plan(tasks, stages)


class DirectWorkload(generated_sql.SqlWorkload):
    def __init__(self, kind: type[DirectTables], plans: Callable[[str, int], Plan]) -> None:
        self._tables = [kind("north"), kind("south", "SERIALIZABLE")]
        self._releases: dict[int, App] = {}
        app = generated_sql.app_with(self._tables, plans, rollback_order=RollbackOrder.PARALLEL)
        Workload.__init__(self, app, "flow")

    @override
    def draw(self, rng: SeededRandom) -> Options:
        options = super().draw(rng)
        if options.database_errors or options.database_faults:
            options = replace(options, cancel=rng.pick("direct cancels", (options.cancel, 0.3)))
        return options

    @override
    def migrated(self, migrations: int) -> App:
        if migrations not in self._releases:
            others = generated.GeneratedWorkload.migrated(self, migrations).services
            self._releases[migrations] = replace(self.app, services=[*others, *self._tables])
        return self._releases[migrations]

    def simulator(self) -> Simulator:
        return Simulator(self, empty=with_empty_databases(self.app))


@cache
def simulator() -> Simulator:
    return DirectWorkload(MixedTables, plan_of).simulator()
