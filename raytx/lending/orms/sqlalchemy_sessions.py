"""Makes an engine hand out `LentConnection`s during a loan, and ends the sessions that use them."""

import threading
from collections.abc import Callable
from functools import cache, partial, wraps
from typing import Any, Final
from weakref import WeakSet

from sqlalchemy import Connection, Pool, event
from sqlalchemy.orm import Session, SessionTransaction

from ...hazards.rules import Hazard
from .. import patches
from ..app_errors import summary_of
from ..engine_links import EngineLink
from ..loan import LOAN, Loan
from ..savepoints.app_savepoints import Borrower
from .callback_objects import CallbackObjects, let_sessions_take_over

_INSTALLING: Final = threading.Lock()
_LEFT_OPEN: Final = (
    "a handler returned while a session had written or locked rows without a commit, so that "
    "session was rolled back: commit or close it"
)
_OUTER_COMMIT: Final = "; a middleware that commits it must be inside Join"
_Kind = Callable[[Loan], "JoinedSessions"]


class JoinedSessions:
    """The sessions that the app's code has opened during one loan."""

    def __init__(self, loan: Loan) -> None:
        self._loan = loan
        self._joined: WeakSet[Session] = WeakSet()
        # A session that the app drops must go away, unless it still has a transaction.
        self._busy: dict[Session, Borrower | None] = {}
        self._objects = CallbackObjects()

    def join(self, session: Session, borrower: Borrower | None = None) -> None:
        self._joined.add(session)
        self._busy[session] = borrower or self._busy.get(session)
        if borrower and "close" in vars(session):
            borrower.is_bound = True

    def leave(self, session: Session) -> None:
        self._busy.pop(session, None)

    def knows(self, session: Session) -> bool:
        return session in self._joined

    def keep_objects(self) -> None:
        """Let the callback with the current context read the objects that are in a session now."""
        for session in list(self._joined):
            self._objects.keep(session)

    def finish(self, _result: object, /) -> None:
        loan = self._loan
        with loan.link.turn():
            if loan.plain is not None:
                loan.savepoints.commit(loan.plain)
            is_named = isinstance(loan.link, EngineLink) and loan.link.is_named
            writers = loan.savepoints.left_with_changes() if is_named else []
            was_open = is_named and loan.savepoints.discard_open()
            loan.savepoints.finish()
        if not loan.only_reads and (writers or any(map(unflushed, list(self._busy)))):
            text = _LEFT_OPEN + _OUTER_COMMIT if loan.lender.confines_handler else _LEFT_OPEN
            loan.meet(Hazard.DROPPED_WRITE, text, summary_of(writers[0].origin if writers else []))
        elif was_open and loan.warn:
            loan.warn(_LEFT_OPEN)

    def close(self) -> None:
        """End the sessions, because a `scoped_session` would carry its objects into later steps."""
        # A task that the handler has left behind may be in the middle of a statement.
        with self._loan.link.turn():
            used = self._used()
        for db in used:
            db.close()
        if self._objects.kept:
            self._loan.callbacks[:] = self._objects.attach, *self._loan.callbacks, self._release

    def _release(self) -> None:
        if self._loan.link.call(self._objects.release) and self._loan.warn:
            self._loan.warn(
                "a callback has changed an object whose session was closed before the flow's "
                "commit: to store the change, add the object to a session, and commit that"
            )

    def _used(self) -> list[Session | Connection]:
        return list(self._joined)


def unflushed(session: Session) -> Any:
    """Return the set of the objects that the session would write with its next flush."""
    return (session.new | session.deleted).union(filter(session.is_modified, session.dirty))


def uses_loan(session: Session, loan: Loan) -> bool:
    link = loan.link
    binds = filter(None, (session.bind, *getattr(session, "binds", {}).values()))
    return isinstance(link, EngineLink) and any(link.pool_for(bind.engine.pool) for bind in binds)


def hook_into_sqlalchemy(kind: _Kind) -> None:
    """Hook into all pools and sessions, and give each loan that uses them an instance of `kind`."""
    with _INSTALLING:
        _install_hooks(kind)


@cache
def _install_hooks(kind: _Kind) -> None:
    own_connect = Pool.connect

    @wraps(own_connect)
    def connect(pool: Pool) -> Any:
        loan = LOAN.get()
        if loan and isinstance(loan.link, EngineLink) and (lent := loan.link.pool_for(pool)):
            _sessions_of(loan, kind)
            pool = lent
        return own_connect(pool)

    # Copies of an engine share its pool, and `dispose` replaces the pool, so the class is changed.
    patches.install("sqlalchemy.pool:Pool.connect", connect)
    event.listen(Session, "after_transaction_create", partial(_on_transaction, kind))
    event.listen(Session, "after_begin", partial(_on_connection, kind))
    event.listen(Session, "after_transaction_end", _on_end)
    let_sessions_take_over()


def _on_transaction(kind: _Kind, session: Session, _transaction: SessionTransaction) -> None:
    if (loan := LOAN.get()) and uses_loan(session, loan):
        _sessions_of(loan, kind).join(session)


def _on_connection(
    kind: _Kind, session: Session, _transaction: SessionTransaction, used: Connection
) -> None:
    if (loan := LOAN.get()) and hasattr(used.connection, "borrower"):
        _sessions_of(loan, kind).join(session, used.connection.borrower)


def _on_end(session: Session, transaction: SessionTransaction) -> None:
    if (loan := LOAN.get()) and loan.orm and transaction.parent is None:
        loan.orm.leave(session)


def _sessions_of(loan: Loan, kind: _Kind) -> JoinedSessions:
    sessions: JoinedSessions = loan.orm or kind(loan)
    loan.orm = sessions
    return sessions
