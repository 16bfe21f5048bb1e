"""Runs a service in this process, without an actor, thread or network, for `raytx.testing`.

The handlers, ledger and rounds work exactly as in a deployment. The contract check also observes
every handler call.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import msgspec
from pydantic import BaseModel

from raytx.actors.runtime.handler_state.state import QueryState, State, paged
from raytx.actors.runtime.handlers.invocation import call_outside
from raytx.actors.runtime.handlers.lost_changes import reporting_lost_changes
from raytx.actors.runtime.handlers.operation import BoundService, Operation
from raytx.actors.runtime.providers.outside_calls import OutsideCalls, call_failed
from raytx.actors.runtime.queries.query import Query
from raytx.actors.runtime.service_kinds import operations_of, queries_of, runner_of
from raytx.actors.runtime.steps.ledger import Key, Retention, RowState
from raytx.actors.runtime.steps.locks import LockRow
from raytx.actors.runtime.steps.stored_form import completed
from raytx.actors.runtime.steps.work import Handled, Work
from raytx.actors.runtime.stored_state.store import Store, lock_of
from raytx.actors.runtime.stored_state.store_reader import ledger_row, locked_steps
from raytx.actors.runtime.under_test.virtual_time_loop import VirtualTimeLoop
from raytx.app_code.user_code import describe_failure, fresh_context, is_app_error
from raytx.application.participant import (
    HandlerCall,
    LedgerRow,
    LockedStep,
    Mail,
    ServiceAudit,
    StepState,
    Watch,
)
from raytx.errors import ErrorCode
from raytx.storage.memory import service_tables
from raytx.storage.memory.journal import Journal
from raytx.storage.memory.service_tables import MemoryServiceTables, ServiceContents
from raytx.storage.tables import PURGED
from raytx.wire.messages import (
    SCHEMA_VERSION,
    Command,
    CommandBundle,
    Kind,
    Reply,
    ReplyBundle,
    Status,
)
from raytx.wire.records import encode
from raytx.wire.step_names import BUILT_IN, kind_of

_COMMANDS = msgspec.msgpack.Decoder(CommandBundle)
# The state names, indexed by value, which is faster than reading each member's `name`.
_STATE_NAMES = [state.name for state in RowState]


class LocalService:
    """A `LocalParticipant`: one process of a service, with its ledger in a journal.

    For a `SqlService`, `open_tables` must return tables that also provide a database connection for
    the handlers.
    """

    def __init__(
        self,
        service: BoundService,
        journal: Journal,
        watch: Watch | None = None,
        open_tables: Callable[[Journal], MemoryServiceTables] = MemoryServiceTables,
    ) -> None:
        self.tables = open_tables(journal)
        self.store = Store(self.tables)
        self._operations = operations_of(service)
        self._queries = queries_of(service, self.tables)
        # The descriptions of changes that watched handlers did not store.
        self.lost_changes = set[str]()
        if watch is not None:
            checked = reporting_lost_changes(service, self._operations, self.lost_changes.add)
            self._operations = watched(checked, watch)
            self._queries = {
                name: _watched_query(query, watch) for name, query in self._queries.items()
            }
        self._runner = runner_of(service, self._operations, self.store)
        self._retention = Retention()
        self._pending: list[Work] = []
        self._failed: list[Handled] = []
        self._calls = OutsideCalls()

    @property
    def asked(self) -> list[Key]:
        return list(self._calls.pending)

    @property
    def busy(self) -> bool:
        return bool(self._pending or self._failed)

    @property
    def values(self) -> Mapping[str, bytes]:
        return {key: value for key, value, _ in self.tables.contents.state.values()}

    def lock_rows(self) -> list[LockRow]:
        return self._runner.locks.rows() if self._runner.locks else []

    def query(self, name: str, request: bytes) -> bytes:
        return self._queries[name].reply(
            QueryState(
                self.store.value, self.store.sorted_keys, self.store.scan, self._runner.holds()
            ),
            request,
        )

    def arrive(self, payload: bytes) -> None:
        bundle = _COMMANDS.decode(payload)
        self._retention = self._retention.joined(bundle.watermark_ms, bundle.exempt)
        peer = f"{bundle.sender}/{bundle.incarnation}"
        self._pending.extend([Work(command, peer) for command in bundle.commands])

    def run_round(self, wall_ms: int, now_ms: int) -> list[Mail]:
        works = self._pending
        self._pending = []
        outcomes = self._failed
        self._failed = []
        if works:
            outcomes.extend(self._runner.run(works, self._retention, wall_ms))
        return self._mail(outcomes, now_ms)

    def answer(self, key: Key) -> None:
        """Make a step's external call, unless the step was rolled back or already has an answer."""
        pending = self._calls.pending.get(key)
        if pending is None:
            return
        call = call_outside(
            self._operations[pending.command.operation], pending.command, pending.result
        )
        try:
            found = fresh_context().run(_loop().finish, call)
        except BaseException as error:
            # An exception from the app's code counts as a transient failure of this attempt.
            if not is_app_error(error):
                raise
            for work in self._calls.dropped(key):
                reply = call_failed(work.command, ErrorCode.SERVICE_ERROR, describe_failure(error))
                self._failed.append(Handled(work, reply))
        else:
            self._pending.extend(self._calls.answered(key, found))

    def _mail(self, outcomes: list[Handled], now_ms: int) -> list[Mail]:
        by_peer: dict[str, list[Reply]] = {}
        for outcome in outcomes:
            work = outcome.work
            reply = outcome.reply
            if reply is None:
                self._calls.join(work, now_ms)
                continue
            if reply.status is Status.ACK and reply.kind is Kind.ROLLBACK:
                # Requeue the messages that were waiting for a call, so that they see the tombstone.
                self._pending.extend(self._calls.dropped((reply.transaction, reply.step)))
            if work.peer:
                by_peer.setdefault(work.peer, []).append(reply)
        return [
            Mail(peer, encode(ReplyBundle(SCHEMA_VERSION, replies)))
            for peer, replies in by_peer.items()
        ]


