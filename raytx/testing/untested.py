"""Finds the flows and services that `raytx test` has left out, and says how to add them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raytx.orchestrator.application.app import App
from raytx.orchestrator.definitions.flow import flows_run_by
from raytx.orchestrator.wire.turns import TURNS
from raytx.testing.contract.clean_run import services_of
from raytx.testing.contract.flows import NO_COMMIT
from raytx.testing.contract.report import Rule
from raytx.testing.contract.subflows import family_of
from raytx.testing.fakes import is_fake
from raytx.testing.run_all import CheckPlan, Results

_UNREACHED: Final = "no example reaches it: add one that does"
_NO_EXAMPLE: Final = "it has no `example`: give it one, or let an example of another flow start it"
_UNUSED: Final = "no tested flow uses it: give an `example` to a flow that does"


class Untested:
    """What the contract check, the sweeps and the schedules together have missed."""

    def __init__(self, plan: CheckPlan, app: App, done: Results) -> None:
        self._app = app
        exercised = done.exercised
        flows = {report.service: report for report in done.contracts if report.is_flow}
        self._ran = {*flows, *exercised.begun, *done.tested}
        self._committed = exercised.committed | {name for name, _ in app.opening}
        self._committed |= {name for name, one in flows.items() if NO_COMMIT not in one.notes}
        # A saga has no report of its own, but its steps must be accepted.
        self._committed |= {*done.tested} - {*done.uncommitted}
        self._reached = {service for service, _ in exercised.operations}
        self._reached |= {one.service for one in done.contracts if Rule.ANSWERS in one.checks}
        definitions = [app.flow_named(name) for name in self._ran]
        self._family = {member.name for flow in definitions for member in family_of(app, flow)}
        self._used = {service for flow in definitions for service in services_of(app, flow)}
        self._names = list(dict.fromkeys(flow.name for flow in app.flows))
        self._is_whole = done.is_whole_app and not plan.sweep_run

    def reasons(self) -> Iterator[tuple[str, str]]:
        """Yield each flow or service that no amount of time would have tested, with the reason."""
        for name in self._names:
            if why := self._why_not_run(name):
                yield f"flow {name}", why
        for name, service in self._app.by_service.items():
            if flows_run_by(service) or name == TURNS:
                continue
            if name not in self._reached:
                yield f"service {name}", _UNREACHED if name in self._used else _UNUSED
            elif is_fake(service):
                yield f"service {name}", "a fake replaces it"

    def flows(self) -> list[str]:
        """Return the flows that have never committed. A command for one flow omits the others."""
        names = (name for name in self._names if self._is_whole or name in self._family)
        return [name for name in names if name not in self._committed]

    def services(self) -> list[str]:
        """Return the services at which no handler has run."""
        return [
            name
            for name, service in self._app.by_service.items()
            if not (flows_run_by(service) or name == TURNS)
            and name not in self._reached
            and (self._is_whole or name in self._used)
        ]

    def _why_not_run(self, name: str) -> str:
        if name in self._ran:
            return ""
        if name in self._family:
            return _UNREACHED
        flow = self._app.flow_named(name)
        return _NO_EXAMPLE if flow.example is None else "the command names another flow"
