"""Test benches, which drive one service in memory without Ray, a database or the orchestrator."""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import Any, Self

from msgspec.structs import replace
from pydantic import BaseModel, ValidationError

from raytx.actors.runtime.handler_state.holds import Holds
from raytx.actors.runtime.handler_state.quantities import AmountError
from raytx.actors.runtime.handler_state.state import OperationState, QueryState, RoundState, State
from raytx.actors.runtime.handlers.invocation import RefusedRequest, call_outside, run_handler
from raytx.actors.runtime.handlers.lost_changes import refusing_lost_changes
from raytx.actors.runtime.locking.keys_used import KeysUsed
from raytx.actors.runtime.locking.runner import lock_row
from raytx.actors.runtime.migrations.state_migrations import migrated_copy
from raytx.actors.runtime.queries.query import find_query
from raytx.actors.runtime.steps.changes import applied, hold_of, steps_of
from raytx.actors.runtime.steps.locks import Entry, LockRow, LockSet, LockTable
from raytx.actors.service import NotYet, Operation, Refused, Service
from raytx.actors.sql_service import SqlService
from raytx.app_code.cpu_limit import thread_limit
from raytx.app_code.time_limit import TookTooLongError
from raytx.app_code.user_code import fresh_context
from raytx.application.app_loop import run_on_app_loop
from raytx.application.participant import LedgerRow, ServiceAudit, refuse_in_memory
from raytx.definitions.definition import decode_plain, describe
from raytx.errors import DefiniteError, config_error, invalid_input
from raytx.extras import from_extra
from raytx.hazards.rules import HazardRules
from raytx.storage.postgres.url import find_url
from raytx.storage.tables import ANY_LENGTH
from raytx.values.boxes import unboxed
from raytx.values.codec import Codec, encode_request
from raytx.values.notes import decode_with_types
from raytx.values.parameters import packed
from raytx.wire.messages import Caution, Command, Kind
from raytx.wire.step_names import RESUME

# The kind of message that runs an operation, by the ledger state that it leads to.
_RUN_KINDS = {"PREPARED": Kind.PREPARE, "DONE": Kind.PERFORM}