@cache
def _loop() -> VirtualTimeLoop:
    return VirtualTimeLoop()


class JournalReader:
    """A `LedgerReader` over a journal."""

    def __init__(self, audit: Callable[..., ServiceAudit], journal: Journal) -> None:
        self._audit = audit
        self._contents = ServiceContents.of(journal)

    def rows(self, transaction: str | None = None) -> Iterator[LedgerRow]:
        for columns in self._contents.rows(transaction):
            row = ledger_row(columns)
            assert row is not None, f"the checksum of ledger row {columns[:2]} does not match"
            if kind_of(row.operation) not in BUILT_IN:
                yield row

    def states(self) -> Iterator[StepState]:
        for transaction, step, operation, state, *_ in self._contents.rows():
            yield StepState(transaction, step, operation, _STATE_NAMES[state])

    def locks(self, transaction: str | None = None) -> Iterator[LockedStep]:
        rows = self._contents.lock_rows(None if transaction is None else [transaction])
        locks = list(map(lock_of, rows))
        assert None not in locks, "the checksum of a lock row does not match"
        for lock in completed(filter(None, locks)):
            yield from locked_steps(lock)

    def audit(self) -> ServiceAudit:
        values = {key: value for key, value, _ in sorted(self._contents.state.values())}
        state = QueryState(values.get, values.keys, paged(self._read_page))
        return self._audit(state, self.rows(), purged=PURGED in self._contents.meta)

    def close(self) -> None:
        """Do nothing: there is no file to close."""

    def _read_page(
        self, prefix: str, after: str | None, limit: int, *, reverse: bool
    ) -> list[tuple[str, bytes]]:
        return [row[:2] for row in self._contents.scan(prefix, after, limit, reverse=reverse)]


def row_history(journal: Journal) -> Iterator[StepState]:
    """Yield every state that any step has had, in the order written."""
    for transaction, step, operation, state in service_tables.ledger_history(journal):
        yield StepState(transaction, step, operation, _STATE_NAMES[state])


def _watched_query(query: Query, watch: Watch) -> Query:
    def run(state: State, request: BaseModel) -> Any:
        call = HandlerCall(
            "query", query.name, transaction="", step="", request=request, result=None
        )
        return watch(call, lambda: query.run(state, request))

    return replace(query, run=run)


def watched(operations: Mapping[str, Operation], watch: Watch) -> dict[str, Operation]:
    """Wrap operations so that every call to a handler that takes the state goes through `watch`."""
    return {
        name: _WatchedOperation(**inner.parts(), inner=inner, watch=watch)
        for name, inner in operations.items()
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class _WatchedOperation(Operation):
    inner: Operation
    watch: Watch

    async def call_external(
        self, command: Command, request: BaseModel, result: BaseModel | None = None
    ) -> Any:
        return await self.inner.call_external(command, request, result)

    def start(self, command: Command, state: State, request: BaseModel, answer: Any) -> Any:
        part = "transact" if self.locks else command.kind.name.lower()
        call = HandlerCall(part, self.name, command.transaction, command.step, request, result=None)
        return self.watch(call, lambda: self.inner.start(command, state, request, answer))

    def finish(self, command: Command, state: State, request: BaseModel, result: BaseModel) -> None:
        part = command.kind.name.lower()
        call = HandlerCall(part, self.name, command.transaction, command.step, request, result)
        self.watch(call, lambda: self.inner.finish(command, state, request, result))
