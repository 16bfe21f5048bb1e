"""Drives a `DatabaseService` on a scratch database, with its production core and connections."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from copy import copy
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict

from raytx.actors.runtime.batches.work import Work
from raytx.actors.runtime.databases import jobs
from raytx.actors.runtime.databases.connection import link_to
from raytx.actors.runtime.databases.connector import has_engine, has_url, usable_engine
from raytx.actors.runtime.databases.core import CONSTRAINT_ATTEMPTS, DatabaseCore
from raytx.actors.runtime.databases.lane import PostgresLane, Shared
from raytx.actors.runtime.databases.requirements import check_database
from raytx.actors.runtime.databases.sweeper import Sweeper
from raytx.actors.runtime.service_kinds import queries_of
from raytx.actors.runtime.sql.dropped_writes import dropped_writes
from raytx.actors.runtime.under_test.blocked_connections import blocked_in_process
from raytx.lending.loan import LOAN
from raytx.orchestrator.definitions.asked import FlowStep
from raytx.orchestrator.definitions.saga import decode_plain
from raytx.orchestrator.errors import DefiniteError, ErrorCode, config_error
from raytx.orchestrator.storage.postgres.url import DatabaseUrl
from raytx.orchestrator.values.codec import encode_plain
from raytx.orchestrator.wire.messages import NO_FIELDS, SEAL, UNDO, Command, Kind, Reply, Status
from raytx.orchestrator.wire.records import StepAnswer
from raytx.testing.contract.escaped_writes import redirected, table_digests
from raytx.testing.contract.harness import Sample
from raytx.testing.contract.report import ContractReport, Rule, Verdicts
from raytx.testing.contract.rules import sample_queries
from raytx.testing.scratch_database import filled_database


@contextmanager
def database_harnesses(
    services: Iterable[Any], server: DatabaseUrl, schema: Path
) -> Iterator[dict[str, DatabaseHarness]]:
    """Give each service a scratch database, from `schema` or from its file in that folder."""
    with ExitStack() as stack:
        found = {}
        for service in services:
            script = schema / f"{service.name}.sql" if schema.is_dir() else schema
            name = stack.enter_context(filled_database(server, script))
            options = conninfo_to_dict(server.conninfo) | server.secrets() | {"dbname": name}
            found[service.name] = stack.enter_context(closing(DatabaseHarness(service, options)))
        yield found


class DatabaseHarness:
    """Runs one transaction at a time, and never connects to the service's own `url`."""

    def __init__(self, service: Any, options: Mapping[str, Any]) -> None:
        self._service, self._verdicts = service, Verdicts(0)
        options = _with_own_settings(service, options)
        self._options, settings = options, _with_scratch_database(service, options)
        operations = {
            name: replace(operation, run=partial(self._confined, name, operation.run))
            for name, operation in service.bound.items()
        }
        shared = self._shared = Shared(settings, options["dbname"], operations)
        with redirected(options):
            check_database(settings)
            with closing(shared.connector.open()) as link:
                if link.rows("SELECT current_database()") != [[options["dbname"]]]:
                    problem = (
                        "its `engine` cannot be led to a scratch database: test with a plain one"
                    )
                    raise config_error(f"service {service.name!r}: {problem}", "engine")
        # The tables before the current flow, and the operations that the flow has called.
        self._digests: dict[str, str] | None = None
        self._called: dict[str, None] = {}
        # The current flow's step that has lost its row locks, and all that had a fallback.
        self._undone = self._isolation = ""
        self._fallbacks: dict[str, None] = {}
        self._is_invalid, self._observer = False, link_to(options)
        self._lanes: dict[int, PostgresLane] = defaultdict(partial(PostgresLane, shared))
        self._core = DatabaseCore(service.name, 1, 1, 0)
        self._samples: dict[Sample, None] = {}
        self._accepted: set[str] = set()
        Sweeper(self._core).sweep()
        self._run_jobs()

    def answer(self, transaction: str, step: FlowStep) -> StepAnswer:
        """Run one of the app's steps, an undo or the seal."""
        entry, request = self._core.entries.get(transaction), step.request
        if step.operation == UNDO:
            # A step that the test has refused never reached the service.
            sent = [name for name in decode_plain(request) if entry and name in entry.kept]
            if not sent:
                return StepAnswer(step.name, NO_FIELDS)
            request = encode_plain(sent)
            self._undone = sent[0]
        elif self._undone and step.operation != SEAL:
            self._fallbacks[self._undone] = None
        if not self._called:
            self._digests = table_digests(self._observer)
        identity = transaction, step.name, Kind.PREPARE, CONSTRAINT_ATTEMPTS, 1, step.operation
        position = len(entry.answers) if entry else 0
        reply = self._send(
            Command(*identity, request, execution=1, position=position, identity=transaction)
        )
        if step.operation == SEAL:
            is_sealed = reply.status is Status.YES
            self._verdicts.expect(Rule.PREPARES, is_sealed, "the seal", reply.message)
        elif step.operation != UNDO:
            self._note(step, reply)
        code = "" if reply.status is Status.YES else reply.code or ErrorCode.TIMEOUT
        return StepAnswer(step.name, reply.result, code, reply.message)

    def note_refusal(self, step: FlowStep) -> None:
        """Note that a step was refused, by its handler or by the test."""
        self._undone = step.name

    def finish(self, transaction: str, *, commits: bool) -> None:
        if commits:
            self._check_nothing_committed()
        if transaction in self._core.entries:
            kind = Kind.COMMIT if commits else Kind.ROLLBACK
            self._send(Command(transaction, "", kind, 1, 1, "", execution=1))
        if not commits:
            self._check_nothing_committed()
        self._called, self._undone = {}, ""

    def read(self, timeouts: Any, query: Any, request: Any) -> Any:
        with redirected(self._options):
            lane = self._lanes[jobs.FINISH_LANE]
            return lane.read(timeouts, partial(self._confined, "a query", query), request)

    def report(self) -> ContractReport:
        for name, query in queries_of(self._service, self).items():
            for request in sample_queries(query.request, list(self._samples)):
                problem = _problem_of(query, request)
                self._verdicts.expect(Rule.QUERIES, not problem, f"query_{name}", problem)
        notes = tuple(
            f"{name} accepted no request, so little was checked: add an example that reaches it, "
            "and the rows that it needs to --schema"
            for name in self._service.bound
            if name not in self._accepted
        )
        notes += tuple(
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
        for lane in self._lanes.values():
            lane.close()

    def _confined(self, name: str, handler: Any, db: Any, request: Any) -> Any:
        """Call a handler without the network. Its `on_commit` callbacks would use real systems."""
        loan = LOAN.get()
        assert loan is not None
        loan.callbacks, self._isolation = [], self._isolation or loan.isolation
        with blocked_in_process(), dropped_writes() as dropped:
            result = handler(db, request)
        self._verdicts.expect(Rule.ENDS_SESSIONS, not dropped, name, "".join(dropped[:1]))
        return result

    def _check_nothing_committed(self) -> None:
        before = self._digests
        if not self._called or before is None or (now := table_digests(self._observer)) is None:
            return
        changed = sorted({table for table, _ in before.items() ^ now.items()})
        problem = (
            f"its changes to {', '.join(changed)} stay if the flow aborts, because they were "
            "committed on another connection: write through `db` or the service's `engine`, and "
            "not in a thread of your own"
        )
        self._verdicts.expect(Rule.CONFINED, not changed, " or ".join(self._called), problem)

    def _note(self, step: FlowStep, reply: Reply) -> None:
        self._samples[Sample(step.operation, prepares=True, request=step.request)] = None
        if reply.status is Status.YES:
            self._accepted.add(step.operation)
        else:
            self.note_refusal(step)
        self._called[step.operation] = None
        problem = f"it failed with {reply.message}: return a result or Refused instead"
        request = decode_plain(step.request)
        self._verdicts.expect(
            Rule.ANSWERS,
            reply.has_locks and not self._is_invalid,
            step.operation,
            problem,
            request=request,
        )

    def _send(self, command: Command) -> Reply:
        self._core.handle(Work(command, "test"))
        return self._run_jobs()[-1]

    def _run_jobs(self) -> list[Reply]:
        core = self._core
        while core.effects.jobs:
            lane, job, then = core.effects.jobs.pop(0)
            with redirected(self._options):
                result = self._lanes[lane].do(job)
            self._is_invalid = getattr(result, "cause", None) is jobs.FailureCause.INVALID
            then(result)
        handled, core.reruns = core.take_effects().replies + core.reruns, []
        return [outcome.reply for outcome in handled if outcome.reply]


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
