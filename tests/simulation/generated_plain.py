"""Generated workloads whose flows await queries, keep holds, and wait after refused SQL steps."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import cache, lru_cache
from typing import override

from raytx import App, Call, Refused, RollbackOrder, Service, StepError, Tx, WaitTimeout
from raytx.testing import Options, Simulator, Workload
from raytx.testing.simulation.seeded_random import SeededRandom
from simulation import generated, generated_sql
from simulation.databases.faults import ROWS
from simulation.databases.model import with_empty_databases
from simulation.databases.server import OpenTransaction
from simulation.generated import BLOCK, DAY_MS, GUARDS, Input, Plan, Stage, Task
from simulation.generated_direct import MixedTables
from simulation.generated_sql import SQL
from simulation.programs import Op, Program, Result

TRIES_MAX = 3


class QueriedTables(MixedTables):
    def query_peek(self, db: OpenTransaction, program: Program) -> Result | Refused:
        """Other flows change the row, so a query that runs again may get another answer."""
        digest = db.server.contents.rows.get(program.ops[0].key, 0) + program.salt
        return Refused("ODD") if program.mood == "no" and digest % 2 else Result(digest=digest)


class Desk(Service):
    """A provider that answers a query, and whose holds need no commit."""

    name = "desk"
    call_ms_max = 3_000
    commit_hold = None

    async def query_peek(self, call: Call, program: Program) -> Result | Refused:
        """A query that is sent again gets another answer."""
        digest = program.salt + call.attempt
        return Refused("NO") if program.mood == "no" else Result(digest=digest)

    async def prepare_hold(self, call: Call, program: Program) -> Result | Refused:
        return Refused("NO") if program.mood == "no" else Result(digest=program.salt)

    async def rollback_hold(self, call: Call, program: Program, result: Result | None) -> None: ...


@lru_cache(maxsize=4_096)
def plan_of(saga: str, number: int) -> Plan:
    if saga != "flow":
        return generated.plan_of(saga, number)
    draw = random.Random(f"plain {number}")
    style = random.Random(f"plain style {number // BLOCK}")
    tasks: list[Task] = []
    catches, hurries, retries = (style.choice((0, 0.4, 0.9)) for _ in range(3))

    def task(service: str, operation: str, kind: str = "select") -> int:
        mood = draw.choice(("yes", "yes", "yes", "no"))
        ops = [Op(kind, draw.choice(ROWS[:2]))]
        program = Program(ops=ops, salt=draw.randrange(1_000), mood=mood)
        is_hurried = operation != "run" and draw.random() < hurries / 3
        timeout_ms = draw.choice((5, 20, 300)) if is_hurried else 0
        tasks.append(Task(service, program, draw.random() < 0.6, False, timeout_ms, operation))
        return len(tasks) - 1

    def plain() -> int:
        choices = (*((one, "query_peek") for one in (*SQL, *SQL, "desk")), ("desk", "hold"))
        return task(*draw.choice(choices))

    def stage() -> Stage:
        if draw.random() < 0.15:
            return Stage("sleep", ms=draw.choice((20, 600, 3 * DAY_MS)))
        lengths = draw.choice(((1,), (1,), (2,), (1, 1), (2, 1)))
        branches = [[plain() for _ in range(length)] for length in lengths]
        guards = draw.choices(GUARDS, k=len(branches)) if draw.random() < 0.2 else ()
        return Stage("gather", branches, draw.random() < catches, guards=guards)

    stages = [stage() for _ in range(draw.choice((1, 1, 2, 3)))]
    if draw.random() < retries:
        service = draw.choice(SQL)
        before = draw.choice(((), ("query_peek",), ("undone",)))
        tries = [
            [*(task(service, one) for one in before), task(service, "run", "refuse")]
            for _ in range(TRIES_MAX)
        ]
        ms = draw.choice((20, 600, DAY_MS))
        stages.append(Stage("retry", tries, ms=ms, choice=draw.randrange(2)))
    elif draw.random() < 0.7:
        stages.append(Stage("gather", [[task(draw.choice(SQL), "run", "update")]]))
    if draw.random() < 0.4:
        # A provider's query may follow the flow's SQL steps.
        stages.append(Stage("gather", [[task("desk", draw.choice(("query_peek", "hold")))]]))
        tasks[-1] = tasks[-1]._replace(timeout_ms=0)
    if ending := draw.choice(("", "", "abort", "start", "after_commit", "after_commit")):
        stages.append(Stage(ending, ms=20, choice=draw.randrange(1_000)))
    return Plan(tasks, stages)


class _PlainRun(generated._FlowRun):
    async def retry(self, stage: Stage, _index: int) -> None:
        """Wait after each refusal, and then make the next try."""
        for indexes in stage.branches:
            try:
                self.results += await self._branch(indexes, [])
            except StepError:
                await self._pause(stage)
            else:
                return

    async def _pause(self, stage: Stage) -> None:
        length = timedelta(milliseconds=stage.ms)
        if stage.choice:
            await self.tx.sleep(length)
            return
        # This event may have arrived already.
        with suppress(WaitTimeout):
            await self.tx.receive(generated.NEWS, timeout=length)


async def _run(tx: Tx, data: Input) -> list[int]:
    run = _PlainRun(tx, data.number)
    run.plan = plan_of("flow", data.number)
    await run.run(run.plan.stages)
    return [one.digest for one in run.results] + run.order


@cache
def app_with_decider(decider: str) -> App:
    tables = [QueriedTables("north"), QueriedTables("south", "SERIALIZABLE")]
    for service in tables:
        service.commits_last = service.name == decider
    return generated_sql.app_running(_run, [*tables, Desk()], RollbackOrder.PARALLEL)


class PlainWorkload(generated_sql.SqlWorkload):
    def __init__(self, decider: str) -> None:
        self._releases: dict[int, App] = {}
        Workload.__init__(self, app_with_decider(decider), "flow")

    @override
    def draw(self, rng: SeededRandom) -> Options:
        options = super().draw(rng)
        if options.kills or options.database_errors or options.database_faults:
            options = replace(options, cancel=rng.pick("plain cancels", (options.cancel, 0.3)))
        return options

    @override
    def migrated(self, migrations: int) -> App:
        if migrations not in self._releases:
            others = generated.GeneratedWorkload.migrated(self, migrations).services
            own = map(self.app.by_service.get, (*SQL, "desk"))
            self._releases[migrations] = replace(self.app, services=[*others, *own])
        return self._releases[migrations]

    @override
    def wrong_errors(self, errors: Iterable[str]) -> Iterator[str]:
        """These flows wait only after refusals, so no wait may fail."""
        return generated.GeneratedWorkload.wrong_errors(self, errors)


@cache
def simulator(decider: str = "") -> Simulator:
    workload = PlainWorkload(decider)
    return Simulator(workload, empty=with_empty_databases(workload.app))
