"""The simulator's classes, which mypy sees here together with the members of their layers.

At run time, these are the shipped classes, and only their instances have the layers. Import a class
from this module in order to use or override a member that a layer adds.
"""

from typing import TYPE_CHECKING

__all__ = [
    "AimedCluster",
    "RealDatabaseProcess",
    "SimulatedCluster",
    "SimulatedProcess",
    "SimulatedService",
    "SimulatedShard",
    "Workload",
    "World",
]

if TYPE_CHECKING:
    from raytx.testing.simulation.clusters import aimed_cluster
    from raytx.testing.simulation.databases import simulated_service
    from raytx.testing.simulation.processes import process
    from simulation.engine.cluster import CheckedCluster as SimulatedCluster
    from simulation.engine.cluster import CheckedCluster as World
    from simulation.engine.processes.service_calls import PacedService as SimulatedService
    from simulation.engine.processes.shard import CheckedShard as SimulatedShard
    from simulation.engine.workload import CheckedWorkload as Workload

    class AimedCluster(aimed_cluster.AimedCluster, SimulatedCluster): ...

    class RealDatabaseProcess(simulated_service.RealDatabaseProcess, SimulatedService): ...

    class SimulatedProcess(process.SimulatedProcess):
        cluster: SimulatedCluster

else:
    from raytx.testing.simulation.clusters.aimed_cluster import AimedCluster
    from raytx.testing.simulation.clusters.cluster import SimulatedCluster
    from raytx.testing.simulation.databases.simulated_service import RealDatabaseProcess
    from raytx.testing.simulation.processes.process import SimulatedProcess
    from raytx.testing.simulation.processes.service import SimulatedService
    from raytx.testing.simulation.processes.shard import SimulatedShard
    from raytx.testing.simulation.workload import Workload
    from raytx.testing.simulation.world import World
