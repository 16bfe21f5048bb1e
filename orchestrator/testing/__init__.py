"""Tests of sagas and services: simulator, crash sweep and contract check, without Ray."""

from raytx.orchestrator.testing.contract.check import check_app, check_service
from raytx.orchestrator.testing.contract.report import ContractReport, Finding, Rule
from raytx.orchestrator.testing.simulation.crash_sweep import SweepReport, sweep
from raytx.orchestrator.testing.simulation.fault_options import Options
from raytx.orchestrator.testing.simulation.outside import provider_books
from raytx.orchestrator.testing.simulation.scenario import Ended, Scenario, given
from raytx.orchestrator.testing.simulation.simulator import Explored, Simulator, explore, tell
from raytx.orchestrator.testing.simulation.workload import Workload

__all__ = [
    "ContractReport",
    "Ended",
    "Explored",
    "Finding",
    "Options",
    "Rule",
    "Scenario",
    "Simulator",
    "SweepReport",
    "Workload",
    "check_app",
    "check_service",
    "explore",
    "given",
    "provider_books",
    "sweep",
    "tell",
]
