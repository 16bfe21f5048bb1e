"""Adds the warnings about reads that need a lock to the contract check's reports."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from raytx.actors.runtime.handlers.operation import Operation, Refused
from raytx.actors.service import SerializableService
from raytx.app_code.user_code import describe_failure, tracebacks_collected
from raytx.application.app import App, rules_of
from raytx.errors import OutsideCall
from raytx.hazards.rules import Hazard
from raytx.testing.budget import checkpoint
from raytx.testing.contract.clean_run import services_of
from raytx.testing.contract.report import ContractReport
from raytx.testing.contract.suspicions import Suspicion, unchecked, with_warnings
from raytx.testing.fakes import with_stand_ins
from raytx.testing.simulation.databases.races import check_races
from raytx.testing.simulation.databases.real_jobs import RealJobs
from raytx.testing.simulation.databases.real_runs import Servers, on_scratch_databases
from raytx.testing.simulation.databases.sql_history import is_unlocked_read
from raytx.testing.simulation.workload import Workload
from raytx.wire.records import StepAnswer

if TYPE_CHECKING:
    from raytx.testing.simulation.databases.real_databases import RealDatabases


def with_races(
    reports: Sequence[ContractReport],
    app: App,
    flows: Sequence[str],
    harnesses: Mapping[str, Any],
    *,
    servers: Servers,
    jobs: RealJobs,
) -> list[ContractReport]:
    """`harnesses` are those of the contract check, and `jobs` has the sweep's databases."""
    readers = {
        name
        for name, harness in harnesses.items()
        if name not in app.web_services
        and rules_of(app, name).refuses(Hazard.UNLOCKED_READ)
        and any(map(is_unlocked_read, harness.statements))
    }
    racing = [name for name in flows if readers & services_of(app, app.flow_named(name))]
    found: list[Suspicion] = []
    # These runs may meet states that the app never has, so its exceptions mean nothing.
    with tracebacks_collected():
        try:
            found += _suspicions(app, racing, harnesses, servers, jobs)
        except (Exception, OutsideCall) as error:  # noqa: BLE001 - see `unchecked`
            found += [
                unchecked(name, "concurrent examples", describe_failure(error)) for name in readers
            ]
    return [with_warnings(one, found, rules_of(app, one.service)) for one in reports]


def _suspicions(
    app: App, flows: Sequence[str], harnesses: Mapping[str, Any], servers: Servers, jobs: RealJobs
) -> Iterator[Suspicion]:
    with ExitStack() as stack:
        if any(app.web_services.keys() & services_of(app, app.flow_named(name)) for name in flows):
            web = app.web_services.items()
            stand_ins = [recorded_service(one, harnesses[name].answers) for name, one in web]
            opening = on_scratch_databases(with_stand_ins(app, stand_ins), servers)
            databases = stack.enter_context(opening)
            jobs = RealJobs(lambda: databases)
        found = jobs.results(jobs.submit((name, _races) for name in flows))
        for number, name in enumerate(flows, 1):
            checkpoint(f"{name}: concurrent examples, flow {number} of {len(flows)}")
            yield from next(found)


def _races(workload: Workload, real: RealDatabases) -> list[Suspicion]:
    return list(check_races(workload, real))


def recorded_service(real: Any, answers: Mapping[tuple[str, bytes], StepAnswer]) -> Any:
    """Stand in for a web service while SQL steps race, since a test may commit nothing there.

    The stand-in repeats the contract check's answers, which are keyed by operation and request.
    """

    def answer(operation: Operation, _state: object, request: Any) -> Any:
        own = {encoded: one for (name, encoded), one in answers.items() if name == operation.name}
        same = (one for encoded, one in own.items() if operation.read_request(encoded) == request)
        # A request with a transaction's id never recurs.
        accepted = (one for one in own.values() if not one.code)
        found = next(same, None) or next(accepted, None)
        if found is None or found.code:
            return Refused("NOT_RECORDED" if found is None else found.code.removeprefix("E_"))
        return operation.read_result(found.result)

    class Recorded(SerializableService):
        name = real.name

        def transact_nothing(self, _state: Any, _request: int) -> None: ...

    service = Recorded()
    vars(service)["_bound"] = {
        name: replace(operation, run=partial(answer, operation))
        for name, operation in real.bound.items()
    }
    return service
