"""Compares what the handlers have done in the sweep with the contract check's remarks on them."""

from collections.abc import Iterator
from dataclasses import replace

from raytx.actors.runtime.databases.protocol.jobs import FailureCause
from raytx.actors.runtime.service_kinds import operations_of
from raytx.application.app import rules_of
from raytx.hazards.rules import hazard_in
from raytx.testing.contract.databases.handler_errors import handler_name, unaccepted_in
from raytx.testing.contract.report import ContractReport
from raytx.testing.simulation.databases.real_databases import RealDatabases


def without_refuted(report: ContractReport, real: RealDatabases) -> ContractReport:
    """Drop each remark that a handler accepts nothing, if that handler has accepted since."""
    if report.is_flow or (database := real.databases.get(report.service)) is None:
        return report
    accepted = filter(database.errors.has_accepted, operations_of(database.service))
    names = set(map(handler_name, accepted))
    notes = tuple(note for note in report.notes if unaccepted_in(note) not in names)
    return replace(report, notes=notes)


def failing_handlers(real: RealDatabases, *, is_checked: bool) -> Iterator[tuple[str, str]]:
    """Yield a service and a warning for each handler that has raised, and has accepted nothing.

    After a contract check, that leaves the code which cannot run outside the check's single
    transaction, such as a query that writes.
    """
    for name, database in real.databases.items():
        rules = rules_of(real.initial.app, name)
        for operation in operations_of(database.service):
            failure = database.errors.failure_of(operation)
            if failure and (failure.cause is FailureCause.MISFIT or not is_checked):
                remark = database.errors.remark_on(operation, rules, "--schema")
                if hazard_in(remark):
                    yield name, remark
