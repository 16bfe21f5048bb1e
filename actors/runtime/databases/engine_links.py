"""Connections that the app's own SQLAlchemy engine opens and sets up, but that raytx keeps."""

# ruff: noqa: SLF001 - SQLAlchemy and asyncpg have no public names for these

import asyncio
import os
import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property, partial
from typing import Any, Final, TypeVar
from weakref import WeakSet

import psycopg
from psycopg.pq import TransactionStatus
from sqlalchemy import Engine, NullPool, event
from sqlalchemy.util import await_only

from raytx.actors.runtime.databases.errors import ReadOnlySessionError, database_error
from raytx.actors.runtime.databases.handler_loop import call_on_loop, is_on_loop
from raytx.actors.runtime.databases.loan import LOAN
from raytx.actors.runtime.sql.proxies import CursorProxy, Proxy, let_psycopg2_take_proxies
from raytx.actors.runtime.sql.sqlalchemy_connection import LentConnection
from raytx.orchestrator.app_code.user_code import describe_failure
from raytx.orchestrator.storage.postgres.link import Link, Note, PsycopgLink, split_statements

T = TypeVar("T")

# As on raytx's own connections, these options detect a vanished server within seconds.
_TCP_OPTIONS: Final = {"KEEPIDLE": 2, "KEEPINTVL": 1, "KEEPCNT": 3, "USER_TIMEOUT": 5_000}
# An engine learns about its server on its first connection, for which the others must wait.
_INITIALIZING: Final = threading.Lock()
_INITIALIZED: Final[WeakSet[Engine]] = WeakSet()


def open_engine_link(engine: Engine, *, is_named: bool) -> "EngineLink":
    """`is_named` says that the engine is the app's, and not one that raytx has made."""
    kinds: dict[str, type[EngineLink]] = {"psycopg2": _Psycopg2Link, "asyncpg": _AsyncpgLink}
    open_link = partial(kinds.get(engine.dialect.driver, _Psycopg3Link), engine, is_named=is_named)
    with _as_psycopg_errors():
        link = call_on_loop(open_link) if engine.dialect.is_async else open_link()
    # After a failover, a connection to a standby would otherwise be kept for good.
    if link.rows("SHOW transaction_read_only") == [["on"]]:
        link.close()
        raise ReadOnlySessionError("the session is read-only")
    return link


class EngineLink(Link):
    """A link outside the engine's pool. `real` is the connection as SQLAlchemy sees it."""

    def __init__(self, engine: Engine, *, is_named: bool) -> None:
        super().__init__()
        self.engine, self.is_named, self.is_async = engine, is_named, engine.dialect.is_async
        pool = NullPool(engine.pool._creator, dialect=engine.dialect, reset_on_return=None)
        opened: Any = pool.connect()
        self.real, self._native = opened.dbapi_connection, opened.driver_connection
        self._record, self._tasks = opened._connection_record, asyncio.Lock()
        opened.detach()
        self._record.dbapi_connection = self.real
        self._take_over()
        _detect_silence(self._adopt())

    @cached_property
    def pool(self) -> NullPool:
        """The pool that takes the place of the engine's own during a step."""
        # The garbage collector may return a connection in the middle of another statement.
        pool = NullPool(self._lend, dialect=self.engine.dialect, reset_on_return=None)
        event.listen(pool, "connect", lambda _, record: record.info.update(self._record.info))
        event.listen(pool, "checkout", self._check_out)
        event.listen(pool, "checkin", self._check_in)
        return pool

    def set_up(self, note: Note, /) -> str:
        with ExitStack() as stack, _as_psycopg_errors():
            if self.engine not in _INITIALIZED:
                stack.enter_context(_INITIALIZING)
            level = self.call(partial(self._run_listeners, note))
            _INITIALIZED.add(self.engine)
        chosen = self.engine.get_execution_options().get("isolation_level", "AUTOCOMMIT").upper()
        return (level if chosen == "AUTOCOMMIT" else str(chosen)).lower().replace("_", " ")

    def call(self, function: Callable[[], T]) -> T:
        return call_on_loop(function) if self.is_async else function()

    @contextmanager
    def turn(self) -> Iterator[None]:
        if not (self.is_async and is_on_loop()):
            with self._lock:
                yield
            return
        await_only(self._tasks.acquire())
        try:
            yield
        finally:
            self._tasks.release()

    def _adopt(self) -> int:
        """Set `pid` and `driver`, and return the descriptor of the socket."""
        raise NotImplementedError

    def _take_over(self) -> None:
        self.real.commit()
        self._autocommits, self.real.autocommit = bool(self.real.autocommit), True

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

    def _lend(self) -> Any:
        loan = LOAN.get()
        assert loan is not None
        if self.is_async and not is_on_loop():
            loan.refuse("an AsyncEngine needs an `async def` handler that awaits its code")
        return LentConnection(loan, self.real, autocommit=self._autocommits)

    def _check_out(self, lent: Any, record: Any, proxy: Any) -> None:
        self.engine.pool.dispatch.checkout(lent, record, proxy)

    def _check_in(self, lent: Any, record: Any) -> None:
        # As for an invalidated connection, listeners get None if they can no longer use it.
        is_usable = lent is not None and not (lent.loan.has_ended or lent.loan.is_sending)
        self.engine.pool.dispatch.checkin(lent if is_usable else None, record)


