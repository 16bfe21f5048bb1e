"""Lends an envelope's transaction to the sessions and connections of a SQLAlchemy engine."""

import asyncio
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, Final

from sqlalchemy import Engine, event, text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session

from .callbacks import USED_SESSIONS, running_loop
from .database import Loop, as_list
from .envelope import CannotJoinError
from .lending.concurrency.greenlets import call_on
from .lending.engine_links import open_engine_link
from .lending.link import Link
from .lending.loan import Loan
from .lending.orms.sqlalchemy_sessions import JoinedSessions, hook_into_sqlalchemy
from .outer_sessions import note_attachment
from .reports import LOGGER

_DRIVERS: Final = ("psycopg", "psycopg2", "asyncpg")
_HAS_WRITTEN: Final = text("SELECT txid_current_if_assigned() IS NOT NULL")
_UNCOMMITTED: Final = (
    "a background task or callback has left changes uncommitted, so they were rolled back: it runs "
    "after its request has ended, and must call commit() itself"
)


class SqlAlchemyEngine:
    """Each of `given` is an Engine, an AsyncEngine, or a function that returns one or several."""

    isolation_advice = 'create the engine with isolation_level="{}"'

    def __init__(self, given: Sequence[Any], *, is_asgi: bool) -> None:
        self._given = given
        self._is_asgi = is_asgi
        self.blocks_loop = False
        # The primary and its replicas, from the first envelope on.
        self._engines: list[Engine] = []
        self._finding = threading.Lock()
        known = [_synchronous(one) for one in given if not callable(one)]
        # The app's own tests may run on SQLite, where they need no flows.
        _check([one for one in known if one.dialect.name != "sqlite"], is_asgi=is_asgi)
        hook_into_sqlalchemy(JoinedSessions)
        if not event.contains(Session, "after_transaction_create", _note_session):
            event.listen(Session, "after_transaction_create", _note_session)
            event.listen(Session, "before_attach", note_attachment)

    def open(self, loop: Loop) -> Link:
        with self._finding:
            primary, *replicas = self._engines = self._engines or self._find(loop)
        loop = loop if primary.dialect.is_async else None
        for initialize in [partial(_initialize, replica) for replica in replicas]:
            if loop:
                call_on(loop, initialize)
            else:
                initialize()
        link = open_engine_link(primary, loop, repr, LOGGER.warning, is_named=True)
        link.engines += replicas
        return link

    def lending(self, _loan: Loan, /) -> AbstractContextManager[None]:
        return nullcontext()

    @contextmanager
    def calling_back(self, loop: Loop) -> Iterator[None]:
        used = set[Any]()
        token = USED_SESSIONS.set(used)
        try:
            yield
        finally:
            USED_SESSIONS.reset(token)
            for close in [partial(_close, session) for session in used]:
                if loop and self._engines[0].dialect.is_async:
                    call_on(loop, close)
                else:
                    close()

    def _find(self, loop: Loop) -> list[Engine]:
        found = [engine for one in self._given for engine in as_list(_value_of(one, loop))]
        try:
            engines = list(map(_synchronous, found or [None]))
            _check(engines, is_asgi=self._is_asgi)
        except (TypeError, ValueError) as error:
            raise CannotJoinError(str(error)) from None
        for dialect in {one.dialect for one in engines if loop and not one.dialect.is_async}:
            # Adding a listener would not be safe while other threads are using the engine.
            for name in ("do_execute", "do_executemany", "do_execute_no_params"):
                setattr(dialect, name, partial(self._note_loop, getattr(dialect, name)))
        return engines

    def _note_loop(self, execute: Callable[..., Any], /, *values: Any, **options: Any) -> Any:
        if not self.blocks_loop and running_loop():
            self.blocks_loop = True
        return execute(*values, **options)


def _value_of(given: Any, loop: Loop) -> Any:
    value = given() if callable(given) else given
    if not asyncio.iscoroutine(value):
        return value
    return asyncio.run_coroutine_threadsafe(value, loop).result() if loop else asyncio.run(value)


def _synchronous(given: Any) -> Engine:
    engine = getattr(given, "sync_engine", given)
    if not isinstance(engine, Engine):
        kind = type(given).__name__
        raise TypeError(f"Join: `engine` must be a SQLAlchemy Engine or AsyncEngine, not a {kind}")
    return engine


def _check(engines: list[Engine], *, is_asgi: bool) -> None:
    for dialect in (engine.dialect for engine in engines):
        if dialect.name != "postgresql" or dialect.driver not in _DRIVERS:
            raise ValueError(
                f"Join: `engine` uses {dialect.name}+{dialect.driver}, but only PostgreSQL can "
                f"take part, with one of {', '.join(_DRIVERS)}"
            )
        if dialect.is_async and not is_asgi:
            raise ValueError("Join: an AsyncEngine needs an ASGI app: give a WSGI app an Engine")
    if len({(engine.dialect.driver, engine.dialect.is_async) for engine in engines}) > 1:
        raise ValueError(
            "Join: all engines in `engine` share one connection, so they must have the same "
            "driver, and be all synchronous or all asynchronous"
        )


def _initialize(engine: Engine) -> None:
    """An engine learns about its server on its first connection, which must be its own."""
    if getattr(engine.dialect, "default_isolation_level", None) is None:
        engine.connect().close()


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
