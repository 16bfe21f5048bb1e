"""Tests for your own sagas and services, without Ray and within seconds."""

from raytx.project.settings import Project
from raytx.testing.benches import ServiceBench, SqlServiceBench
from raytx.testing.contract.check import check_app, check_service
from raytx.testing.contract.report import ContractReport, Finding, Rule
from raytx.testing.fakes import with_fakes
from raytx.testing.outside import provider_books
from raytx.testing.simulation.checks.final_state import FinalState
from raytx.testing.simulation.fault_options import Options
from raytx.testing.simulation.scenario import Ended, Scenario, given
from raytx.testing.simulation.simulator import Explored, Simulator, explore, tell
from raytx.testing.simulation.sweeps.crash_sweep import SweepReport, sweep
from raytx.testing.simulation.workload import Workload
from raytx.testing.temporary_servers import load_project, temporary_databases

__all__ = [
    "ContractReport",
    "Ended",
    "Explored",
    "FinalState",
    "Finding",
    "Options",
    "Project",
    "Rule",
    "Scenario",
    "ServiceBench",
    "Simulator",
    "SqlServiceBench",
    "SweepReport",
    "Workload",
    "check_app",
    "check_service",
    "explore",
    "given",
    "load_project",
    "provider_books",
    "sweep",
    "tell",
    "temporary_databases",
    "with_fakes",
]