class ServiceBench:
    """One service with its state and ledger in memory.

    Handlers run through the same code as in a deployment, with the same encoding and limits. An
    `ask_x` or `async def` handler runs to completion on the event loop to which the service's
    asyncio clients are bound, so do not call the bench from a running event loop.

    Unlike a deployment, the bench does not handle retried or late messages. It raises `KeyError` if
    a transaction prepares an operation twice, or commits or rolls back one that is not prepared.

    For a `SerializableService`, `prepare` runs `transact_x`, takes the handler's locks and buffers
    its writes. If another transaction holds one of the locks, `prepare` returns a `NotYet` that
    names the key and the holder, and you may prepare the operation again later. `commit` and
    `rollback` end all operations of the transaction, as in a deployment. A refusal adds no row.

    Args:
        service: the service to test.
        allow: the names of the hazards to accept, as in `App`.

    Attributes:
        state: the service's state; tests may read and write it.
        rows: the ledger rows by (transaction, operation).
    """

    def __init__(self, service: Service, *, allow: Collection[str] = ()) -> None:
        self._check(service)
        self.service = service
        self.state = PlainState()
        self.rows: dict[tuple[str, str], LedgerRow] = {}
        self._payloads: dict[tuple[str, str], tuple[bytes, bytes]] = {}
        self._locks = LockTable(self.state.layer().value)
        self._holds: dict[str, LockRow] = {}
        self._operations: Mapping[str, Operation] = refusing_lost_changes(
            service, service.bound, HazardRules.of(allow, service.name)
        )

    def prepare(self, transaction: str, operation: str, request: Any = ..., *more: Any) -> Any:
        """Prepare an operation.

        Args:
            transaction: any name for the transaction.
            operation: the name of the operation, without `prepare_` or `transact_`.
            request: the handler's first argument, as a model or plain data.
            more: its further arguments.

        Returns:
            The result, or the `Refused` or `NotYet` that the handler returned.

        Raises:
            DefiniteError: E_INVALID_INPUT, naming the field of the request that is wrong;
                E_SERVICE_DEFINITION if the result cannot be stored; E_TOO_LARGE if a step
                of a serializable service uses too many keys or bytes.
        """
        return self._run(transaction, operation, (request, *more), "PREPARED")

    def perform(self, transaction: str, operation: str, request: Any = ..., *more: Any) -> Any:
        """Perform an operation. The arguments, result and errors are the same as for `prepare`."""
        return self._run(transaction, operation, (request, *more), "DONE")

    def hold(self, transaction: str) -> None:
        """Simulate a flow that waits after its steps at a `SerializableService`.

        The transaction's changes stay reserved, as during a real wait. Other transactions see them
        in `state.held`, and a step that needs a reserved key is refused with E_HELD.

        Raises:
            KeyError: the transaction has prepared no `transact_` operation since it last waited.

        Note:
            The transaction's locks are released. It can still prepare, commit and roll back.
        """
        if (entry := self._locks.entries.get(transaction)) is None:
            raise KeyError(f"{transaction} has no prepared transact_ operation to hold")
        hold = hold_of(entry.current_rows(), unsettled=(), read=self.state.layer().value, now_ms=1)
        self._release(transaction)
        self._holds[transaction] = hold
        self._locks.add_hold(hold)

    def commit(self, transaction: str, operation: str) -> Refused | None:
        """Commit a prepared operation.

        Returns:
            The `Refused` that an `async def` handler returned, if any. After a refusal, the
            operation stays prepared.
        """
        return self._finish(transaction, operation, "COMMITTED")

    def rollback(self, transaction: str, operation: str) -> None:
        """Roll back a prepared operation."""
        self._finish(transaction, operation, "ROLLED_BACK")

    def done(self, transaction: str, operation: str, request: Any = ..., *more: Any) -> Any:
        """Prepare an operation, commit it unless it is refused, and return the prepare's result."""
        result = self.prepare(transaction, operation, request, *more)
        if not isinstance(result, Refused | NotYet):
            self.commit(transaction, operation)
        return result

    def query(self, name: str, request: Any = ..., *more: Any) -> Any:
        """Run a query, which sees the committed state and the holds of prepared operations.

        Args:
            name: the name of the query, without `query_`.
            request: the handler's first argument, as a model or plain data.
            more: its further arguments.

        Returns:
            The answer, or the `Refused` that the query returned.

        Raises:
            DefiniteError: E_INVALID_INPUT, naming the invalid field of the request or listing the
                available queries; E_TOO_LARGE.
            TypeError: the query writes, or returns a value that does not match its annotation.
        """
        query = find_query(self.service.bound_queries, self.service.name, name)
        state = self.state.read_only(self._locks.holds)
        payload = _encoded(name, query.request_codec, request, *more)
        return query.ask(state, query.read_request(payload))[0]

    def migrate(self, old: Mapping[str, Any], *, applied: int = 0) -> None:
        """Replace the state with the result of migrating the entries of an earlier version.

        Args:
            old: the keys and values as the earlier code stored them.
            applied: how many of the service's `state_migrations` those entries have had already.

        Raises:
            DefiniteError: E_CONFIG if a migration fails; E_INVALID_INPUT if `applied` is out of
                range.
        """
        name = self.service.name
        migrations = self.service.state_migrations
        if type(applied) is not int or not 0 <= applied < len(migrations):
            raise invalid_input(
                f"applied: must be below {len(migrations)}, the number of the service's "
                f"state_migrations; got {applied!r}"
            )
        before = PlainState()
        before.update(old)
        items = sorted(before.snapshot().items())
        with migrated_copy(name, migrations[applied:], items, ANY_LENGTH, lambda _: None) as new:
            self.state.restore(dict(new.rows("SELECT key, value FROM state")))

    def audit(self, **options: Any) -> ServiceAudit:
        """Run the service's own audit over state and ledger."""
        rows = [self.rows[key] for key in sorted(self.rows)]
        # A locking step is written to the ledger only when its transaction commits or rolls back.
        unfinished = self._locks.entries.keys() | self._holds.keys()
        ended = [row for row in rows if row.transaction not in unfinished]
        return self.service.audit(self.state, iter(ended), **options)

    def _check(self, service: Service) -> None:
        refuse_in_memory([service])

    def _run(self, transaction: str, name: str, arguments: tuple[Any, ...], state: str) -> Any:
        if (transaction, name) in self.rows:
            raise KeyError(f"{name} of {transaction} already has a ledger row")
        operation = self._operations[name]
        payload = _encoded(name, operation.request_codec, *arguments)
        command = Command(
            transaction,
            name,
            _RUN_KINDS[state],
            attempt=1,
            epoch=1,
            operation=name,
            request=payload,
        )
        run = self._transact if operation.locks else self._start
        try:
            return unboxed(fresh_context().run(run, operation, command, state))
        except RefusedRequest as error:
            cause = error.__cause__
            raise (
                cause if isinstance(cause, AmountError) else DefiniteError(*error.args)
            ) from None

    def _start(self, operation: Operation, command: Command, state: str) -> Any:
        request = _read_request(operation, command.request)
        answer = None
        if operation.asks:
            answer = run_on_app_loop(call_outside(operation, command, None))
        result, encoded, _ = run_handler(operation, command, self._new_state(), request, answer)
        if not isinstance(result, NotYet):
            self._add_row(command, state, result, encoded or b"")
        return result

    def _transact(self, operation: Operation, command: Command, state: str) -> Any:
        request = _read_request(operation, command.request)
        if command.kind is not Kind.PREPARE:
            raise KeyError(
                f"{operation.name} is not a perform operation: use `prepare` and `commit`, or "
                "`done`"
            )
        transaction = command.transaction
        locks = self._locks
        committed = self.state.layer()
        locks.committed = committed.value
        entry = locks.entries.get(transaction) or Entry(
            transaction,
            execution=0,
            order=transaction,
            age=(0, "", transaction),
            peer="",
            caution=Caution.ALONE,
            ticket=0,
        )
        if transaction in self._holds and not entry.rows and (waits := self._resume(entry)):
            return waits
        used = KeysUsed(committed, locks, entry, entry.granted, thread_limit())
        try:
            result, encoded, _ = thread_limit().call(
                inf, used.run, operation, command, request, None
            )
        except Exception, TookTooLongError:
            # The failure may be due to another transaction's uncommitted writes. In that case, the
            # step waits for that transaction and runs again.
            if not used.is_speculative:
                raise
            result = None
            encoded = None
        needs = used.needs()
        if waits := self._blocked(entry, needs):
            return waits
        if encoded is not None:
            lock = lock_row(command, encoded, needs, entry, now_ms=1)
            locks.entries[transaction] = entry
            locks.grant(entry, lock, needs, ())
            self._add_row(command, state, result, encoded)
        return result

    def _resume(self, entry: Entry) -> NotYet | None:
        """Lock a transaction's held changes again."""
        hold = self._holds[entry.transaction]
        resume = replace(hold, row=replace(hold.row, step=RESUME, operation=RESUME))
        if (waits := self._blocked(entry, LockSet.of(resume))) is None:
            self._locks.entries[entry.transaction] = entry
            self._locks.grant(entry, resume, LockSet.of(resume), ())
        return waits

    def _blocked(self, entry: Entry, needs: LockSet) -> NotYet | None:
        locks = self._locks
        conflicts = locks.conflicts(entry, needs)
        if (
            blocker := locks.quantity_blocker(entry, needs)
            or locks.amount_blocker(entry, entry.granted.joined(needs).stake)
            or locks.blocker(entry, conflicts)
        ):
            holder = blocker.entry.transaction
            return NotYet(f"waits for a lock on {blocker.key!r}, which {holder} holds")
        return None

    def _release(self, transaction: str) -> None:
        if (hold := self._holds.pop(transaction, None)) is not None:
            self._locks.remove_hold(hold)
        if (entry := self._locks.entries.get(transaction)) is not None:
            self._locks.remove(entry)
        self._locks.settle()

    def _finish_locking(self, transaction: str, name: str, state: str) -> None:
        if (was := self.rows[transaction, name].state) not in ("PREPARED", state):
            raise KeyError(f"{name} of {transaction} is {was}, not PREPARED")
        entry = self._locks.entries.get(transaction)
        hold = self._holds.get(transaction)
        rows = [hold] if hold else []
        if entry:
            rows = entry.current_rows()
        if state == "COMMITTED" and rows:
            layer = self.state.layer()
            changes = entry.granted if entry else LockSet.of(rows[0])
            layer.writes.update(applied(changes, layer.value))
        for lock in steps_of(rows):
            if (row := self.rows.get((transaction, lock.row.step))) is not None:
                self.rows[transaction, lock.row.step] = replace(row, state=state, finished_ms=1)
        self._release(transaction)

    def _add_row(self, command: Command, state: str, result: Any, encoded: bytes) -> None:
        transaction = command.transaction
        name = command.step
        refused = isinstance(result, Refused)
        self._payloads[transaction, name] = command.request, encoded
        self.rows[transaction, name] = LedgerRow(
            transaction=transaction,
            step=name,
            operation=name,
            state="REFUSED" if refused else state,
            request=decode_plain(command.request),
            result=decode_with_types(encoded),
            code=result.code if refused else "",
            message=result.message if refused else "",
            attempts=1,
            prepared_ms=1,
            finished_ms=0,
        )

    def _finish(self, transaction: str, name: str, state: str) -> Refused | None:
        if self.service.raytx_kind.locks:
            self._finish_locking(transaction, name, state)
            return None
        row = self.rows[transaction, name]
        if row.state != "PREPARED":
            raise KeyError(f"{name} of {transaction} is {row.state}, not PREPARED")
        operation = self._operations[name]
        kind = Kind.COMMIT if state == "COMMITTED" else Kind.ROLLBACK
        command = Command(transaction, name, kind, attempt=1, epoch=1, operation=name)
        sent, returned = self._payloads[transaction, name]
        if operation.is_async:
            call = call_outside(operation, replace(command, request=sent), returned)
            refused: Refused | None = fresh_context().run(run_on_app_loop, call)
            if refused is not None:
                return refused
        else:
            request = operation.read_stored_request(sent)
            result = operation.read_result(returned)
            scratch = self._new_state()
            fresh_context().run(operation.finish, command, scratch, request, result)
            scratch.merge()
        self.rows[transaction, name] = replace(row, state=state, finished_ms=1)
        return None

    def _new_state(self) -> OperationState:
        return OperationState(self.state.layer())


