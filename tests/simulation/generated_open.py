"""The workloads of `generated_sql`, over two web services with `stays_open`."""

from functools import cache

from raytx.testing import Simulator
from simulation.databases.model import with_empty_databases
from simulation.generated_sql import Tables, app_with, plan_of
from simulation.generated_web import WebWorkload


class OpenTables(Tables):
    raytx_prepares_early = True
    stays_open = True


app = app_with([OpenTables("north"), OpenTables("south", "SERIALIZABLE")], plan_of)


@cache
def simulator() -> Simulator:
    return Simulator(WebWorkload(app), empty=with_empty_databases(app))