class _Psycopg3Link(EngineLink):
    def _adopt(self) -> int:
        native = self.driver = self._native
        native.prepare_threshold = None
        if self.is_async:
            self.driver = psycopg.Connection(native.pgconn)
            self.driver.autocommit = True
        self._plain = PsycopgLink(self.driver)
        self.pid = self._plain.pid
        return int(native.fileno())

    def rows(self, statements: str) -> list[list[str]]:
        return self._plain.rows(statements)

    def status(self) -> TransactionStatus:
        return self._plain.status()

    def close(self) -> None:
        self._plain.close()


class _Psycopg2Link(EngineLink):
    def _adopt(self) -> int:
        let_psycopg2_take_proxies()
        self.pid = self.real.get_backend_pid()
        return int(self.real.fileno())

    def rows(self, statements: str) -> list[list[str]]:
        plain = self.engine.dialect.loaded_dbapi.extensions.cursor
        with _as_psycopg_errors(), closing(self.real.cursor(cursor_factory=plain)) as cursor:
            cursor.execute(statements)
            return _as_text(cursor if cursor.description else ())

    def status(self) -> TransactionStatus:
        return TransactionStatus(self.real.info.transaction_status)

    def close(self) -> None:
        self.real.close()


class _AsyncpgLink(EngineLink):
    def _adopt(self) -> int:
        native, self.pid = self._native, self._native.get_server_pid()
        # Behind a pooler, a prepared statement may be gone after any transaction.
        caches, native._stmt_cache_enabled = native._stmt_cache_enabled, False
        native._stmt_cache.clear()
        if self.rows("SELECT pg_backend_pid()") == [[str(self.pid)]]:
            native._stmt_cache_enabled = caches
        else:
            self.real._prepared_statement_cache = None
        return int(self._native._transport.get_extra_info("socket").fileno())

    def set_up(self, note: Note, /) -> str:
        level = super().set_up(note)
        # asyncpg now allows cursors, and turns the app's own transactions into savepoints.
        self._native._top_xact = self._native.transaction(isolation=level.replace(" ", "_"))
        return level

    def rows(self, statements: str) -> list[list[str]]:
        self.may_have_failed = True
        with _as_psycopg_errors():
            rows = self.call(lambda: await_only(self._fetch(statements)))
        self.may_have_failed = False
        return _as_text(rows)

    def status(self) -> TransactionStatus:
        if self._native.is_closed():
            return TransactionStatus.UNKNOWN
        try:
            if self.may_have_failed:
                self.rows("SELECT")
        except psycopg.errors.InFailedSqlTransaction:
            return TransactionStatus.INERROR
        except psycopg.Error:
            return TransactionStatus.UNKNOWN
        is_open = self._native.is_in_transaction()
        return TransactionStatus.INTRANS if is_open else TransactionStatus.IDLE

    def is_waiting(self) -> bool:
        return self._tasks.locked()

    def close(self) -> None:
        self.call(self._native.terminate)

    async def _fetch(self, statements: str) -> Any:
        # asyncpg returns rows only for a single statement.
        *first, last = split_statements(statements)
        if not last.startswith(("SELECT ", "SELECT\n", "SHOW", "FETCH", "WITH", "EXECUTE")):
            await self._native.execute(statements)
            return ()
        if first:
            await self._native.execute("; ".join(first))
        return await self._native.fetch(last)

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


@contextmanager
def _as_psycopg_errors() -> Iterator[None]:
    try:
        yield
    except psycopg.Error:
        raise
    except Exception as error:  # noqa: BLE001 - a listener or a socket may raise anything
        raise _own_error(error) from None


def _own_error(error: Exception) -> psycopg.Error:
    found = None if isinstance(error, OSError) else database_error(error)
    return found or psycopg.OperationalError(describe_failure(error))


def _as_text(rows: Iterable[Iterable[object]]) -> list[list[str]]:
    def text_of(value: object) -> str:
        if isinstance(value, bool):
            return "t" if value else "f"
        return "" if value is None else str(value)

    return [list(map(text_of, row)) for row in rows]


def _detect_silence(descriptor: int) -> None:
    # A Unix socket has no such options.
    is_blocking = os.get_blocking(descriptor)
    with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as copy:
        copy.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _TCP_OPTIONS.items():
            if option := getattr(socket, f"TCP_{name}", None):
                copy.setsockopt(socket.IPPROTO_TCP, option, value)
    os.set_blocking(descriptor, is_blocking)
