"""The workloads of `generated_sql`, in which both databases belong to web services."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import cache, lru_cache
from typing import override

from raytx import App
from raytx.testing import Simulator, Workload
from simulation import generated, generated_sql
from simulation.databases.model import with_empty_databases
from simulation.generated import Plan
from simulation.generated_sql import SQL, SqlWorkload, Tables
from simulation.programs import Op, Program


class WebTables(Tables):
    raytx_prepares_early = True

    def writes(self, program: Program) -> bool:
        return any(op.kind != "select" for op in program.ops)


@lru_cache(maxsize=4_096)
def plan_of(saga: str, number: int) -> Plan:
    """Turn most of the steps before a service's last one into reads."""
    plan = generated_sql.plan_of(saga, number)
    draw = random.Random(f"web {number}")
    tasks = list(plan.tasks)
    last = {task.service: at for at, task in enumerate(plan.tasks)}
    for at, task in enumerate(tasks):
        if task.service in SQL and at < last[task.service] and draw.random() < 0.7:
            reads = [Op("select", op.key) for op in task.program.ops]
            tasks[at] = task._replace(program=task.program.model_copy(update={"ops": reads}))
    return plan._replace(tasks=tasks)


_TABLES = [WebTables("north"), WebTables("south", "SERIALIZABLE")]
app = generated_sql.app_with(_TABLES, plan_of)


class WebWorkload(SqlWorkload):
    def __init__(self, first: App = app) -> None:
        Workload.__init__(self, first, "flow")
        self._first = first

    @override
    def migrated(self, migrations: int) -> App:
        return _with_tables(self._first, generated.GeneratedWorkload.migrated(self, migrations))

    @override
    def wrong_errors(self, errors: Iterable[str]) -> Iterator[str]:
        return super().wrong_errors(text for text in errors if "has already written" not in text)


@cache
def _with_tables(first: App, release: App) -> App:
    return replace(first, services=[*release.services, *map(first.by_service.get, SQL)])


@cache
def simulator() -> Simulator:
    return Simulator(WebWorkload(), empty=with_empty_databases(app))
