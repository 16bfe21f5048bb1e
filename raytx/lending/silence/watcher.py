"""The thread that looks at every connection of a process, and asks about the quiet ones.

It counts its own looks instead of reading a clock. A process that was suspended, or whose clock is
frozen or simulated, therefore blames no server.
"""

import threading
import weakref
from collections.abc import Callable, Hashable, Sequence
from contextlib import closing, suppress
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from typing import Final

from ..concurrency.forks import after_fork, notice_fork
from .activity import Activity
from .routes import Census, Login, Route, SessionVerdict, judge
from .sockets import DriverSocket, Traffic

LOOK_S = 0.5
# All other times are numbers of looks. The first inquiry follows this much silence.
QUIET_LOOKS: Final = 4
# The pause before the next inquiry. It doubles while the session is working.
PAUSE_LOOKS_MIN: Final = 6
PAUSE_LOOKS_MAX: Final = 16
# An inquiry can meet a silent connection too.
CONNECT_LOOKS_MAX: Final = 30
ANSWER_LOOKS_MAX: Final = 10
# A server looks idle until it has a whole statement, which a tunnel may buffer and pass on slowly.
UPLOAD_BYTES_PER_LOOK: Final = 64 << 10
UPLOAD_LOOKS_MAX: Final = 24

_REASONS: Final = {
    SessionVerdict.GONE: "its session no longer exists, or another server has taken over",
    SessionVerdict.IDLE: "the server is not working on its statement",
}


@dataclass
class _Silence:
    """A wait during which nothing has moved. `is_doubted` means that the last verdict was IDLE."""

    events: int
    traffic: Traffic
    pause_looks: int = PAUSE_LOOKS_MIN
    looks_left: int = QUIET_LOOKS
    served_s: float = 0.0
    is_doubted: bool = False


