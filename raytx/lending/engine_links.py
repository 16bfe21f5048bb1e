"""Connections that the app's own SQLAlchemy engine opens and sets up, but that raytx keeps.

The engine's listeners, isolation level and JSON serializer apply to them, but they do not count
against its pool. Outside a step, the engine behaves as before.
"""

# ruff: noqa: SLF001 - SQLAlchemy and asyncpg have no public names for these

import asyncio
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, cast
from weakref import WeakSet

from sqlalchemy import Engine, NullPool, Pool, event
from sqlalchemy.util import await_only

from .app_links import connect_limit, open_app_link
from .concurrency.greenlets import call_on, in_greenlet, is_on
from .drivers.driver_errors import IN_FAILED_TRANSACTION, as_psycopg_errors
from .drivers.proxies import CursorProxy, Proxy
from .drivers.psycopg_names import Error, TransactionStatus
from .link import STANDBY_WAIT, Link, Note, Psycopg2Link, PsycopgLink, as_text, split_statements
from .loan import LOAN
from .orms.sqlalchemy_connection import LentConnection
from .silence.activity import Activity, LoopActivity, follow_psycopg
from .silence.login_limit import LoginLimit
from .silence.routes import PostgresRoute

_WITH_ROWS: Final = ("SELECT ", "SELECT\n", "SHOW", "FETCH", "WITH", "EXECUTE")

# An engine learns about its server on its first connection, for which the others must wait.
_INITIALIZING: Final = threading.Lock()
_INITIALIZED: Final[WeakSet[Engine]] = WeakSet()
_LIMITED: Final[WeakSet[Any]] = WeakSet()
_IS_CONNECTING: Final = ContextVar("raytx_is_connecting", default=False)


def open_engine_link(
    engine: Engine,
    loop: asyncio.AbstractEventLoop | None,
    describe: Callable[[BaseException], str],
    report: Callable[[str], object],
    *,
    is_named: bool,
) -> EngineLink:
    """Open a connection of an engine.

    Args:
        engine: the synchronous form of the engine.
        loop: runs an asynchronous driver in another thread; None for a synchronous one.
        describe: gives the text for an error in one of the engine's listeners.
        report: logs why a silent connection was given up.
        is_named: whether the engine is the app's, and not one that raytx has made.
    """
    kind = _AsyncpgLink if engine.dialect.driver == "asyncpg" else _LibpqLink
    open_link = partial(kind, engine, loop, describe, is_named=is_named)

    def connect() -> Link:
        _limit_connecting(engine.dialect)
        token = _IS_CONNECTING.set(True)
        try:
            with as_psycopg_errors(describe):
                return call_on(loop, open_link) if loop else open_link()
        finally:
            _IS_CONNECTING.reset(token)

    return cast("EngineLink", open_app_link(PostgresRoute((engine, loop), connect, report)))


