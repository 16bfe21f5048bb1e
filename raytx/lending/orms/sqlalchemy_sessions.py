"""Makes an engine hand out `LentConnection`s during a loan, and ends the sessions that use them.

This module also lets callbacks load the attributes of ORM objects whose sessions have been closed.
Outside a flow, a callback runs at once, while its objects are still in their session. After the
flow's commit, that session may be serving another request. The objects therefore join a stand-in,
which gives them up to any session that the callback itself uses for them.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from copy import copy
from functools import cache, partial, wraps
from typing import Any, Final
from weakref import WeakSet

from sqlalchemy import Connection, Pool, event, inspect
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session, SessionTransaction

from ...hazards.rules import Hazard
from .. import patches
from ..app_errors import summary_of
from ..engine_links import EngineLink
from ..loan import LOAN, Loan
from ..savepoints.app_savepoints import Borrower

_INSTALLING: Final = threading.Lock()
_LEFT_OPEN: Final = (
    "a handler returned while a session had written or locked rows without a commit, so that "
    "session was rolled back: commit or close it"
)
_OUTER_COMMIT: Final = "; a middleware that commits it must be inside Join"
_Kind = Callable[[Loan], "JoinedSessions"]

_STANDS_IN: Final = "raytx_stands_in"
# This is set only in the context of a callback.
_CURRENT: Final[ContextVar[CallbackObjects | None]] = ContextVar("raytx_objects", default=None)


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
        with loan.link.exclusive():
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
        with self._loan.link.exclusive():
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


class CallbackObjects:
    """The objects that sessions had when a callback was registered."""

    def __init__(self) -> None:
        self.kept: dict[Session, dict[object, object]] = {}
        self._stand_ins: dict[Session, Session] = {}

    def keep(self, session: Session) -> None:
        """Call this in the context in which the callback will run."""
        _CURRENT.set(self)
        # An object may not be hashable, but its state is.
        if objects := {inspect(one): one for one in session}:
            self.kept.setdefault(session, {}).update(objects)

    def attach(self) -> None:
        for session, objects in self.kept.items():
            stand_in = self._stand_ins[session] = _stand_in_for(session)
            for one in objects.values():
                state: Any = inspect(one)
                # The object may have been deleted, or loaded a second time.
                with suppress(InvalidRequestError):
                    if state.detached:
                        stand_in.add(one)

    def give_back(self, session: Session) -> None:
        """Return its objects to a session that a callback is about to use."""
        if (stand_in := self._stand_ins.get(session)) is None:
            return
        objects = list(stand_in)
        stand_in.expunge_all()
        for one in objects:
            with suppress(InvalidRequestError):
                session.add(one)

    def release(self) -> bool:
        """Return whether a callback has changed an object that no session of its own has taken."""
        is_changed = any(stand_in.dirty for stand_in in self._stand_ins.values())
        for stand_in in self._stand_ins.values():
            stand_in.close()
        return is_changed


def _stand_in_for(session: Session) -> Session:
    """The copy keeps the class, the listeners and `info`, which may select a tenant."""
    stand_in = copy(session)
    vars(stand_in).pop("close", None)
    Session.__init__(stand_in, autoflush=False)
    vars(stand_in).update(
        {_STANDS_IN: True},
        get_bind=lambda *values, **options: session.get_bind(*values, **options).engine,
    )
    return stand_in


def _give_back(session: Session, *_: object) -> None:
    if objects := _CURRENT.get():
        objects.give_back(session)


@cache
def let_sessions_take_over() -> None:
    # Both checks of an object's owner come before any public event.
    own = Session._before_attach  # noqa: SLF001
    own_validate = Session._validate_persistent  # noqa: SLF001

    @wraps(own)
    def before_attach(session: Session, state: Any, instance: object) -> Any:
        if (owner := state.session) is not session and hasattr(owner, _STANDS_IN):
            owner.expunge(instance)
        return own(session, state, instance)

    @wraps(own_validate)
    def validate(session: Session, state: Any) -> None:
        _give_back(session)
        own_validate(session, state)

    patches.install("sqlalchemy.orm:Session._before_attach", before_attach)
    patches.install("sqlalchemy.orm:Session._validate_persistent", validate)
    event.listen(Session, "after_transaction_create", _give_back)