class PlainState(OperationState):
    """A service's state as its handlers see it.

    Each read returns a fresh copy, so modifying a value has no effect until you assign the value
    back to its key.
    """

    def __init__(self) -> None:
        self._stored_nothing = RoundState(lambda _key: None, tuple)
        super().__init__(self._stored_nothing)

    def snapshot(self) -> dict[str, bytes]:
        """Return every value, encoded."""
        return {key: value for key, value in self._writes.items() if value is not None}

    def restore(self, values: dict[str, bytes]) -> None:
        """Restore the state from a snapshot."""
        self._writes = dict(values)
        self._index = None

    def read_only(self, holds: Holds | None = None) -> State:
        """Return the state as a query sees it."""
        layer = self.layer()
        return QueryState(layer.value, layer.keys, layer.scan, holds)

    def layer(self) -> RoundState:
        """Return a `RoundState` on top of the current values."""
        if self._index is None:
            self._index = []
        return self._stored_nothing.layered(self._writes, self._index)


def _encoded(name: str, codec: Codec, *arguments: Any) -> bytes:
    try:
        codec, request = packed(codec, *arguments)
    except ValueError as error:
        raise invalid_input(f"{name} {error}") from None
    try:
        return encode_request(request, (codec,))
    except ValueError as error:
        raise invalid_input(f"the request cannot be sent: {error}") from None


