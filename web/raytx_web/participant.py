"""Runs the requests of an envelope in one database transaction, and prepares it."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from . import footprint, receipts
from .blocked_loop import BlockedLoopError
from .cookies import Cookies
from .database import CONFLICT_STATES, ENDED, Connection, Connections, Database, Loop, Ready
from .decisions import Decisions, Undecided
from .envelope import (
    Answer,
    CannotJoinError,
    ConflictError,
    Envelope,
    Outcome,
    Prepare,
    Reason,
    Request,
    Response,
)
from .idempotency_keys import KeyedWrites
from .inner_requests import Budget, OverdueError
from .lending.app_errors import UnsupportedCodeError
from .lending.driver_errors import database_error, text_of
from .lending.escapes import EscapedWriteError
from .lending.loan import Loan
from .lending.own_sql import literal
from .lending.psycopg_names import Error, TransactionStatus
from .lending.watched_threads import watching
from .references import resolved
from .reports import LOGGER, app_line

# Runs one request through the app, and returns when the app has finished.
Call = Callable[[Request, Budget, Loan], Response]

# The name is taken, or all of `max_prepared_transactions` are in use.
_BUSY_STATES: Final = (*CONFLICT_STATES, "42710", "53200")
# PREPARE does not support something that the app has used, or a deferred constraint is violated.
_APP_FAULTS: Final = ("0A", "23", "P0")
_UNKNOWN_SAVEPOINT: Final = "3B001"
_SERVER_ERROR: Final = 500
_UNUSED: Final = (
    "{} has succeeded without using the database that Join has received, so an abort could not "
    "undo it: check Join's `engine` or `alias`, or call this endpoint from an HttpService"
)
_UNPREPARABLE: Final = (
    "the database cannot prepare the transaction: {}. A request in a flow must satisfy its "
    "deferred constraints, and cannot use NOTIFY, LISTEN or temporary tables"
)


class Participant:
    """Its methods block, and may be called from several threads, but not from the event loop."""

    def __init__(self, database: Database, bytes_max: int, duration_ms_max: int) -> None:
        self._database, self._connections = database, Connections(database)
        self._decisions = Decisions(database, self._connections)
        self._bytes_max, self._duration_ms_max = bytes_max, duration_ms_max

    def answer(self, envelope: Envelope, call: Call, loop: Loop, ready: Ready = None) -> Response:
        envelope = replace(envelope, timeout_ms=min(envelope.timeout_ms, self._duration_ms_max))
        try:
            answer = self._answer(envelope, call, loop, ready)
        except BlockedLoopError as error:
            self._connections.warnings.add(str(error))
            answer = Answer(Outcome.CONFLICT, str(error))
        except Exception as error:  # noqa: BLE001 - every failure has an outcome
            answer = _failure(error)
        if answer.outcome in (Outcome.REFUSED, Outcome.ERROR) and not answer.reason:
            LOGGER.warning("a request could not join its flow: %s", answer.message)
        answer = replace(answer, warnings=self._connections.warnings.texts)
        return answer.as_response(envelope.claim)

    def close(self) -> None:
        self._decisions.wait()
        self._connections.close()

    def _answer(self, envelope: Envelope, call: Call, loop: Loop, ready: Ready) -> Answer:
        budget = Budget(self._bytes_max, envelope.timeout_ms)
        connection, is_claimed = self._connections.take(loop, partial(_begin, envelope))
        connection.ready = ready
        try:
            if not is_claimed:
                return Answer(Outcome.UNCLAIMED, "nobody holds the claim in the app's database")
            return self._outcome(connection, envelope, call, budget)
        except OverdueError:
            # One of the app's threads may still be using it.
            connection.close()
            raise
        except BaseException:
            # The app may have ended the transaction, and left the session read-only.
            if connection.link.status() is TransactionStatus.IDLE:
                connection.close()
            raise
        finally:
            if connection.link.status() in (TransactionStatus.INTRANS, TransactionStatus.INERROR):
                connection.rollback()
            self._connections.give_back(connection)

    def _outcome(
        self, connection: Connection, envelope: Envelope, call: Call, budget: Budget
    ) -> Answer:
        link, responses = connection.link, list[Response]()
        try:
            self._run_all(connection, envelope, call, budget, responses)
        except ConflictError as error:
            return Answer(Outcome.CONFLICT, str(error))
        except CannotJoinError as error:
            if error.reason is None:
                raise
            return Answer(Outcome.REFUSED, str(error), responses=responses, reason=error.reason)
        if envelope.prepare is None:
            return Answer(Outcome.ROLLED_BACK, responses=responses)
        has_written = link.status() is TransactionStatus.INTRANS and footprint.has_written(link)
        if not all(one.is_success for one in responses):
            return Answer(Outcome.ROLLED_BACK, responses=responses, has_written=has_written)
        # A read is prepared too, because only PREPARE reveals a pending NOTIFY.
        is_read = not (has_written or connection.callbacks or footprint.has_locks(link))
        self._prepare(connection, envelope.prepare, budget)
        return Answer(Outcome.PREPARED, responses=responses, is_read=is_read)

    def _run_all(
        self,
        connection: Connection,
        envelope: Envelope,
        call: Call,
        budget: Budget,
        responses: list[Response],
    ) -> None:
        """Append to `responses`, up to the first that is not 2xx."""
        documents, cookies, keys, is_used = dict[int, object](), Cookies(), None, False
        if envelope.prepare and envelope.checks_keys:
            outside = partial(self._outside, connection.loop)
            keys = KeyedWrites(connection.link, envelope.prepare, outside)
        for position, given in enumerate(envelope.requests):
            connection.enter(position)
            loan, request = (
                connection.new_loan(),
                cookies.added_to(resolved(given, responses, documents)),
            )
            run = partial(self._run, loan, partial(call, request, budget))
            responses.append(response := keys.checked(given, run) if keys else run())
            is_used |= loan.is_used
            if not response.is_success:
                return
            cookies.note(request, response)
        write = next((one for one in envelope.requests if not one.is_read), None)
        if write and not is_used:
            reason = None if connection.callbacks else Reason.UNUSED
            raise CannotJoinError(_UNUSED.format(write), reason)

    def _outside(self, loop: Loop, statements: str) -> list[list[str]]:
        connection, rows = self._connections.take(loop, lambda one: one.link.rows(statements))
        self._connections.give_back(connection)
        return rows

    def _run(self, loan: Loan, call: Callable[[Loan], Response]) -> Response:
        def handle() -> Response:
            with self._database.lending(loan):
                response: Response = watching(loan, call, loan)
            if response.is_success and not (loan.orm or loan.failure):
                with loan.link.turn():
                    loan.savepoints.finish()
            return response

        try:
            response = loan.run(handle, lambda response: response.is_success)
        finally:
            # A thread that the request has left behind may be in the middle of a statement.
            with loan.link.turn():
                pass
        if loan.link.status() is TransactionStatus.IDLE:
            raise CannotJoinError(ENDED)
        # The app has probably turned this error into its own response.
        if response.status >= _SERVER_ERROR and loan.savepoints.conflict:
            raise loan.savepoints.conflict
        return response

    def _prepare(self, connection: Connection, prepare: Prepare, budget: Budget) -> None:
        callbacks = connection.callbacks
        xid = receipts.current_xid(connection.link) if callbacks else 0
        if connection.ready:
            connection.ready(connection.link)
        budget.spend(0)
        try:
            connection.prepare(prepare.name, receipts.insertion(prepare))
        except Error as error:
            if (error.sqlstate or "").startswith(_APP_FAULTS) and not _is_second_receipt(error):
                message = _UNPREPARABLE.format(text_of(error)) + connection.triggers.advice()
                raise CannotJoinError(message) from None
            raise
        if callbacks:
            self._decisions.watch(Undecided(prepare, xid, connection.loop, callbacks))


def _begin(envelope: Envelope, connection: Connection) -> bool:
    """Begin the transaction, and return whether raytx is waiting for it."""
    settings = {
        "application_name": literal(envelope.session),
        "lock_timeout": envelope.lock_timeout_ms,
        "statement_timeout": envelope.timeout_ms,
        "idle_in_transaction_session_timeout": envelope.timeout_ms,
    }
    own = "; ".join(f"SET LOCAL {name} = {value}" for name, value in settings.items())
    claim = f"SELECT pg_try_advisory_xact_lock_shared({envelope.claim:d})"
    return connection.link.rows(f"{connection.opening(own)}; {claim}") == [["f"]]


def _failure(error: Exception) -> Answer:
    if isinstance(error, UnsupportedCodeError):
        return Answer(Outcome.REFUSED, f"{error}{app_line(error.stack)}")
    if isinstance(error, CannotJoinError | EscapedWriteError):
        return Answer(Outcome.REFUSED, str(error))
    if isinstance(error, OverdueError):
        return Answer(Outcome.ERROR, str(error))
    if (cause := database_error(error)) is None:
        LOGGER.error("the middleware has failed", exc_info=error)
        return Answer(Outcome.ERROR, f"the middleware raised {type(error).__name__}: see its log")
    if cause.sqlstate == _UNKNOWN_SAVEPOINT:
        return Answer(Outcome.REFUSED, ENDED)
    is_busy = cause.sqlstate in _BUSY_STATES or _is_second_receipt(cause)
    return Answer(
        Outcome.CONFLICT if is_busy else Outcome.ERROR, text_of(cause), cause.sqlstate or ""
    )


def _is_second_receipt(error: Error) -> bool:
    return error.sqlstate == "23505" and "raytx_receipts" in text_of(error)
