"""Tests for your own flows and services, without Ray and within seconds."""

import typing as _typing

if _typing.TYPE_CHECKING:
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

# An app imports `FinalState` and `provider_books` in production too, which needs no simulator.
_MODULES = {
    "ContractReport": "raytx.testing.contract.report",
    "Ended": "raytx.testing.simulation.scenario",
    "Explored": "raytx.testing.simulation.simulator",
    "FinalState": "raytx.testing.simulation.checks.final_state",
    "Finding": "raytx.testing.contract.report",
    "Options": "raytx.testing.simulation.fault_options",
    "Project": "raytx.project.settings",
    "Rule": "raytx.testing.contract.report",
    "Scenario": "raytx.testing.simulation.scenario",
    "ServiceBench": "raytx.testing.benches",
    "Simulator": "raytx.testing.simulation.simulator",
    "SqlServiceBench": "raytx.testing.benches",
    "SweepReport": "raytx.testing.simulation.sweeps.crash_sweep",
    "Workload": "raytx.testing.simulation.workload",
    "check_app": "raytx.testing.contract.check",
    "check_service": "raytx.testing.contract.check",
    "explore": "raytx.testing.simulation.simulator",
    "given": "raytx.testing.simulation.scenario",
    "load_project": "raytx.testing.temporary_servers",
    "provider_books": "raytx.testing.outside",
    "sweep": "raytx.testing.simulation.sweeps.crash_sweep",
    "tell": "raytx.testing.simulation.simulator",
    "temporary_databases": "raytx.testing.temporary_servers",
    "with_fakes": "raytx.testing.fakes",
}


def __getattr__(name: str) -> object:
    from importlib import import_module  # noqa: PLC0415 - not a public name of this package
    from importlib.util import find_spec  # noqa: PLC0415 - as above

    if name in _MODULES:
        globals()[name] = getattr(import_module(_MODULES[name]), name)
        return globals()[name]
    if name.isidentifier() and find_spec(f"{__name__}.{name}"):
        return import_module(f"{__name__}.{name}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
