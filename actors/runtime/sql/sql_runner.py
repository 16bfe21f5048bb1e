"""Runs a `SqlService`: a round is one PostgreSQL transaction, and a step is one savepoint."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial, wraps
from typing import Any, Final, Protocol, cast

from raytx.actors.runtime.handler_state.state import OperationState, RoundState
from raytx.actors.runtime.handlers.operation import Operation, with_wrapped_handlers
from raytx.actors.runtime.handlers.passing_errors import error_reply
from raytx.actors.runtime.providers.provider import Provider
from raytx.actors.runtime.queries.query import Query, bind_queries
from raytx.actors.runtime.queries.query_server import QUERY_S_MAX
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Key, Retention, answer
from raytx.actors.runtime.steps.work import Handled, Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.app_code.user_code import describe_failure
from raytx.definitions.service_kind import ServiceKind
from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.app_sql import Timeouts, TransactionLostError, TransactionMisusedError
from raytx.storage.postgres.app_tables import AppTables
from raytx.storage.postgres.app_transaction import AppTransaction, is_conflict
from raytx.storage.postgres.tables import RETRY_S_MAX, RETRY_S_MIN
from raytx.wire.messages import Reply

# After a lock timeout, steps do not wait for locks for this many times `lock_timeout_ms`.
NO_WAIT_FACTOR: Final = 10
# The shortest possible `lock_timeout`, since 0 disables the timeout.
NO_WAIT_MS: Final = 1
# If the connection is lost this many times during one step, that step is assumed to be the cause.
LOSSES_MAX: Final = 2
# This timeout is shorter than the query time limit, so that the server cancels a slow statement
# before the connection has to be closed.
QUERY_STATEMENT_MS_MAX: Final = int(QUERY_S_MAX * 900)


class SqlLimits(Protocol):
    """The class attributes of a `SqlService`."""

    name: str
    lock_timeout_ms: int
    statement_timeout_ms: int
    batch_max: int
    raytx_kind: ServiceKind


class SqlRoundRunner(RoundRunner):
    """Runs the rounds of a `SqlService`, on `AppTables` and operations from `with_connection`."""

    def __init__(
        self,
        service: SqlLimits,
        operations: Mapping[str, Operation],
        store: Store,
        provider: Provider | None = None,
    ) -> None:
        super().__init__(service.name, operations, store, provider)
        self.batch_max = service.batch_max
        self._state_of = self._new_savepoint
        self._tables = cast("AppTables", store.tables)
        self._usual = Timeouts(service.lock_timeout_ms, service.statement_timeout_ms)
        # The round's start, and the period in which steps do not wait for locks, in Unix ms.
        self._now_ms = 0
        self._no_wait_ms = range(0)
        self._savepoint: Savepoint | None = None
        # These two attributes count how often the database transaction was lost during each step of
        # this round, and list the steps that are skipped as a result.
        self._losses: Counter[Key] = Counter()
        self._left_out: dict[Key, Reply] = {}

    def run(
        self, works: Iterable[Work], retention: Retention, now_ms: int, *, admitting: bool = True
    ) -> list[Handled]:
        """See `RoundRunner`. If the database transaction is lost, the round runs again."""
        works = list(works)
        pause_s = 0.0
        self._losses = Counter()
        self._now_ms = now_ms
        self._left_out = {}
        while True:
            blamed = self._losses.total()
            try:
                return super().run(works, retention, now_ms, admitting=admitting)
            except TransactionLostError:
                self._store.rollback()
            if self._losses.total() == blamed:
                # The commit failed. Pause before retrying, because commits will keep failing while
                # the server's disk is full.
                time.sleep(pause_s)
                pause_s = min(max(2 * pause_s, RETRY_S_MIN), RETRY_S_MAX)
            self.reload()

    def why_no_snapshots(self) -> str:
        return "it is a SqlService, whose data is in the app's own tables"

    def _handle(self, work: Work, this_round: Any, runs: Any) -> Reply | None:
        command = work.command
        key = (command.transaction, command.step)
        if failed := self._left_out.get(key):
            return answer(command, failed.status, failed.code, failed.message)
        try:
            reply = super()._handle(work, this_round, runs)
            self._undo_unless_kept()
        except TransactionLostError as error:
            self._losses[key] += 1
            if self._losses[key] >= LOSSES_MAX or isinstance(error, TransactionMisusedError):
                text = f"the {command.kind.name.lower()} of step {command.step!r} {error}"
                self._left_out[key] = super()._failed(work, type(error)(text))
            raise
        finally:
            self._savepoint = None
        return reply

    def _new_savepoint(self, this_round: RoundState) -> OperationState:
        self._savepoint = Savepoint(
            this_round, partial(self._tables.transaction, self._timeouts()), self._timeouts_after
        )
        return self._savepoint

    def _undo_unless_kept(self) -> None:
        savepoint = self._savepoint
        if savepoint is None or savepoint.unsettled is None:
            return
        savepoint.unsettled.timeouts = self._timeouts_after(savepoint.began_s)
        savepoint.unsettled.undo()

    def _timeouts_after(self, began_s: float) -> Timeouts:
        """Return the timeouts to use after a handler that started at this monotonic time."""
        # Detect a lock timeout from the elapsed time, since the handler may have caught the error.
        if (time.monotonic() - began_s) * 1_000 >= self._usual.lock_ms:
            self._stop_waiting()
        return self._timeouts()

    def _failed(self, work: Work, error: BaseException) -> Reply:
        if is_conflict(error):
            if self._now_ms in self._no_wait_ms:
                # The first conflict has already been logged, so do not log this one.
                return error_reply(work.command, error, describe_failure(error))
            self._stop_waiting()
        return super()._failed(work, error)

    def _stop_waiting(self) -> None:
        self._no_wait_ms = range(self._now_ms, self._now_ms + NO_WAIT_FACTOR * self._usual.lock_ms)

    def _timeouts(self) -> Timeouts:
        waits = self._now_ms not in self._no_wait_ms
        return self._usual if waits else self._usual._replace(lock_ms=NO_WAIT_MS)


def with_connection(operations: Mapping[str, Operation]) -> dict[str, Operation]:
    """Wrap a `SqlService`'s operations in the form that `SqlRoundRunner` calls."""
    return with_wrapped_handlers(operations, lambda handler: partial(_in_savepoint, handler))