class EngineLink(Link):
    """A link outside the engine's pool. `real` is the connection as SQLAlchemy sees it.

    `engines` are those to which it is lent: its own, and any replicas that its owner adds.
    """

    def __init__(
        self,
        engine: Engine,
        loop: asyncio.AbstractEventLoop | None,
        describe: Callable[[BaseException], str],
        *,
        is_named: bool,
    ) -> None:
        super().__init__()
        self._loop = loop
        self._describe = describe
        self.engine = engine
        self.is_named = is_named
        self.is_async = engine.dialect.is_async
        self.engines = [engine]
        self._pools = dict[Engine, NullPool]()
        pool = NullPool(engine.pool._creator, dialect=engine.dialect, reset_on_return=None)
        opened: Any = pool.connect()
        self.real = opened.dbapi_connection
        self._native = opened.driver_connection
        self._record = opened._connection_record
        self._tasks = asyncio.Lock()
        opened.detach()
        self._record.dbapi_connection = self.real
        self._take_over()
        self._adopt()

    def pool_for(self, own: Pool) -> NullPool | None:
        """Return the pool that takes the place of an engine's own during a step, if any does."""
        engine = next((one for one in self.engines if one.pool is own), None)
        return None if engine is None else self._pools.get(engine) or self._add_pool(engine)

    def set_up(self, note: Note, /) -> str:
        with ExitStack() as stack, as_psycopg_errors(self._describe):
            if self.engine not in _INITIALIZED:
                stack.enter_context(_INITIALIZING)
            level = self.call(partial(self._run_listeners, note))
            _INITIALIZED.add(self.engine)
        chosen = self.engine.get_execution_options().get("isolation_level", "AUTOCOMMIT").upper()
        return (level if chosen == "AUTOCOMMIT" else str(chosen)).lower().replace("_", " ")

    def call[T](self, function: Callable[[], T]) -> T:
        return call_on(self._loop, function) if self._loop else function()

    def can_call(self) -> bool:
        return not self.is_on_loop() or in_greenlet()

    def is_on_loop(self) -> bool:
        return bool(self._loop and is_on(self._loop))

    @contextmanager
    def exclusive(self) -> Iterator[None]:
        if not self.is_on_loop():
            with self._lock:
                yield
            return
        await_only(self._tasks.acquire())
        try:
            yield
        finally:
            self._tasks.release()

    def _adopt(self) -> None:
        """Set `pid`, `driver` and `activity`, without a statement."""
        raise NotImplementedError

    def _take_over(self) -> None:
        self.real.commit()
        self._autocommits = bool(self.real.autocommit)
        self.real.autocommit = True

    def _run_listeners(self, note: Note) -> str:
        listeners: Any = self.engine.pool.dispatch
        self.real.autocommit = self._autocommits
        with self._noting(note) as connection:
            if listeners.first_connect:
                first = listeners.first_connect.for_modify(listeners)
                first.exec_once_unless_exception(connection, self._record)
            listeners.connect(connection, self._record)
        self.real.commit()
        level = self.engine.dialect.get_isolation_level(self.real)
        self._take_over()
        return level

    @contextmanager
    def _noting(self, note: Note) -> Iterator[Any]:
        """Yield the connection for the listeners, and report the statements that they send."""
        before = self._native.cursor_factory
        kind: Any = before or type(self._native.cursor())

        def execute(cursor: Any, query: object, *values: Any, **options: Any) -> Any:
            note(query, (values, options))
            return kind.execute(cursor, query, *values, **options)

        self._native.cursor_factory = noting = type(kind.__name__, (kind,), {"execute": execute})
        yield self.real
        if self._native.cursor_factory is noting:
            self._native.cursor_factory = before

    def _add_pool(self, engine: Engine) -> NullPool:
        # The garbage collector may return a connection in the middle of another statement.
        pool = NullPool(lambda: self._lend(engine), dialect=engine.dialect, reset_on_return=None)
        event.listen(pool, "connect", lambda _, record: record.info.update(self._record.info))
        event.listen(pool, "checkout", partial(self._check_out, engine))
        event.listen(pool, "checkin", partial(self._check_in, engine))
        return self._pools.setdefault(engine, pool)

    def _lend(self, engine: Engine) -> Any:
        loan = LOAN.get()
        assert loan is not None
        if self._loop and not is_on(self._loop):
            loan.refuse("an AsyncEngine needs an `async def` handler that awaits its code")
        if engine is self.engine:
            return LentConnection(loan, self.real, autocommit=self._autocommits)
        level = getattr(engine.dialect, "_on_connect_isolation_level", None)
        is_other = engine.url.database != self.engine.url.database
        return LentConnection(
            loan, self.real, autocommit=level == "AUTOCOMMIT", only_reads=is_other
        )

    def _check_out(self, engine: Engine, lent: Any, record: Any, proxy: Any) -> None:
        engine.pool.dispatch.checkout(lent, record, proxy)

    def _check_in(self, engine: Engine, lent: Any, record: Any) -> None:
        # As for an invalidated connection, listeners get None if they can no longer use it.
        is_usable = lent is not None and not (lent.loan.has_ended or lent.loan.is_sending)
        engine.pool.dispatch.checkin(lent if is_usable else None, record)


class _LibpqLink(EngineLink):
    def _adopt(self) -> None:
        native = self._native
        if self.engine.dialect.driver == "psycopg2":
            self._plain: Link = Psycopg2Link(native)
        else:
            driver = native
            native.prepare_threshold = None
            activity = Activity()
            follow_psycopg(native, activity)
            if self.is_async:
                driver = sys.modules["psycopg"].Connection(native.pgconn)
                driver.autocommit = True
                follow_psycopg(driver, activity)
            self._plain = PsycopgLink(driver)
        self.pid = self._plain.pid
        self.driver = self._plain.driver
        self.activity = self._plain.activity

    def rows(self, statements: str) -> list[list[str]]:
        return self._plain.rows(self._comment + statements)

    def noting_cancelled_waits(
        self, note: Callable[[str], None], /
    ) -> AbstractContextManager[None]:
        return self._plain.noting_cancelled_waits(note)

    def status(self) -> TransactionStatus:
        return self._plain.status()

    def close(self) -> None:
        self._plain.close()

    def fileno(self) -> int:
        return self._plain.fileno()


