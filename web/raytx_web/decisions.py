"""Waits until prepared transactions are finished, and runs the callbacks of those that commit.

raytx finishes a transaction on a connection of its own, so only the database can tell the outcome.
"""

import math
import threading
import time
from collections.abc import Callable, Sequence
from contextvars import Context
from dataclasses import dataclass
from typing import Final

from .database import Connection, Connections, Database, Loop
from .envelope import Prepare
from .lending.drivers.driver_errors import text_of
from .lending.drivers.psycopg_names import Error
from .receipts import is_committed
from .reports import LOGGER, warn_once

# How long a shutdown waits for open decisions. Servers usually kill a worker after 30 s.
SHUTDOWN_S_MAX = 25.0
_PAUSE_S_MIN: Final = 0.005
_PAUSE_S_MAX: Final = 0.25


@dataclass(frozen=True, slots=True)
class Undecided:
    """`xid` is the transaction's id, as in `pg_prepared_xacts`."""

    prepare: Prepare
    xid: int
    loop: Loop
    callbacks: Sequence[Callable[[], object]]


class Decisions:
    def __init__(self, database: Database, connections: Connections) -> None:
        self._database = database
        self._connections = connections
        self._threads: set[threading.Thread] = set()
        # All threads together use one connection.
        self._asking = threading.Lock()
        self._end_s = math.inf

    def watch(self, undecided: Undecided) -> None:
        # Python waits for this thread before it exits, because it is not a daemon.
        thread = threading.Thread(
            target=Context().run,
            name="raytx-callbacks",
            args=(self._watch, undecided),
            daemon=False,
        )
        self._threads.add(thread)
        thread.start()

    def wait(self) -> None:
        """Return once all callbacks have run or have been dropped."""
        self._end_s = time.monotonic() + SHUTDOWN_S_MAX
        for thread in self._threads.copy():
            thread.join()
        self._end_s = math.inf

    def _watch(self, undecided: Undecided) -> None:
        try:
            if self._commits(undecided):
                with self._database.calling_back(undecided.loop):
                    for callback in undecided.callbacks:
                        _call(callback)
        except Exception:  # noqa: BLE001 - for example, the app's event loop has been closed
            LOGGER.exception("cannot run the callbacks of %s", undecided.prepare.name)
        finally:
            self._threads.discard(threading.current_thread())

    def _commits(self, undecided: Undecided) -> bool:
        pause_s = _PAUSE_S_MIN
        while time.monotonic() < self._end_s:
            time.sleep(pause_s)
            if (outcome := self._ask(undecided)) is not None:
                return outcome
            pause_s = min(1.5 * pause_s, _PAUSE_S_MAX)
            if not threading.main_thread().is_alive():
                self._end_s = min(self._end_s, time.monotonic() + SHUTDOWN_S_MAX)
        LOGGER.error(
            "the callbacks of %s are lost, because the process exits before raytx has decided",
            undecided.prepare.name,
        )
        return False

    def _ask(self, undecided: Undecided) -> bool | None:
        def ask(connection: Connection) -> bool | None:
            return is_committed(connection.link, undecided.prepare, undecided.xid)

        try:
            with self._asking:
                connection, outcome = self._connections.take(undecided.loop, ask)
                self._connections.give_back(connection)
        except Error as error:
            warn_once(f"callbacks are waiting, because the database fails: {text_of(error)}")
            return None
        return outcome


def _call(callback: Callable[[], object]) -> None:
    try:
        callback()
    except Exception:  # noqa: BLE001 - the flow has committed regardless
        LOGGER.exception("a callback has failed after its flow's commit")
