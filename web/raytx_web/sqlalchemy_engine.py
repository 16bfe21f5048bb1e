"""Lends an envelope's transaction to the sessions and connections of a SQLAlchemy engine."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache, partial
from typing import Any, Final

from sqlalchemy import Engine, event, text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session

from .callbacks import USED_SESSIONS
from .database import Loop
from .lending.engine_links import open_engine_link
from .lending.greenlets import call_on
from .lending.link import Link
from .lending.loan import Loan
from .lending.sqlalchemy_sessions import JoinedSessions, hook_into_sqlalchemy
from .reports import LOGGER

_DRIVERS: Final = ("psycopg", "psycopg2", "asyncpg")
_HAS_WRITTEN: Final = text("SELECT txid_current_if_assigned() IS NOT NULL")
_UNCOMMITTED: Final = (
    "a background task or callback has left changes uncommitted, so they were rolled back: it runs "
    "after its request has ended, and must call commit() itself"
)


class SqlAlchemyEngine:
    """`engine` is an Engine, an AsyncEngine, or a function that returns one."""

    isolation_advice = 'create the engine with isolation_level="{}"'

    def __init__(self, engine: Any, *, is_asgi: bool) -> None:
        self._engine = cache(lambda: _checked(engine() if callable(engine) else engine, is_asgi))
        if not callable(engine):
            self._engine()
        hook_into_sqlalchemy(JoinedSessions)
        if not event.contains(Session, "after_transaction_create", _note_session):
            event.listen(Session, "after_transaction_create", _note_session)

    def open(self, loop: Loop) -> Link:
        engine = self._engine()
        return open_engine_link(
            engine, loop if engine.dialect.is_async else None, repr, is_named=True
        )

    def lending(self, _loan: Loan, /) -> AbstractContextManager[None]:
        return nullcontext()

    @contextmanager
    def calling_back(self, loop: Loop) -> Iterator[None]:
        token = USED_SESSIONS.set(used := set[Any]())
        try:
            yield
        finally:
            USED_SESSIONS.reset(token)
            for close in [partial(_close, session) for session in used]:
                call_on(loop, close) if loop and self._engine().dialect.is_async else close()


def _checked(given: Any, is_asgi: bool) -> Engine:  # noqa: FBT001
    engine = getattr(given, "sync_engine", given)
    if not isinstance(engine, Engine):
        kind = type(given).__name__
        raise TypeError(f"Join: `engine` must be a SQLAlchemy Engine or AsyncEngine, not a {kind}")
    dialect = engine.dialect
    if dialect.name != "postgresql" or dialect.driver not in _DRIVERS:
        raise ValueError(
            f"Join: `engine` uses {dialect.name}+{dialect.driver}, but only PostgreSQL can take "
            f"part, with one of {', '.join(_DRIVERS)}"
        )
    if dialect.is_async and not is_asgi:
        raise ValueError("Join: an AsyncEngine needs an ASGI app: give a WSGI app an Engine")
    return engine


def _note_session(session: Session, _transaction: object) -> None:
    if (used := USED_SESSIONS.get()) is not None:
        used.add(session)


def _close(session: Session) -> None:
    """The app's own code would have closed the session at the end of the request."""
    try:
        has_changes = bool(session.new or session.dirty or session.deleted)
        if has_changes or (session.in_transaction() and session.scalar(_HAS_WRITTEN)):
            LOGGER.error(_UNCOMMITTED)
    except SQLAlchemyError:
        LOGGER.debug("cannot tell whether a callback's session has written", exc_info=True)
    finally:
        session.close()