def queries_on(tables: AppTables, service: SqlLimits) -> Mapping[str, Query]:
    """Return a service's queries, which receive a read-only transaction instead of a state."""
    statement_ms = service.statement_timeout_ms
    if service.raytx_kind is not ServiceKind.DATABASE:
        # Only the queries of a `SqlService` hold up its steps.
        statement_ms = min(statement_ms, QUERY_STATEMENT_MS_MAX)
    timeouts = Timeouts(service.lock_timeout_ms, statement_ms)

    def bind(query: Query) -> Query:
        @wraps(query.run)
        def run(_state: object, request: object) -> Any:
            try:
                return tables.read(timeouts, query.run, request)
            except TransactionLostError as error:
                # The client retries after E_NOT_READY.
                raise DefiniteError(ErrorCode.NOT_READY, f"query_{query.name} {error}") from None

        return replace(query, run=run)

    queries = bind_queries(service)
    queries.update({name: bind(query) for name, query in queries.items()})
    return queries


class Savepoint(OperationState):
    """Takes the place of the state for one step of a `SqlService`.

    `unsettled` holds the database transaction from the moment a handler is called until the
    handler's writes are kept. `began_s` is the monotonic time at which the handler was called.
    """

    def __init__(
        self,
        this_round: RoundState,
        transaction: Callable[[], AppTransaction],
        timeouts_after: Callable[[float], Timeouts],
    ) -> None:
        super().__init__(this_round)
        self._transaction = transaction
        self._timeouts_after = timeouts_after
        self.unsettled: AppTransaction | None = None
        self.began_s = 0.0

    def call(self, handler: Callable[..., Any], *arguments: Any) -> Any:
        self.unsettled = self._transaction()
        self.began_s = time.monotonic()
        return self.unsettled.call(handler, *arguments)

    def merge(self) -> None:
        if self.unsettled is not None:
            self.unsettled.timeouts = self._timeouts_after(self.began_s)
            self.unsettled.keep()
            self.unsettled = None


def _in_savepoint(handler: Callable[..., Any], savepoint: Savepoint, *arguments: Any) -> Any:
    return savepoint.call(handler, *arguments)
