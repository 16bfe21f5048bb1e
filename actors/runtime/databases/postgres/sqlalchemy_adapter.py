"""Runs a handler's SQLAlchemy code in its step's database transaction.

SQLAlchemy believes that it opens connections, and runs transactions on them. During a step, the
service's engine gets `LentConnection`s instead. A service that names no engine gets one from raytx.
"""

import sys
import threading
from collections.abc import Callable
from functools import cache, partial, wraps
from inspect import isawaitable
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

import psycopg
from psycopg.types import TypeInfo
from psycopg.types.hstore import register_hstore
from sqlalchemy import Connection, Engine, NullPool, create_engine, event
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only

from raytx.actors.runtime.databases.adapters.dropped_writes import report_dropped_writes
from raytx.actors.runtime.databases.adapters.errors import without_values
from raytx.actors.runtime.databases.adapters.handler_loop import with_time_limit
from raytx.actors.runtime.databases.adapters.lender import SQL_SERVICE
from raytx.actors.runtime.databases.adapters.orm_objects import load_objects, objects_in
from raytx.actors.runtime.handlers.operation import NotYet, Refused
from raytx.app_code.user_code import app_line
from raytx.hazards.rules import Hazard
from raytx.lending import patches
from raytx.lending.app_errors import whole_stack
from raytx.lending.drivers.driver_errors import unwrapped
from raytx.lending.engine_links import EngineLink
from raytx.lending.link import PsycopgLink
from raytx.lending.loan import HAS_RETURNED, LOAN, Loan
from raytx.lending.orms.sqlalchemy_connection import LentConnection, mutex_of
from raytx.lending.orms.sqlalchemy_sessions import JoinedSessions, hook_into_sqlalchemy
from raytx.lending.savepoints.app_savepoints import SharedSavepoints
from raytx.lending.watched_threads import WATCHED
from raytx.telemetry.event_log import log_event

# An engine holds the cache of compiled statements, and what it has learned about its database.
_ENGINES: Final[WeakKeyDictionary[psycopg.Connection[Any], Engine]] = WeakKeyDictionary()
_INSTALLING: Final = threading.Lock()
_DROPPED: Final = (
    "a session with bind=db.connection() was closed without a commit, so its writes were undone{}: "
    "call its commit() or rollback()"
)


def call_with(kind: type, db: Any, handler: Callable[[Any], Any]) -> Any:
    """Call a handler with a session or connection of this class, in place of the step's `db`."""
    install_hooks()
    if (loan := LOAN.get()) is not None:
        with loan.for_orm():
            loan.orm = loan.orm or StepSessions(loan)
            return loan.link.call(partial(loan.orm.call, kind, handler))
    link = PsycopgLink(db)
    loan = Loan(SQL_SERVICE, link, SharedSavepoints(link))
    if (watched := WATCHED.get()) and watched.link.driver is db:
        loan.lender = watched.lender
        loan.warn = watched.warn
    try:
        with without_values():
            return loan.run(partial(call_with, kind, db, handler), _is_kept)
    except DBAPIError as error:
        # A `SqlService` recognizes lock timeouts and lost connections by psycopg's errors.
        raise unwrapped(error) from None


def install_hooks() -> None:
    """Hook into all pools and sessions. The hooks do nothing outside a step."""
    hook_into_sqlalchemy(StepSessions)
    with _INSTALLING:
        _watch_bound_sessions()


