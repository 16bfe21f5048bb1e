"""Finds the flows and services that `raytx test` never tries, however much time it has."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from raytx.orchestrator.application.app import App
from raytx.orchestrator.definitions.flow import flows_run_by
from raytx.testing.contract.clean_run import services_of
from raytx.testing.contract.report import ContractReport, Rule
from raytx.testing.contract.subflows import family_of
from raytx.testing.fakes import is_fake

_UNREACHED = "no example reaches it"


def never_tried(
    app: App, tested: Collection[str], contracts: Sequence[ContractReport]
) -> Iterator[tuple[str, str]]:
    """Yield each such flow or service with the reason. `contracts` is empty if none was checked."""
    flows = {report.service for report in contracts if report.is_flow}
    family = {member.name for name in tested for member in family_of(app, app.saga(name))}
    for name in dict.fromkeys(saga.name for saga in app.sagas if saga.name not in tested):
        if name in family:
            if contracts and name not in flows:
                yield f"flow {name}", _UNREACHED
        elif app.saga(name).example is None:
            yield f"flow {name}", "it has no `example`"
        else:
            yield f"flow {name}", "the command names another flow"
    used = {service for name in tested for service in services_of(app, app.saga(name))}
    checked = {report.service for report in contracts if Rule.ANSWERS in report.checks}
    for name, service in app.by_service.items():
        if flows_run_by(service):
            continue
        if name not in used and name not in checked:
            yield f"service {name}", "no tested flow uses it"
        elif contracts and name not in checked:
            yield f"service {name}", _UNREACHED
        elif is_fake(service):
            yield f"service {name}", "a fake replaces it"