class Watch:
    """Has one connection watched, for as long as it is open and its `activity` exists.

    `pid` is the one that the server, or a pooler, has announced. Create the watch before the first
    statement, and call `identify` as soon as possible.
    """

    def __init__(self, descriptor: int, pid: int, activity: Activity, route: Route) -> None:
        self.route = route
        self.login: Login | None = None
        self.silence: _Silence | None = None
        self._socket = DriverSocket(descriptor)
        self._pid = pid
        self._activity = weakref.ref(activity)
        self._events = 0
        self._traffic = Traffic()
        # The bytes that had been sent before the latest answer, at the least.
        self._answered_bytes = 0
        notice_fork()
        _watcher.add(self)

    def identify(self, row: Sequence[object]) -> None:
        """Take the session's description of itself, in the columns of a `Login`."""
        self.login = Login.of(row)

    @property
    def is_pooled(self) -> bool:
        return self.login is not None and self.login.pid != self._pid

    def is_of(self, activity: Activity) -> bool:
        return self._activity() is activity

    def look(self) -> bool:
        """Count one look, and return whether the connection still exists."""
        if (activity := self._activity()) is None:
            return False
        is_waiting = activity.is_waiting()
        is_idle = not is_waiting and activity.events == self._events
        if is_idle and not self._socket.has_backlog:
            self.silence = None
            return True
        if not self._socket.is_open():
            return False
        self._socket.excuse_full_window()
        self._note_progress(activity.events, self._socket.traffic())
        if not is_waiting or self._socket.has_input():
            self.silence = None
        elif self.silence is None:
            self.silence = _Silence(self._events, self._traffic)
        else:
            self.silence.looks_left -= 1
        return True

    def is_still_in(self, silence: _Silence) -> bool:
        activity = self._activity()
        return (
            self.silence is silence
            and activity is not None
            and activity.events == silence.events
            and activity.is_waiting()
            and self._socket.traffic() == silence.traffic
            and not self._socket.has_input()
        )

    def upload_looks(self) -> int:
        unanswered_bytes = self._traffic.sent_bytes - self._answered_bytes
        return min(unanswered_bytes // UPLOAD_BYTES_PER_LOOK, UPLOAD_LOOKS_MAX)

    def shut_down(self) -> None:
        self._socket.shut_down()

    def _note_progress(self, events: int, traffic: Traffic) -> None:
        if (events, traffic) != (self._events, self._traffic):
            self.silence = None
        if traffic.received_bytes != self._traffic.received_bytes:
            self._answered_bytes = self._traffic.sent_bytes
        self._events = events
        self._traffic = traffic


class _Inquiry:
    """Asks about the connections of one route, in a thread and on a connection of its own."""

    def __init__(self, due: Sequence[Watch], others: Sequence[Watch]) -> None:
        self._route = due[0].route
        self._due = [(watch, watch.silence) for watch in due if watch.silence]
        # A session that opens during the inquiry may be missing from the census.
        self._others = [watch for watch in others if watch.login]
        self._socket: DriverSocket | None = None
        self._looks_left = CONNECT_LOOKS_MAX
        self._has_ended = False

    def run(self) -> None:
        route = self._route
        # Whatever a driver or the app's connection code raises, nothing has been learnt.
        with suppress(BaseException), closing(route.connect()) as link:
            self._socket = DriverSocket(link.fileno())
            self._looks_left = ANSWER_LOOKS_MAX
            census = Census(route.login(link), route.sessions(link))
            self._drop_gone_sessions(census)
            for watch, silence in self._due:
                self._conclude(watch, silence, census, partial(route.end, link))
        for _, silence in self._due:
            silence.looks_left = max(silence.looks_left, PAUSE_LOOKS_MIN)
        self._has_ended = True

    def look(self) -> bool:
        """Count one look, and return whether the inquiry is still worth waiting for."""
        self._looks_left -= 1
        if self._looks_left <= 0 and self._socket:
            self._socket.shut_down()
        return self._looks_left > 0 and not self._has_ended

    def _drop_gone_sessions(self, census: Census) -> None:
        """Spare the idle connections a wait of their own."""
        for watch in self._others:
            if (
                judge(watch.login, census, is_pooled=watch.is_pooled, served_s=0)
                is SessionVerdict.GONE
            ):
                watch.shut_down()

    def _conclude(
        self, watch: Watch, silence: _Silence, census: Census, end: Callable[[Login], None]
    ) -> None:
        silence.served_s = silence.served_s or census.login.at_s
        login = watch.login
        verdict = judge(login, census, is_pooled=watch.is_pooled, served_s=silence.served_s)
        if not watch.is_still_in(silence):
            return
        if verdict is SessionVerdict.WAIT:
            silence.is_doubted = False
            silence.looks_left = silence.pause_looks
            silence.pause_looks = min(2 * silence.pause_looks, PAUSE_LOOKS_MAX)
            return
        if verdict is SessionVerdict.IDLE and not silence.is_doubted:
            silence.is_doubted = True
            silence.looks_left = PAUSE_LOOKS_MIN + watch.upload_looks()
            return
        # A pooler may have given the session to another client.
        if verdict is SessionVerdict.IDLE and login and not watch.is_pooled:
            with suppress(Exception):
                end(login)
        try:
            watch.route.report(f"gave up a silent database connection: {_REASONS[verdict]}")
        finally:
            watch.shut_down()


class _Watcher:
    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """A forked child must leave its parent's connections alone."""
        self._lock = threading.RLock()
        self._watches: set[Watch] = set()
        self._inquiries: dict[Hashable, _Inquiry] = {}
        self._is_running = False

    def add(self, watch: Watch) -> None:
        with self._lock:
            self._watches.add(watch)
            self._is_running = self._is_running or _start(self._run, "raytx-silence")

    def remove(self, activity: Activity) -> None:
        with self._lock:
            self._watches -= {watch for watch in self._watches if watch.is_of(activity)}

    def _run(self) -> None:
        # Tests often replace `time.sleep`.
        never = threading.Event()
        while True:
            never.wait(LOOK_S)
            with self._lock:
                watches = list(self._watches)
                if not (watches or self._inquiries):
                    self._is_running = False
                    return
            self._look(watches)

    def _look(self, watches: Sequence[Watch]) -> None:
        closed = set()
        for watch in watches:
            # A driver may raise while its connection is being closed.
            with suppress(Exception):
                if not watch.look():
                    closed.add(watch)
        with self._lock:
            self._watches -= closed
        self._inquiries = {key: one for key, one in self._inquiries.items() if one.look()}
        due = [one for one in watches if one.silence and one.silence.looks_left <= 0]
        for key in {watch.route.key for watch in due} - self._inquiries.keys():
            own = [watch for watch in watches if watch.route.key == key]
            inquiry = _Inquiry(
                [watch for watch in own if watch in due],
                [watch for watch in own if watch not in due],
            )
            if _start(inquiry.run, "raytx-inquiry"):
                self._inquiries[key] = inquiry


def stop_watching(activity: Activity) -> None:
    _watcher.remove(activity)


def _start(work: Callable[[], None], name: str) -> bool:
    """Start a thread outside any handler's context, and return whether that was possible."""
    try:
        Context().run(threading.Thread(target=work, name=name, daemon=True).start)
    except RuntimeError:
        return False
    return True


_watcher: Final = _Watcher()
after_fork(_watcher.reset)