class StepSessions(JoinedSessions):
    """The sessions and connections that take part in one step."""

    def __init__(self, loan: Loan) -> None:
        super().__init__(loan)
        # Those that raytx has passed to the handler.
        self._given: list[Session | Connection] = []

    def call(self, kind: type, handler: Callable[[Any], Any]) -> Any:
        link = self._loan.link
        engine = link.engine if isinstance(link, EngineLink) else _engine_for(link.driver)
        db, own = self._open(kind, engine)
        result = handler(db)
        is_async = isawaitable(result)
        if is_async:
            result = await_only(with_time_limit(result) if self._loan.is_query else result)
        if not _is_kept(result):
            return result
        if not (isinstance(own, Connection) and own.closed):
            self._commit(own, result)
        if is_async and not self._loan.is_query:
            await_only(mutex_of(self._loan).await_stragglers())
        return result

    def note_commit(self, session: Session) -> None:
        """Keep a session with `bind=db` from rolling back what it has committed.

        SQLAlchemy leaves the commit to the connection's own transaction, but not the rollback.
        Because that transaction goes on, such a commit does not check deferred foreign keys and
        unique constraints.
        """
        db = session.bind
        if not isinstance(db, Connection) or db not in self._given or self._loan.has_ended:
            return
        is_nested = db.in_nested_transaction() or session.in_nested_transaction()
        # Within another session's transaction, such as in a flush listener, it is a part of that.
        is_alone = all(busy is session for busy in self._busy if busy.bind is db)
        if db.in_transaction() and is_alone and not is_nested:
            lent: Any = db.connection.dbapi_connection
            lent.note_commit(lambda: any(busy.bind is db for busy in self._busy))

    def separate(self, session: Session) -> None:
        """Give a session with `bind=db.connection()` a transaction of its own, as on an engine."""
        bind = session.bind
        if (
            isinstance(bind, Connection)
            and session.join_transaction_mode == "conditional_savepoint"
        ):
            for db in self._given:
                # A session that a flush listener opens is meant to be a part of that flush.
                if isinstance(db, Session) and db.bind is bind and not db._flushing:  # noqa: SLF001
                    session.bind = bind.engine
                    vars(session)["close"] = partial(self._close_bound, ref(session))

    def finish(self, result: object) -> None:
        load_objects(result)
        super().finish(result)

    def _used(self) -> list[Session | Connection]:
        return [*super()._used(), *reversed(self._given)]

    def _commit(self, db: Session | Connection, result: object) -> None:
        if isinstance(db, Session) and next(objects_in(result, set()), None) is not None:
            db.expire_on_commit = False
        if self._loan.settings:
            self._loan.settings.prolong()
        # Unlike a flush, a commit fails if an earlier flush has discarded the writes.
        db.commit()
        load_objects(result)

    def _close_bound(self, weak: ref[Session]) -> None:
        """Report discarded writes, because the code may expect `db` to commit them."""
        if (session := weak()) is None:
            return
        loan = self._loan
        borrower = self._busy.get(session)
        has_written = False
        has_changes = False
        if borrower and not (loan.has_ended or sys.exception()):
            with loan.link.exclusive():
                has_written = loan.savepoints.has_written(borrower)
                has_changes = has_written and loan.savepoints.has_changes(borrower)
        type(session).close(session)
        if not has_written:
            return
        text = _DROPPED.format(app_line(whole_stack()))
        if report_dropped_writes(text):
            return
        if has_changes and loan.warn:
            loan.meet(Hazard.DROPPED_WRITE, _DROPPED.format(""))
        else:
            (loan.warn or _warn_once)(text)

    def _open(self, kind: type[Any], engine: Engine) -> tuple[Any, Session | Connection]:
        """Return the handler's `db`, and its synchronous form."""
        connection = engine.connect()
        self._given.append(connection)
        self._loan.add_db(connection.connection.borrower)
        if issubclass(kind, Connection):
            return connection, connection
        if issubclass(kind, Session):
            session = kind(connection, join_transaction_mode="control_fully")
            self._given.append(session)
            return session, session
        from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine  # noqa: PLC0415 - needs greenlet

        outer = AsyncEngine._retrieve_proxy_for_target(engine)  # noqa: SLF001 - the app's own object
        db: Any = AsyncConnection(outer, connection)
        if issubclass(kind, AsyncConnection):
            return db, connection
        # Asynchronous code cannot load an expired attribute by reading it.
        db = kind(db, join_transaction_mode="control_fully", expire_on_commit=False)
        self._given.append(db.sync_session)
        return db, db.sync_session


@cache
def _watch_bound_sessions() -> None:
    own = Session.__init__

    @wraps(own)
    def initialize(session: Session, /, *arguments: Any, **options: Any) -> None:
        own(session, *arguments, **options)
        if (loan := LOAN.get()) and loan.orm:
            loan.orm.separate(session)

    patches.install("sqlalchemy.orm:Session.__init__", initialize)
    event.listen(Session, "after_commit", _on_commit)


def _on_commit(session: Session) -> None:
    if (loan := LOAN.get()) and loan.orm:
        loan.orm.note_commit(session)


@cache
def _warn_once(text: str) -> None:
    log_event("database_warning", level="WARNING", message=text)


def _is_kept(result: object) -> bool:
    return not isinstance(result, Refused | NotYet)


def _engine_for(driver: Any) -> Engine:
    if driver not in _ENGINES:
        _ENGINES[driver] = _new_engine(TypeInfo.fetch(driver, "hstore"))
    return _ENGINES[driver]


def _new_engine(hstore: TypeInfo | None) -> Engine:
    def lend() -> Any:
        if (loan := LOAN.get()) is None:
            raise RuntimeError(HAS_RETURNED)
        if hstore is not None:
            # Adapters last only until the handler returns.
            register_hstore(hstore, loan.link.driver)
        return LentConnection(loan, loan.link.driver)

    return create_engine(
        "postgresql+psycopg://",
        creator=lend,
        poolclass=NullPool,
        # The garbage collector may return a connection in the middle of another statement.
        pool_reset_on_return=None,
        hide_parameters=True,
        use_native_hstore=hstore is not None,
    )
