"""What the middleware needs from an ORM, and the connections that it keeps for envelopes."""

import os
import time
from asyncio import AbstractEventLoop
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from typing import Any, Final, Protocol

from .blocked_loop import gevent_warning
from .hazards.rules import HazardRules
from .lending.app_errors import UnsupportedCodeError
from .lending.drivers.driver_errors import RERUN_STATES
from .lending.drivers.psycopg_names import Error, TransactionStatus
from .lending.lender import KeyChecks, Lender
from .lending.link import Link
from .lending.loan import Loan
from .lending.savepoints.constraints import Deferrables
from .lending.session import LentSession
from .reports import Warnings, app_line

# None under WSGI.
Loop = AbstractEventLoop | None
# Returns when an envelope may prepare its transaction.
Ready = Callable[[Link], None] | None

CONFLICT_STATES: Final = (*RERUN_STATES, "55P03")
ENDED: Final = (
    "the app has ended the flow's transaction with SQL of its own: use the commit() and rollback() "
    "of the ORM or the driver"
)
IDLE_CONNECTIONS_MAX: Final = 8
# A connection reads the schema's constraints and functions only once, and a migration changes them.
CONNECTION_AGE_S_MAX: Final = 60


class Database(Protocol):
    isolation_advice: str
    # Whether a synchronous driver has run a statement on an event loop.
    blocks_loop: bool

    def open(self, loop: Loop) -> Link:
        """Open a connection with the app's settings, outside the app's pool."""

    def lending(self, loan: Loan) -> AbstractContextManager[None]:
        """Surround a request, so that the ORM uses the loan."""

    def calling_back(self, loop: Loop) -> AbstractContextManager[None]:
        """Surround the callbacks of an envelope, and release the connections that they use."""


class Connection(LentSession):
    def __init__(self, database: Database, loop: Loop, warnings: Warnings) -> None:
        self.loop = loop
        self.opened_s = time.monotonic()
        self.warnings = warnings
        self.ready: Ready = None
        lender = Lender(
            app_line,
            _misuse,
            database.isolation_advice,
            CONFLICT_STATES,
            key_checks=KeyChecks.AFTER_WRITES,
            settings_outlast_commits=False,
            overlaps_writers=False,
            rolls_back_failed_commits=True,
            confines_handler=True,
        )
        link = database.open(loop)
        try:
            super().__init__(link, lender, warnings.add)
            if text := gevent_warning(link):
                warnings.add(text)
            self.deferrables = Deferrables.of(link)
        except BaseException:
            link.close()
            raise

    @property
    def sees_commits(self) -> bool:
        """Whether each statement of the transaction has a new snapshot."""
        return self._isolation.startswith("read ")

    @property
    def postpones_triggers(self) -> bool:
        """Whether the deferred triggers of the requests so far may still be waiting."""
        return self.deferrables.has_triggers and not self._mentions.sets_constraints

    def follow(self, rules: HazardRules) -> None:
        """Take the rules of the app that has sent an envelope."""
        if rules != self.lender.rules:
            self.lender = replace(self.lender, rules=rules)

    def keep_only(self, count: int) -> None:
        if count > len(self._steps):
            raise RuntimeError("raytx counts on writes that the transaction does not have")
        if count < len(self._steps):
            self.undo(count)

    def close(self) -> None:
        # An asynchronous driver can do nothing once its loop has stopped.
        if self.loop is None or self.loop.is_running() or not getattr(self.link, "is_async", False):
            with suppress(Error):
                self.link.close()


class Connections:
    """A pool without a limit, so that no envelope waits for ordinary requests, or they for it."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._pid = os.getpid()
        self._idle: list[Connection] = []
        self.warnings = Warnings()

    def take[T](self, loop: Loop, first: Callable[[Connection], T]) -> tuple[Connection, T]:
        """Call `first` with a connection, and again with another one if that was broken."""
        while True:
            idle = self._take_idle(loop)
            connection = idle or Connection(self._database, loop, self.warnings)
            try:
                return connection, first(connection)
            except BaseException as error:
                is_closed = connection.link.status() is TransactionStatus.UNKNOWN
                connection.close()
                # After a failed write to its socket, libpq still reports the connection as open.
                if not (idle and isinstance(error, Error) and (is_closed or not error.sqlstate)):
                    raise
                # If the other idle connections are silent too, each would cost a wait.
                self.close()

    def give_back(self, connection: Connection) -> None:
        is_clean = connection.link.status() is TransactionStatus.IDLE
        if is_clean and len(self._idle) < IDLE_CONNECTIONS_MAX:
            self._idle.append(connection)
        else:
            connection.close()

    def close(self) -> None:
        with suppress(IndexError):
            while True:
                self._idle.pop().close()

    def _take_idle(self, loop: Loop) -> Connection | None:
        if self._pid != os.getpid():
            # These belong to the process that has forked this one.
            self._pid = os.getpid()
            self._idle = []
        with suppress(IndexError):
            while True:
                found = self._idle.pop()
                if found.loop is loop and time.monotonic() - found.opened_s < CONNECTION_AGE_S_MAX:
                    return found
                found.close()
        return None


def as_list(given: Any) -> list[Any]:
    return list(given) if isinstance(given, list | tuple) else [given]


class EndedError(UnsupportedCodeError):
    """The app has tried to end the flow's transaction."""


def _misuse(_: str) -> Exception:
    return EndedError(ENDED)
