"""The model of services' own PostgreSQL databases, as the simulator uses it."""

from dataclasses import replace
from functools import partial

from raytx.testing.simulation.stores.storage import empty_journals
from simulation.databases.checks import DatabaseChecks
from simulation.databases.deadlocks import DeadlockWatch
from simulation.databases.direct_checks import DirectChecks
from simulation.databases.disasters import moments_from_now
from simulation.databases.faults import DatabaseFaults
from simulation.databases.operator import attend_databases
from simulation.databases.server import Server
from simulation.databases.service import database_process
from simulation.engine.layered import SimulatedCluster


def with_empty_databases(app):
    return replace(empty_journals(app), database_model=Model())


class Model:
    process = staticmethod(database_process)
    moments_from_now = staticmethod(moments_from_now)

    def server(self, cluster: SimulatedCluster, name):
        return Server(name, partial(cluster.after, 0, None))

    def plan_faults(self, cluster: SimulatedCluster):
        DatabaseChecks(cluster)
        DirectChecks(cluster)
        DatabaseFaults(cluster)
        DeadlockWatch(cluster)
        attend_databases(cluster)