def _read_request(operation: Operation, payload: bytes) -> BaseModel:
    try:
        return operation.read_request(payload)
    except ValidationError as error:
        raise invalid_input(describe(error)) from None


class SqlServiceBench(ServiceBench):
    """A `ServiceBench` on the app's tables. Leaving its `with` block undoes all writes.

    Handlers have the savepoints, timeouts and settings of a deployment. The ledger is in memory.

    Args:
        service: the service to test.
        url: the URL of a database, `postgresql://...`. raytx creates nothing in it.

    Attributes:
        db: the handlers' connection; tests may create, write and read tables with it.

    Raises:
        DefiniteError: E_CONFIG or E_DATA_DIR if an argument is invalid.
        IndefiniteError: E_UNREACHABLE if the server does not answer.
    """

    def __init__(self, service: SqlService, url: str) -> None:
        with from_extra("postgres", "SqlServiceBench"):
            from raytx.actors.runtime.sql.sql_runner import Savepoint, with_connection  # noqa: PLC0415 - psycopg is an extra
            from raytx.storage.app_sql import Timeouts  # noqa: PLC0415 - psycopg is an extra
            from raytx.storage.postgres.app_transaction import begin_test  # noqa: PLC0415 - psycopg is an extra

        super().__init__(service)
        found = find_url(url)
        if found is None:
            raise config_error("url: name a database, postgresql://...")
        timeouts = Timeouts(service.lock_timeout_ms, service.statement_timeout_ms)
        self._transaction = begin_test(found, timeouts)
        self.db = self._transaction.connection.driver
        self._operations = with_connection(service.bound)
        self._savepoint_state = partial(
            Savepoint, transaction=lambda: self._transaction, timeouts_after=lambda _: timeouts
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Undo all writes, and close the connection."""
        self._transaction.rollback()
        self.db.close()

    def query(self, name: str, request: Any = ..., *more: Any) -> Any:
        """See `ServiceBench`; a query that writes raises psycopg's error."""
        query = find_query(self.service.bound_queries, self.service.name, name)
        payload = _encoded(name, query.request_codec, request, *more)
        return self._read(query.ask, query.read_request(payload))[0]

    def audit(self, **options: Any) -> ServiceAudit:
        """Run the service's own audit over its tables and the ledger."""
        rows = iter([self.rows[key] for key in sorted(self.rows)])
        found: ServiceAudit = self._read(partial(self.service.audit, **options), rows)
        return found

    def _check(self, service: Service) -> None:
        if not isinstance(service, SqlService):
            raise config_error(f"service: {service!r} is not a SqlService: use ServiceBench")

    def _run(self, transaction: str, name: str, arguments: tuple[Any, ...], state: str) -> Any:
        with self._savepoint():
            return super()._run(transaction, name, arguments, state)

    def _finish(self, transaction: str, name: str, state: str) -> Refused | None:
        with self._savepoint():
            return super()._finish(transaction, name, state)

    def _new_state(self) -> OperationState:
        return self._savepoint_state(self.state.layer())

    def _read(self, read: Callable[..., Any], argument: Any) -> Any:
        with self._savepoint():
            self.db.execute("SET TRANSACTION READ ONLY")
            return self._transaction.call(read, argument)

    @contextmanager
    def _savepoint(self) -> Iterator[None]:
        """Undo the writes of a `with` block, unless the block keeps them explicitly.

        Writes that the test made before the block are kept.
        """
        try:
            self._transaction.reread_constraints()
            self._transaction.keep()
            yield
        finally:
            self._transaction.undo()
