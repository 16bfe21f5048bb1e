"""The connections for a service's queries, each of which runs in its caller's thread."""

import threading
import time
from collections.abc import Callable
from typing import Any, Final

from raytx.actors.runtime.databases.lanes.lane import DatabaseLane, Shared
from raytx.orchestrator.storage.app_sql import TransactionLostError

# A query's time limit can interrupt its thread only between two waits.
_WAIT_S: Final = 1.0


class QueryLanes:
    """Any thread may use it. `make_room` is called if a query has found no room for its login.

    Attributes:
        is_full: whether a query waits for the connection of another, instead of opening one.
    """

    def __init__(self, shared: Shared, make_room: Callable[[], None]) -> None:
        self.is_full = False
        self._shared = shared
        self._make_room = make_room
        self._changed = threading.Condition()
        # The connected lanes that are not in use, each with the time of its last query.
        self._idle: list[tuple[DatabaseLane, float]] = []
        # The lane of each thread that is running a query, or is logging in for one.
        self._busy: dict[int, DatabaseLane] = {}
        self._is_closed = False

    def read(self, *arguments: Any) -> Any:
        """See `DatabaseLane.read`."""
        try:
            return self._take().read(*arguments)
        finally:
            self._give_back()

    def has_unused(self, idle_s: float) -> bool:
        """Whether a lane has been idle for this long, other than the one that was used last."""
        with self._changed:
            return len(self._idle) > 1 and time.monotonic() - self._idle[0][1] >= idle_s

    def close_unused(self, idle_s: float) -> None:
        with self._changed:
            while self.has_unused(idle_s):
                lane, _ = self._idle.pop(0)
                lane.close()

    def close_idle(self) -> None:
        with self._changed:
            while self._idle:
                lane, _ = self._idle.pop()
                lane.close()

    def close(self) -> None:
        self._is_closed = True
        self.close_idle()

    def _take(self) -> DatabaseLane:
        with self._changed:
            if lane := self._take_idle(waits=self.is_full):
                return lane
            lane = DatabaseLane(self._shared)
            self._busy[threading.get_ident()] = lane
        failure = lane.connect()
        if failure is None:
            return lane
        self._give_back()
        if other := self._take_idle(waits=True):
            return other
        if lane.lacks_room:
            self._make_room()
        raise TransactionLostError(failure.message)

    def _take_idle(self, *, waits: bool) -> DatabaseLane | None:
        with self._changed:
            while waits and self._busy and not self._idle:
                self._changed.wait(_WAIT_S)
            if not self._idle:
                return None
            lane, _ = self._idle.pop()
            self._busy[threading.get_ident()] = lane
            return lane

    def _give_back(self) -> None:
        with self._changed:
            lane = self._busy.pop(threading.get_ident(), None)
            if lane is not None and lane.is_connected:
                self._idle.append((lane, time.monotonic()))
            self._changed.notify_all()
        if self._is_closed:
            self.close_idle()
