"""A connection on which raytx sends statements of its own between those of the app."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from importlib import import_module
from threading import RLock
from typing import TYPE_CHECKING, Any, Final

from .drivers.driver_errors import as_psycopg_errors
from .drivers.proxies import let_psycopg2_take_proxies
from .drivers.psycopg_names import OperationalError, TransactionStatus
from .silence.activity import Activity, activity_of

if TYPE_CHECKING:
    import psycopg
    from psycopg.pq.abc import PGresult


# A function that receives the text and the parameters of a statement.
Note = Callable[[object, object], object]

# The server's function that warns of a cancelled wait for a synchronous standby.
STANDBY_WAIT: Final = "SyncRepWaitForLSN"
_STATEMENT: Final = re.compile(r"""(?:'[^']*'|"[^"]*"|[^;])+""")


class Link(ABC):
    """A connection in autocommit mode. With any driver for PostgreSQL, it raises psycopg's errors.

    Attributes:
        driver: the psycopg connection, unless the link uses another driver.
        pid: the process id that the server, or a pooler, has announced.
        activity: shows the watcher of silent connections whether this one waits.
        may_have_failed: set after an error, for a driver that does not show a failed transaction.
    """

    driver: psycopg.Connection[Any] | None = None
    pid: int
    activity: Activity
    may_have_failed = False
    _comment = ""

    def __init__(self) -> None:
        self._lock = RLock()

    @abstractmethod
    def rows(self, statements: str) -> list[list[str]]:
        """Run statements, and return the last one's rows as text."""

    def begin_statements_with(self, comment: str) -> None:
        """Put a comment, which has no quotes or semicolons, before whatever `rows` sends."""
        self._comment = comment

    def commit_with_rows(self, mode: str, statement: str) -> list[list[str]]:
        """Run a statement in a transaction of its own, and return its rows."""
        # Both statements form one transaction, which commits before the last one is answered.
        return self.rows(f"SET TRANSACTION {mode}; {statement}")

    def status(self) -> TransactionStatus:
        """Return the state of the transaction, which is UNKNOWN if the connection is closed."""
        # Only PostgreSQL reports it.
        return TransactionStatus.IDLE

    @abstractmethod
    def close(self) -> None: ...

    @abstractmethod
    def fileno(self) -> int: ...

    def is_waiting(self) -> bool:
        """Whether a statement is running. Any thread may ask."""
        return self.status() is TransactionStatus.ACTIVE

    def note_session(self, *, is_pooled: bool) -> None:
        """Finish opening the connection, now that it is watched and its session is known."""

    def set_up(self, _note: Note, /) -> str:
        """Run the app's code for new connections; return the isolation level that it chooses."""
        return ""

    def noting_cancelled_waits(
        self, _note: Callable[[str], None], /
    ) -> AbstractContextManager[None]:
        """Report the warning of each commit that no longer waits for a synchronous standby."""
        return nullcontext()

    def call[T](self, function: Callable[[], T]) -> T:
        """Call a function in the thread in which the connection may be used."""
        return function()

    def can_call(self) -> bool:
        """Whether the running code can wait for the connection."""
        return True

    def is_on_loop(self) -> bool:
        """Whether the running code is on the event loop of an asynchronous driver."""
        return False

    def exclusive(self) -> AbstractContextManager[object]:
        """Keep a handler's other threads and tasks from sending statements."""
        return self._lock


class PsycopgLink(Link):
    driver: psycopg.Connection[Any]

    def __init__(self, driver: psycopg.Connection[Any]) -> None:
        import psycopg  # noqa: PLC0415 - the app may have another driver

        super().__init__()
        self.driver = driver
        self.pid = driver.pgconn.backend_pid
        self._psycopg = psycopg
        self.activity = activity_of(driver)

    def rows(self, statements: str) -> list[list[str]]:
        if self.driver.pgconn.pipeline_status:
            # A handler's pipeline takes only single statements, and an inner block waits for them.
            cursor = self._psycopg.Cursor(self.driver)
            for statement in split_statements(statements):
                with self.driver.pipeline():
                    cursor.execute((self._comment + statement).encode())
            result = cursor.pgresult
            assert result is not None
        else:
            # libpq's blocking call takes the interpreter lock once, whereas a cursor polls.
            with self.activity:
                result = self.driver.pgconn.exec_((self._comment + statements).encode())
        if result.status == self._psycopg.pq.ExecStatus.FATAL_ERROR:
            error = self._psycopg.errors.error_from_result(result)
            raise error if error.sqlstate else OperationalError(str(error))
        return _rows_in(result)

    @contextmanager
    def noting_cancelled_waits(self, note: Callable[[str], None], /) -> Iterator[None]:
        def handle(notice: psycopg.errors.Diagnostic) -> None:
            if notice.source_function == STANDBY_WAIT:
                note(notice.message_primary or "")

        self.driver.add_notice_handler(handle)
        try:
            yield
        finally:
            self.driver.remove_notice_handler(handle)

    def status(self) -> TransactionStatus:
        return TransactionStatus(self.driver.pgconn.transaction_status)

    def close(self) -> None:
        self.driver.close()

    def fileno(self) -> int:
        return self.driver.fileno()


class Psycopg2Link(Link):
    def __init__(self, real: Any) -> None:
        super().__init__()
        let_psycopg2_take_proxies()
        self._real = real
        self.pid = real.get_backend_pid()
        self._plain = import_module("psycopg2.extensions").cursor
        self.activity = Activity(
            lambda: not real.closed and real.info.transaction_status == TransactionStatus.ACTIVE
        )

    def rows(self, statements: str) -> list[list[str]]:
        with as_psycopg_errors(repr), closing(self._real.cursor(cursor_factory=self._plain)) as own:
            with self.activity:
                own.execute(self._comment + statements)
            return as_text(own if own.description else ())

    @contextmanager
    def noting_cancelled_waits(self, note: Callable[[str], None], /) -> Iterator[None]:
        """psycopg2 keeps only a warning's text, so this needs a server with English messages."""
        notices: list[str] = []
        apps_own = self._real.notices
        self._real.notices = notices
        try:
            yield
        finally:
            self._real.notices = apps_own
        for notice in notices:
            if "wait for synchronous replication" in notice:
                note(notice)

    def status(self) -> TransactionStatus:
        return TransactionStatus(self._real.info.transaction_status)

    def close(self) -> None:
        self._real.close()

    def fileno(self) -> int:
        return int(self._real.fileno())


def _rows_in(result: PGresult) -> list[list[str]]:
    columns = range(result.nfields)
    return [
        [(result.get_value(row, at) or b"").decode(errors="replace") for at in columns]
        for row in range(result.ntuples)
    ]


def as_text(rows: Iterable[Iterable[object]]) -> list[list[str]]:
    def text_of(value: object) -> str:
        if isinstance(value, bool):
            return "t" if value else "f"
        return "" if value is None else str(value)

    return [list(map(text_of, row)) for row in rows]


def split_statements(script: str) -> list[str]:
    """Split one of raytx's own scripts, which have no comments and no dollar quotes."""
    return list(filter(None, map(str.strip, _STATEMENT.findall(script))))
