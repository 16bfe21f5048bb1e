"""Begins the transaction of an envelope, keeps it open for later ones if asked, and prepares it."""

import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from . import receipts
from .blocked_loop import BlockedLoopError
from .database import (
    CONFLICT_STATES,
    ENDED,
    Connection,
    Connections,
    Database,
    EndedError,
    Loop,
    Ready,
)
from .decisions import Decisions, Undecided
from .envelope import (
    HEARTBEAT,
    Answer,
    CannotJoinError,
    Envelope,
    Outcome,
    Prepare,
    Reason,
    Response,
    RuinedError,
)
from .inner_requests import Budget, OverdueError
from .lending.app_errors import UnsupportedCodeError
from .lending.drivers.driver_errors import database_error, text_of
from .lending.drivers.psycopg_names import Error, TransactionStatus
from .lending.escapes import EscapedWriteError
from .lending.savepoints.own_sql import literal
from .mailbox import ExpiredError, Mailbox
from .outside_effects import OutsideEffects
from .reception import Reception
from .reports import LOGGER, app_line
from .transaction import Call, Transaction

# Sends a part of the response at once. Only the first part's status and headers count.
Emit = Callable[[Response], None]

# The name is taken, or all of `max_prepared_transactions` are in use.
_BUSY_STATES: Final = (*CONFLICT_STATES, "42710", "53200")
# PREPARE does not support something that the app has used, or a deferred constraint is violated.
_APP_FAULTS: Final = ("0A", "23", "P0")
_UNKNOWN_SAVEPOINT: Final = "3B001"
_EXPIRED: Final = (
    "the flow has occupied one of the app's workers for longer than `open_timeout_ms` or Join's "
    "`duration_ms_max`: raise that limit, or write later in the flow"
)
_BLOCKS_LOOP: Final = (
    "the app runs a synchronous driver on its event loop, where one waiting request would stop a "
    "flow with `stays_open`: declare such endpoints and dependencies with `def`, not `async def`"
)
_UNPREPARABLE: Final = (
    "the database cannot prepare the transaction: {}. A request in a flow must satisfy its "
    "deferred constraints, and cannot use NOTIFY, LISTEN or temporary tables"
)


@dataclass(slots=True)
class Server:
    """What the web server provides for one HTTP request."""

    call: Call
    emit: Emit
    loop: Loop = None
    ready: Ready = None
    # Once the response is a stream: the claim of the envelope that awaits its answer, or 0.
    claim: int | None = None
    effects: OutsideEffects | None = None


