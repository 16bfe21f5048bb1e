"""The workloads of `generated_web`, in which one database commits last instead."""

from functools import cache

from raytx.testing import Simulator
from simulation import generated_sql, generated_web
from simulation.databases.model import with_empty_databases

plan_of = generated_web.plan_of


class LastTables(generated_sql.Tables):
    commits_last = True


@cache
def simulator() -> Simulator:
    app = generated_sql.app_with([LastTables("north"), generated_web.WebTables("south")], plan_of)
    return Simulator(generated_web.WebWorkload(app), empty=with_empty_databases(app))
