"""Follows the logins of a service's process, which any of its threads may make."""

import threading
import time
from collections.abc import Callable
from typing import Final

# A login at a pooler counts as queued after three times as long as the last one, within these.
PATIENCE_S_MIN: Final = 1.0
# The step must queue again before `REMIND_MS` is over, when its attempt would time out.
PATIENCE_S_MAX: Final = 8.0
_MARGIN: Final = 3
# No login joins a queued one for this long. After that, the queued one may be on a dead connection.
QUEUED_S_MAX: Final = 30.0
# A login that has not been refused vouches for the password for this long. Refused ones are
# repeated with growing pauses of up to this length.
PROOF_S: Final = 10.0


class Logins:
    """Each running login is known by the lane that makes it.

    Attributes:
        refusal: why the latest login has failed, unless that was for lack of room.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.refusal = ""
        self._clock = clock
        self._lock = threading.Lock()
        # When each running login began.
        self._running: dict[object, float] = {}
        self._queued: set[object] = set()
        self._took_s = 0.0
        self._succeeded_s = float("-inf")
        self._ended_s = float("-inf")
        self._refused_since_s = 0.0

    @property
    def has_queued(self) -> bool:
        with self._lock:
            now_s = self._clock()
            return any(now_s - self._running[lane] < QUEUED_S_MAX for lane in self._queued)

    @property
    def can_replace(self) -> bool:
        """Whether a connection that is closed now can be opened again, as soon as there is room."""
        is_recent = self._clock() - self._ended_s < PROOF_S
        return not self.refusal and (is_recent or self.has_queued)

    @property
    def is_retry_due(self) -> bool:
        pause_s = min(self._ended_s - self._refused_since_s, PROOF_S)
        return bool(self.refusal) and self._clock() - self._ended_s >= pause_s

    def note_begin(self, lane: object) -> None:
        with self._lock:
            self._running[lane] = self._clock()

    def note_success(self, lane: object) -> None:
        with self._lock:
            began_s = self._end(lane)
            self._took_s = self._ended_s - began_s
            self._succeeded_s = self._ended_s
            self.refusal = ""

    def note_failure(self, lane: object, message: str, *, is_full: bool) -> bool:
        """Return whether the login has failed for lack of room."""
        with self._lock:
            lacks_room = is_full or lane in self._queued
            self._end(lane)
            if not self.refusal:
                self._refused_since_s = self._ended_s
            # A server that is full may not have looked at the password.
            if not lacks_room:
                self.refusal = message
            return lacks_room

    def note_resume(self) -> None:
        """The running logins have waited for a stalled pooler, and not for room in its pool."""
        with self._lock:
            self._queued.clear()
            self._running = dict.fromkeys(self._running, self._clock())

    def find_queued(self) -> list[object]:
        """Return the lanes whose logins have just begun to count as queued in a pooler."""
        with self._lock:
            patience_s = min(max(_MARGIN * self._took_s, PATIENCE_S_MIN), PATIENCE_S_MAX)
            before_s = self._clock() - patience_s
            # While other logins succeed, the pooler is only busy.
            if self._succeeded_s > before_s:
                return []
            late = (lane for lane, began_s in self._running.items() if began_s <= before_s)
            found = [lane for lane in late if lane not in self._queued]
            self._queued.update(found)
            return found

    def _end(self, lane: object) -> float:
        self._ended_s = self._clock()
        self._queued.discard(lane)
        return self._running.pop(lane)
