"""Drives a `DatabaseService` on a scratch database, with its production core and connections.

Its transactions are really prepared, so `raytx test` also reports statements that PostgreSQL does
not allow in a prepared transaction, such as `NOTIFY`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from copy import copy
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict

from raytx.actors.runtime.databases import jobs
from raytx.actors.runtime.databases.connection import link_to
from raytx.actors.runtime.databases.connector import has_engine, has_url, usable_engine
from raytx.actors.runtime.databases.core import DatabaseCore
from raytx.actors.runtime.databases.lane import Shared
from raytx.actors.runtime.databases.requirements import check_database
from raytx.actors.runtime.queries.query import NoRequest
from raytx.actors.runtime.service_kinds import queries_of
from raytx.actors.runtime.sql.dropped_writes import dropped_writes
from raytx.actors.runtime.under_test.blocked_connections import blocked_in_process
from raytx.lending.hazards import NO_EDITION, HazardRules
from raytx.lending.loan import LOAN
from raytx.orchestrator.definitions.asked import FlowStep
from raytx.orchestrator.errors import DefiniteError, ErrorCode, config_error
from raytx.orchestrator.storage.postgres.url import DatabaseUrl
from raytx.orchestrator.wire.records import StepAnswer
from raytx.testing.contract.escaped_writes import redirected, table_digests
from raytx.testing.contract.lane_harness import LaneHarness
from raytx.testing.contract.report import ContractReport, Rule
from raytx.testing.contract.rules import sample_queries
from raytx.testing.scratch_database import filled_database


@contextmanager
def database_harnesses(
    services: Iterable[Any],
    server: DatabaseUrl,
    schema: Path,
    rules_of: Callable[[str], HazardRules] = lambda _name: NO_EDITION,
) -> Iterator[dict[str, DatabaseHarness]]:
    """Give each service a scratch database, from `schema` or from its file in that folder."""
    with ExitStack() as stack:
        found = {}
        for service in services:
            script = schema / f"{service.name}.sql" if schema.is_dir() else schema
            name = stack.enter_context(filled_database(server, script))
            options = conninfo_to_dict(server.conninfo) | server.secrets() | {"dbname": name}
            harness = DatabaseHarness(service, options, rules_of(service.name))
            found[service.name] = stack.enter_context(closing(harness))
        yield found


class DatabaseHarness(LaneHarness):
    """Never connects to the service's own `url`."""

    def __init__(
        self, service: Any, options: Mapping[str, Any], rules: HazardRules = NO_EDITION
    ) -> None:
        options = _with_own_settings(service, options)
        self._options, settings = options, _with_scratch_database(service, options)
        operations = {
            name: replace(operation, run=partial(self._confined, name, operation.run))
            for name, operation in service.bound.items()
        }
        shared = Shared(settings, options["dbname"], operations, rules)
        with redirected(options):
            check_database(settings)
            with closing(shared.connector.open()) as link:
                if link.rows("SELECT current_database()") != [[options["dbname"]]]:
                    problem = (
                        "its `engine` cannot be led to a scratch database: test with a plain one"
                    )
                    raise config_error(f"service {service.name!r}: {problem}", "engine")
        # The tables before the current flow.
        self._digests: dict[str, str] | None = None
        self._isolation, self._observer = "", link_to(options)
        super().__init__(service, shared, DatabaseCore(service.name, 1, 1, 0))

    def answer(self, transaction: str, step: FlowStep) -> StepAnswer:
        if not self._called:
            self._digests = table_digests(self._observer)
        return super().answer(transaction, step)

    def finish(self, transaction: str, *, commits: bool) -> None:
        operations = list(self._called)
        if commits:
            self._check_nothing_committed(operations)
        super().finish(transaction, commits=commits)
        if not commits:
            self._check_nothing_committed(operations)

    def read(self, timeouts: Any, query: Any, request: Any) -> Any:
        with redirected(self._options):
            lane = self._lanes[jobs.FINISH_LANE]
            return lane.read(timeouts, partial(self._confined, "a query", query), request)

    def report(self) -> ContractReport:
        for name, query in queries_of(self._service, self).items():
            if query.request is NoRequest:
                continue
            for request in sample_queries(query.request, list(self._samples)):
                problem = _problem_of(query, request)
                self._verdicts.expect(Rule.QUERIES, not problem, f"query_{name}", problem)
        notes = self._notes_on_coverage("--schema") + tuple(
            f"a flow goes on after step {name!r} was refused or undone, which releases that step's "
            "row locks: if the fallback relies on those rows, set "
            'transaction_isolation = "SERIALIZABLE"'
            for name in self._fallbacks
            if self._isolation != "serializable"
        )
        notes += tuple(self._shared.warnings)
        return self._verdicts.report(self._service.name, 0, answers={}, notes=notes)

    def close(self) -> None:
        self._observer.close()
        super().close()

    def _do(self, lane: int, job: Any) -> Any:
        with redirected(self._options):
            return super()._do(lane, job)

    def _confined(self, name: str, handler: Any, db: Any, request: Any) -> Any:
        """Call a handler without the network. Its `on_commit` callbacks would use real systems."""
        loan = LOAN.get()
        assert loan is not None
        loan.callbacks, self._isolation = [], self._isolation or loan.isolation
        with blocked_in_process(), dropped_writes() as dropped:
            result = handler(db, request)
        self._verdicts.expect(Rule.ENDS_SESSIONS, not dropped, name, "".join(dropped[:1]))
        return result

    def _check_nothing_committed(self, operations: list[str]) -> None:
        before = self._digests
        if not operations or before is None or (now := table_digests(self._observer)) is None:
            return
        changed = sorted({table for table, _ in before.items() ^ now.items()})
        problem = (
            f"its changes to {', '.join(changed)} stay if the flow aborts, because they were "
            "committed on another connection: write through `db` or the service's `engine`, and "
            "not in a thread of your own"
        )
        self._verdicts.expect(Rule.CONFINED, not changed, " or ".join(operations), problem)


def _with_own_settings(service: Any, options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Add the settings from the service's address, such as a search path, if they work here."""
    # A function for the URL may fetch a secret.
    if callable(service.url):
        return options
    with suppress(DefiniteError, KeyError, psycopg.OperationalError):
        own = {**options, "options": service.connection_options()["options"]}
        with closing(link_to(own)) as link:
            if link.rows("SELECT current_schema()") != [[""]]:
                return own
    return options


def _with_scratch_database(service: Any, options: Mapping[str, Any]) -> Any:
    settings = copy(service)
    vars(settings).update(url="scratch", connection_options=lambda: options)
    with suppress(DefiniteError):
        if has_engine(service):
            its = usable_engine(service).url
            if not has_url(service):
                vars(settings)["url"] = None
                return settings
            own = service.connection_options()
            roles = {its.username, own.get("user")} - {None}
            if its.database not in (own.get("dbname"), None) or len(roles) > 1:
                # That engine is for another database or role, so it does not join the steps.
                vars(settings)["engine"] = None
    return settings


def _problem_of(query: Any, request: bytes) -> str:
    try:
        query.reply(None, request)
    except DefiniteError as error:
        return error.message if error.code == ErrorCode.SERVICE_ERROR else ""
    return ""
