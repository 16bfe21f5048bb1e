"""Puts a scratch database behind each `DatabaseService` of a simulated deployment."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import replace
from typing import Any

import psycopg

from raytx.actors.runtime.under_test.blocked_connections import exempting
from raytx.testing.contract.databases.database_harness import Scratch
from raytx.testing.databases.table_contents import Contents
from raytx.testing.simulation.databases.real_database import DatabaseRun, RealDatabase
from raytx.testing.simulation.databases.simulated_service import RealDatabaseProcess
from raytx.testing.simulation.simulator import run_opening_on
from raytx.testing.simulation.stores.database_model import Moment
from raytx.testing.simulation.stores.storage import InitialState
from raytx.testing.simulation.workload import Workload

# The key is the name of a function, followed by the flow and any further argument.
Surveys = dict[tuple[Hashable, ...], Any]


@contextmanager
def real_databases(
    empty: InitialState, scratch_for: Callable[[Any], AbstractContextManager[Scratch]]
) -> Iterator[RealDatabases]:
    """Create the databases of an app that has no web services, and run its opening on them."""
    with ExitStack() as stack:
        databases = {}
        for name, service in empty.app.databases.items():
            scratch = stack.enter_context(scratch_for(service))
            scratch.check()
            databases[name] = stack.enter_context(closing(RealDatabase(service, scratch)))
        for database in databases.values():
            database.scratch.remember_roles()
        names = {database.scratch.name for database in databases.values()}
        stack.enter_context(exempting(lambda target: _database_of(target) in names))
        yield RealDatabases(empty, databases)


class RealDatabases:
    """The `DatabaseModel` of scripted runs.

    Attributes:
        initial: the state after the app's opening.
        skips_numbers: whether the following runs generate other ids than the earlier ones.
        surveys: the results of `flows_needed_first` and `rival_crowds` so far.
    """

    def __init__(self, empty: InitialState, databases: Mapping[str, RealDatabase]) -> None:
        self.databases = databases
        self.skips_numbers = False
        self.surveys: Surveys = {}
        self._workloads: dict[str, Workload] = {}
        self._seals = Counter[str]()
        self.initial: InitialState = run_opening_on(replace(empty, database_model=self))
        for database in databases.values():
            database.keep_rows()
            # If the rows cannot be put back, fail now and not in some later run.
            database.begin_run()

    def workload_of(self, flow: str) -> Workload:
        if flow not in self._workloads:
            self._workloads[flow] = Workload(self.initial.app, flow)
        return self._workloads[flow]

    def notes(self) -> list[str]:
        return [
            f"{database.audit_problem}; that is about the initial rows, so this audit is not used"
            for database in self.databases.values()
            if database.audit_problem
        ]

    def notes_on_databases(self) -> list[str]:
        """Say how the scratch databases differ from real ones, in the runs so far."""
        databases = self.databases.items()
        return [f"{name}: {note}" for name, one in databases for note in one.scratch.notes()]

    def contents(self) -> dict[str, Contents]:
        return {name: database.contents() for name, database in self.databases.items()}

    def server(self, _cluster: Any, name: str) -> DatabaseRun:
        self._seals.clear()
        run = self.databases[name].begin_run()
        if self.skips_numbers:
            self.databases[name].control.skip_numbers()
        return run

    def process(self, cluster: Any, role: str, number: int) -> RealDatabaseProcess:
        return RealDatabaseProcess(cluster, role, number, self.databases[role], self._seals)

    def plan_faults(self, cluster: Any) -> None:
        raise NotImplementedError("random schedules need a model of the databases")

    def moments_from_now(self, cluster: Any, requests: Sequence[Any]) -> list[Moment]:
        raise NotImplementedError("restores need a model of the databases")


def _database_of(target: object) -> str:
    is_open = isinstance(target, psycopg.BaseConnection) and not target.closed
    return target.info.dbname if is_open else ""  # type: ignore[attr-defined]