class _AsyncpgLink(EngineLink):
    def _adopt(self) -> None:
        native = self._native
        self.pid = self._native.get_server_pid()
        self.activity = LoopActivity(self._loop, self._tasks.locked)
        # Behind a pooler, a prepared statement may be gone after any transaction.
        self._caches = native._stmt_cache_enabled
        native._stmt_cache_enabled = False
        native._stmt_cache.clear()

    def note_session(self, *, is_pooled: bool) -> None:
        if is_pooled:
            self.real._prepared_statement_cache = None
        else:
            self._native._stmt_cache_enabled = self._caches

    def fileno(self) -> int:
        return int(self._native._transport.get_extra_info("socket").fileno())

    def set_up(self, note: Note, /) -> str:
        level = super().set_up(note)
        # asyncpg now allows cursors, and turns the app's own transactions into savepoints.
        self._native._top_xact = self._native.transaction(isolation=level.replace(" ", "_"))
        return level

    def rows(self, statements: str) -> list[list[str]]:
        self.may_have_failed = True
        with as_psycopg_errors(self._describe), self.activity:
            rows = self.call(lambda: await_only(self._fetch(statements)))
        self.may_have_failed = False
        return as_text(rows)

    def commit_with_rows(self, mode: str, statement: str) -> list[list[str]]:
        # `_fetch` sends the last statement separately.
        rows = self.rows(f"BEGIN {mode}; {statement}")
        self.rows("COMMIT")
        return rows

    @contextmanager
    def noting_cancelled_waits(self, note: Callable[[str], None], /) -> Iterator[None]:
        def listen(_connection: object, warning: Any) -> None:
            if warning.server_source_function == STANDBY_WAIT:
                note(warning.message)

        with as_psycopg_errors(self._describe):
            self._native.add_log_listener(listen)
        try:
            yield
        finally:
            self._native.remove_log_listener(listen)

    def status(self) -> TransactionStatus:
        if self._native.is_closed():
            return TransactionStatus.UNKNOWN
        try:
            if self.may_have_failed:
                self.rows("SELECT")
        except Error as error:
            has_failed = error.sqlstate == IN_FAILED_TRANSACTION
            return TransactionStatus.INERROR if has_failed else TransactionStatus.UNKNOWN
        is_open = self._native.is_in_transaction()
        return TransactionStatus.INTRANS if is_open else TransactionStatus.IDLE

    def is_waiting(self) -> bool:
        return self._tasks.locked()

    def close(self) -> None:
        self.call(self._native.terminate)

    async def _fetch(self, statements: str) -> Any:
        # asyncpg returns rows only for a single statement.
        *first, last = split_statements(statements)
        if not (last.startswith(_WITH_ROWS) or " RETURNING " in last):
            await self._native.execute(self._comment + statements)
            return ()
        if first:
            await self._native.execute("; ".join(first))
        return await self._native.fetch(self._comment + last)

    @contextmanager
    def _noting(self, note: Note) -> Iterator[Any]:
        def send(method: Callable[..., Any], statement: str, *values: Any) -> Any:
            note(statement, values)
            return method(statement, *values)

        def cursor() -> CursorProxy:
            return CursorProxy(self.real.cursor(), send=send)

        with self._native.query_logger(lambda logged: note(logged.query, logged.args)):
            execute = partial(send, self.real.cursor().execute)
            yield Proxy(self.real, cursor=cursor, execute=execute)


def _limit_connecting(dialect: Any) -> None:
    """Let links connect with a time limit. An event listener would race with the app's threads."""
    if dialect in _LIMITED:
        return
    _LIMITED.add(dialect)
    connect = dialect.connect
    limit = LoginLimit()

    def limited(*values: Any, **options: Any) -> Any:
        # A creator takes no options, and a connection string may have a limit of its own.
        is_plain = "async_creator_fn" not in options and "timeout" not in repr(values)
        if not (_IS_CONNECTING.get() and is_plain):
            return connect(*values, **options)
        with limit.attempt() as limit_s:
            defaults = connect_limit(dialect.driver, limit_s)
            return connect(*values, **(defaults | options))

    dialect.connect = limited
