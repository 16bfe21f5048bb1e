"""Tests for your own sagas and services, without Ray and within seconds."""

from raytx.actors.testing import ServiceBench, SqlServiceBench
from raytx.orchestrator.testing import (
    ContractReport,
    Ended,
    Explored,
    Finding,
    Options,
    Rule,
    Scenario,
    Simulator,
    SweepReport,
    Workload,
    check_app,
    check_service,
    explore,
    given,
    provider_books,
    sweep,
    tell,
)

__all__ = [
    "ContractReport",
    "Ended",
    "Explored",
    "Finding",
    "Options",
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
    "provider_books",
    "sweep",
    "tell",
]