class Participant:
    """Its methods block, and may be called from several threads, but not from the event loop."""

    def __init__(self, database: Database, reception: Reception, duration_ms_max: int) -> None:
        self._database = database
        self._connections = Connections(database)
        self._decisions = Decisions(database, self._connections)
        self._reception = reception
        self._duration_ms_max = duration_ms_max

    def answer(self, envelope: Envelope, server: Server) -> Response:
        """Return the response, or the rest of it."""
        envelope = replace(envelope, timeout_ms=min(envelope.timeout_ms, self._duration_ms_max))
        if envelope.lists_effects:
            server.effects = OutsideEffects()
            server.call = partial(server.effects.recorded, server.call)
        try:
            answer = self._answer(envelope, server)
        except BlockedLoopError as error:
            self._connections.warnings.add(str(error))
            answer = Answer(Outcome.CONFLICT, str(error))
        except ExpiredError:
            answer = Answer(Outcome.ERROR, _EXPIRED, reason=Reason.EXPIRED)
        except Exception as error:  # noqa: BLE001 - every failure has an outcome
            answer = _failure(error)
        if server.claim is None:
            return self._reported(answer, server).as_response(envelope.claim)
        return self._reported(answer, server).as_event(server.claim)

    def close(self) -> None:
        self._decisions.wait()
        self._connections.close()

    def _reported(self, answer: Answer, server: Server) -> Answer:
        if answer.outcome in (Outcome.REFUSED, Outcome.ERROR) and not answer.reason:
            LOGGER.warning("a request could not join its flow: %s", answer.message)
        effects = server.effects.take() if server.effects else ()
        return replace(answer, warnings=self._connections.warnings.texts, effects=effects)

    def _answer(self, envelope: Envelope, server: Server) -> Answer:
        budget = self._budget(envelope)
        connection, is_claimed = self._connections.take(server.loop, partial(_begin, envelope))
        connection.ready = server.ready
        try:
            if not is_claimed:
                return Answer(Outcome.UNCLAIMED, "nobody holds the claim in the app's database")
            return self._serve(connection, envelope, server, budget)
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

    def _serve(
        self, connection: Connection, envelope: Envelope, server: Server, budget: Budget
    ) -> Answer:
        outside = partial(self._outside, server.loop)
        mailbox = None
        if envelope.open and envelope.prepare:
            end_s = time.monotonic() + min(envelope.open.timeout_ms, self._duration_ms_max) / 1_000
            mailbox = Mailbox(connection, outside, envelope.prepare, self._reception.secrets, end_s)
        transaction = Transaction(self._database, connection, envelope, server.call)
        answer = self._run(transaction, envelope, budget)
        # A read needs no worker. It is prepared too, because only that reveals a pending NOTIFY.
        stays = answer.outcome is Outcome.OPEN and not answer.is_read
        while stays and mailbox and envelope.open:
            server.claim = envelope.claim
            server.emit(self._reported(answer, server).as_event(envelope.claim))
            server.claim = 0
            if (body := mailbox.after(envelope, partial(server.emit, HEARTBEAT))) is None:
                return Answer(Outcome.UNCLAIMED, "raytx has given the transaction up")
            envelope, refusal = self._reception.admit_later(body)
            budget = self._budget(envelope)
            server.claim = envelope.claim
            transaction.keep_only(envelope.kept)
            answer = refusal or self._run_later(transaction, envelope, budget)
        if envelope.prepare is None or answer.outcome is not Outcome.OPEN:
            return answer
        self._prepare(connection, envelope.prepare, budget, transaction.missed_work.callbacks())
        return replace(answer, outcome=Outcome.PREPARED)

    def _run(self, transaction: Transaction, envelope: Envelope, budget: Budget) -> Answer:
        self._check_loop(envelope)
        answer = transaction.run(envelope, budget)
        self._check_loop(envelope)
        return answer

    def _run_later(self, transaction: Transaction, envelope: Envelope, budget: Budget) -> Answer:
        """A failure undoes only this envelope, unless it has ruined the transaction."""
        try:
            answer = self._run(transaction, envelope, budget)
        except BlockedLoopError:
            raise
        except Exception as error:
            answer = _failure(error)
            if answer.outcome is Outcome.ERROR or _has_ruined_transaction(error):
                raise
        if answer.outcome is not Outcome.OPEN:
            transaction.keep_only(envelope.kept)
        return answer

    def _check_loop(self, envelope: Envelope) -> None:
        if envelope.open and self._database.blocks_loop:
            raise RuinedError(_BLOCKS_LOOP)

    def _budget(self, envelope: Envelope) -> Budget:
        return Budget(self._reception.bytes_max, min(envelope.timeout_ms, self._duration_ms_max))

    def _outside(self, loop: Loop, statements: str) -> list[list[str]]:
        def run(connection: Connection) -> list[list[str]]:
            rows = connection.link.rows(f"BEGIN ISOLATION LEVEL READ COMMITTED; {statements}")
            connection.link.rows("COMMIT")
            return rows

        connection, found = self._connections.take(loop, run)
        self._connections.give_back(connection)
        return found

    def _prepare(
        self,
        connection: Connection,
        prepare: Prepare,
        budget: Budget,
        callbacks: list[Callable[[], object]],
    ) -> None:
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
        return Answer(Outcome.REFUSED, error.describe(app_line(error.stack)))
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


def _has_ruined_transaction(error: Exception) -> bool:
    cause = database_error(error)
    has_lost_savepoint = cause is not None and cause.sqlstate == _UNKNOWN_SAVEPOINT
    return has_lost_savepoint or isinstance(error, EndedError | RuinedError)


def _is_second_receipt(error: Error) -> bool:
    return error.sqlstate == "23505" and "raytx_receipts" in text_of(error)
