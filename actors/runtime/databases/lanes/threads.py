"""The `Database` of a real service, which gives each lane in use a thread with a connection.

A lane for steps has its thread from its first job until its `Finish`. It gets the one that was used
last, so the others stay idle, and their connections can be closed. An idle connection never has an
open transaction.
"""

import asyncio
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, Final, NamedTuple

from raytx.actors.runtime.databases.lanes.job_runner import LanesReport
from raytx.actors.runtime.databases.lanes.lane import DatabaseLane, Shared
from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.jobs import Failure, FailureCause
from raytx.actors.runtime.databases.protocol.room import Allowance, LaneUse
from raytx.actors.runtime.handlers.quarantine import CrashMarks
from raytx.actors.runtime.handlers.suspects import crash_mark_of
from raytx.errors import ErrorCode
from raytx.lending.savepoints.constraints import Deferrables
from raytx.storage.app_sql import TransactionLostError
from raytx.telemetry.watchdog import ProgressCounter, Watchdog

# An unused connection is closed after this time, unless it is the one that was used last.
IDLE_S = 10.0
LOOK_S = 0.25
_QUEUED: Final = Failure(
    FailureCause.NO_ROOM, ErrorCode.UNAVAILABLE, "the connection pooler has no free connection"
)

Done = Callable[[Any], None]

# A query's time limit can interrupt its thread only between two waits.
_WAIT_S: Final = 1.0


class ConnectionThread:
    """Runs tasks in order, and passes their results to the event loop that has created it.

    Attributes:
        idle_since_s: when its latest flow has ended; for its owner's use.
    """

    def __init__(self, lane: DatabaseLane, name: str, watchdog: Watchdog, failed: Done) -> None:
        self.lane = lane
        self.idle_since_s = 0.0
        self._failed = failed
        self._loop = asyncio.get_running_loop()
        self._tasks = SimpleQueue[tuple[Callable[[], object], Done] | None]()
        self._busy = ProgressCounter()
        self._is_stopped = False
        # The number of tasks whose results the loop has yet to receive.
        self._unanswered = 0
        thread = threading.Thread(
            target=copy_context().run, args=(self._work,), name=name, daemon=True
        )
        thread.start()
        watchdog.watch(
            "handler",
            lambda: self._busy.progress() if lane.runs_app_code else None,
            lambda: thread.ident or 0,
        )

    @property
    def is_at_rest(self) -> bool:
        """Whether the thread has no task, and its connection has no open transaction."""
        return not (self._unanswered or self.lane.is_open)

    def run(self, task: Callable[[], object], done: Done = lambda _: None) -> None:
        self._unanswered += 1
        self._tasks.put((task, done))

    def stop(self) -> None:
        """Drop the queued tasks and all further results, and close the connection."""
        self._is_stopped = True
        self._tasks.put(None)

    def _work(self) -> None:
        while (queued := self._tasks.get()) is not None and not self._is_stopped:
            task, done = queued
            try:
                with self._busy:
                    result = task()
            except BaseException as error:  # noqa: BLE001 - the actor must not go on without it
                done = self._failed
                result = error
            # The loop may be closed when a job returns after the deployment was stopped.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._deliver, done, result)
        self.lane.close()

    def _deliver(self, done: Done, result: object) -> None:
        self._unanswered -= 1
        if not self._is_stopped:
            done(result)


class _Login(NamedTuple):
    """The thread that is logging in for a lane, and the jobs that wait for that."""

    thread: ConnectionThread
    waiting: list[tuple[jobs.Job, Done]]


class ThreadedDatabase:
    """Used from the event loop, except for `read`, which serves a query in its caller's thread."""

    def __init__(self, shared: Shared, watchdog: Watchdog, failed: Done) -> None:
        self._shared = shared
        self._watchdog = watchdog
        self._failed = failed
        self._loop = asyncio.get_running_loop()
        self._allowance = Allowance(shared.service.connections_max)
        self._threads: list[ConnectionThread] = []
        self._placed: dict[int, ConnectionThread] = {}
        self._logins: dict[int, _Login] = {}
        # The threads that no lane has, with and without a connection. The latest come last.
        self._idle: list[ConnectionThread] = []
        self._closed: list[ConnectionThread] = []
        # The lane whose login only tests the password, so that its failure is no shortage.
        self._testing: DatabaseLane | None = None
        self._queries = QueryLanes(shared, self._ask_for_room)
        self._shortages = 0
        self._marks: tuple[CrashMarks, range] | None = None
        self._is_closed = False
        self._timer = self._loop.call_later(LOOK_S, self._look)

    @property
    def name(self) -> str:
        return self._shared.name

    @property
    def deferrables(self) -> tuple[bool, ...]:
        return self._shared.deferrables

    @deferrables.setter
    def deferrables(self, kinds: tuple[bool, ...]) -> None:
        self._shared.deferrables = Deferrables(*kinds)

    def run(self, lane: int, job: jobs.Job, done: Done) -> None:
        if self._is_closed:
            return
        if isinstance(job, jobs.Finish) and self._has_nothing_to_end(lane, job):
            self._rest(self._placed.pop(lane))
            self._loop.call_soon(done, jobs.Finished(0))
        elif lane in self._placed or lane < 0:
            self._send(lane, job, done)
        elif lane in self._logins:
            self._logins[lane].waiting.append((job, done))
        elif isinstance(job, jobs.Finish):
            self._finish_without_thread(job, done)
        elif self._idle:
            self._placed[lane] = self._idle.pop()
            self._send(lane, job, done)
        elif self._shared.logins.has_queued:
            self._loop.call_soon(done, _QUEUED)
        else:
            thread = self._unconnected()
            self._logins[lane] = _Login(thread, [(job, done)])
            thread.run(thread.lane.connect, partial(self._on_login, lane, thread))

    def read(self, *arguments: Any) -> Any:
        """See `DatabaseLane.read`."""
        return self._queries.read(*arguments)

    def report(self) -> LanesReport:
        return self._shared.report()

    def use(self) -> LaneUse:
        return LaneUse(self._connected(), self._shortages, self._shared.logins.refusal)

    def use_marks(self, marks: CrashMarks) -> None:
        self._marks = marks, marks.add_lanes(self._shared.service.connections_max)

    def fit(self, allowance: Allowance) -> None:
        before = self._allowance
        self._allowance = allowance
        self._queries.is_full = allowance.is_full
        if self._is_closed:
            return
        if allowance.is_full:
            self._queries.close_unused(0)
        self._close_beyond(max(allowance.lanes, 1))
        if allowance.is_tight and not before.is_tight:
            self._warm_up()
        if allowance.resumes != before.resumes:
            self._shared.logins.note_resume()
        if allowance.probes != before.probes:
            self._probe()

    def spare(self, kept: int) -> None:
        if not self._shared.logins.refusal:
            self._close_beyond(kept)

    def close(self) -> None:
        self._is_closed = True
        self._timer.cancel()
        for thread in self._threads:
            thread.stop()
        self._queries.close()

    def _connected(self) -> int:
        in_use = (thread for lane, thread in self._placed.items() if lane >= 0)
        return len(self._idle) + sum(thread.lane.is_connected for thread in in_use)

    def _thread_of(self, lane: int) -> ConnectionThread:
        if lane not in self._placed:
            self._placed[lane] = self._new_thread(is_common=lane == jobs.FINISH_LANE)
        return self._placed[lane]

    def _unconnected(self) -> ConnectionThread:
        return self._closed.pop() if self._closed else self._new_thread(is_common=False)

    def _new_thread(self, *, is_common: bool) -> ConnectionThread:
        lane = DatabaseLane(self._shared, is_common=is_common)
        name = f"database-{self._shared.service.name}-{len(self._threads)}"
        thread = ConnectionThread(lane, name, self._watchdog, self._failed)
        self._threads.append(thread)
        return thread

    def _send(self, lane: int, job: jobs.Job, done: Done) -> None:
        thread = self._thread_of(lane)
        thread.run(
            partial(self._do, lane, thread.lane, job), partial(self._deliver, lane, job, done)
        )

    def _do(self, number: int, lane: DatabaseLane, job: jobs.Job) -> Any:
        """This method alone runs in the lane's thread."""
        if isinstance(job, jobs.Run) and self._marks is not None:
            marks, slots = self._marks
            marks.set(slots[number], crash_mark_of(job.command))
            result = lane.do(job)
            marks.clear(slots[number])
            return result
        result = lane.do(job)
        if isinstance(result, jobs.Surveyed):
            room = lane.do(jobs.FindRoom())
            return room if isinstance(room, Failure) else result._replace(room=room)
        first = job.then(result) if isinstance(job, jobs.Begin) else None
        return result.with_result(self._do(number, lane, first)) if first else result

    def _deliver(self, lane: int, job: jobs.Job, done: Done, result: Any) -> None:
        thread = self._placed[lane]
        if isinstance(result, Failure) and result.cause is FailureCause.UNREACHABLE:
            if isinstance(job, jobs.Begin):
                result = self._as_wait(thread, result)
            elif thread.lane.lacks_room:
                self._make_room()
        if lane >= 0 and isinstance(job, jobs.Finish):
            del self._placed[lane]
            self._rest(thread)
        done(result)

    def _has_nothing_to_end(self, lane: int, end: jobs.Finish) -> bool:
        """Whether the lane has no open transaction, as after a commit, and needs no thread."""
        if lane < 0 or end.rollbacks or end.commit:
            return False
        return lane in self._placed and self._placed[lane].is_at_rest

    def _finish_without_thread(self, end: jobs.Finish, done: Done) -> None:
        """End a transaction that has got no connection, and so has never begun."""
        if end.rollbacks or end.commit:
            self._send(jobs.FINISH_LANE, end, done)
        else:
            self._loop.call_soon(done, jobs.Finished(0))

    def _on_login(self, lane: int, thread: ConnectionThread, failure: Failure | None) -> None:
        login = self._logins.get(lane)
        if login is None or login.thread is not thread:
            # The lane has stopped waiting for this login.
            self._rest(thread)
        elif failure is None:
            del self._logins[lane]
            self._placed[lane] = thread
            for job, done in login.waiting:
                self._send(lane, job, done)
        else:
            self._rest(thread)
            self._reject(lane, self._as_wait(thread, failure))

    def _as_wait(self, thread: ConnectionThread, failure: Failure) -> Failure:
        """Let a flow whose login has failed wait for a connection, if there is hope of one."""
        if thread.lane.lacks_room:
            return failure._replace(cause=FailureCause.NO_ROOM)
        return failure._replace(cause=FailureCause.NO_LOGIN) if self._connected() else failure

    def _reject(self, lane: int, failure: Failure) -> None:
        (_, done), *later = self._logins.pop(lane).waiting
        if failure.cause is FailureCause.NO_ROOM and not self._connected():
            self._queries.close_idle()
        done(failure)
        for job, then in later:
            self.run(lane, job, then)

    def _rest(self, thread: ConnectionThread) -> None:
        if not thread.lane.is_connected:
            self._closed.append(thread)
            return
        thread.idle_since_s = time.monotonic()
        self._idle.append(thread)
        if self._allowance.lanes < self._shared.service.connections_max:
            self._close_beyond(max(self._allowance.lanes, 1))

    def _close_beyond(self, kept: int) -> None:
        while self._idle and self._connected() > kept:
            self._disconnect(self._idle.pop(0))

    def _disconnect(self, thread: ConnectionThread) -> None:
        thread.run(thread.lane.close)
        self._closed.append(thread)

    def _ask_for_room(self) -> None:
        # The loop may be closed when a query returns after the deployment was stopped.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._make_room)

    def _make_room(self) -> None:
        """Close the idle connections, because one that no flow could replace has found no room."""
        self._shortages += 1
        self._queries.close_idle()
        self.spare(0)

    def _warm_up(self) -> None:
        """Take the connections that a flow needs, before other services can take them all."""
        if self._allowance.is_pooled:
            finishing = self._thread_of(jobs.FINISH_LANE)
            finishing.run(finishing.lane.connect)
        if not (self._connected() or self._logins):
            thread = self._unconnected()
            thread.run(thread.lane.connect, lambda _: self._rest(thread))

    def _look(self) -> None:
        self._timer = self._loop.call_later(LOOK_S, self._look)
        logins = self._shared.logins
        if self._allowance.is_pooled:
            self._give_up(logins.find_queued())
        has_unused = self._has_unused() or self._queries.has_unused(IDLE_S)
        if has_unused and logins.can_replace:
            self._close_unused()
        elif logins.is_retry_due or (has_unused and not logins.refusal):
            self._test_password()

    def _give_up(self, queued: list[object]) -> None:
        """Stop waiting for logins that a pooler has queued. No driver could cancel them."""
        awaited = {login.thread.lane: lane for lane, login in self._logins.items()}
        for lane in queued:
            if isinstance(lane, DatabaseLane) and lane in awaited:
                self._reject(awaited[lane], _QUEUED)
            elif lane is not self._testing:
                self._shortages += 1
                self._queries.close_idle()

    def _has_unused(self) -> bool:
        if not self._idle or self._connected() <= 1:
            return False
        return time.monotonic() - self._idle[0].idle_since_s >= IDLE_S

    def _close_unused(self) -> None:
        self._queries.close_unused(IDLE_S)
        while self._has_unused():
            self._disconnect(self._idle.pop(0))

    def _test_password(self) -> None:
        """Find out whether logins work, because only then can a closed connection be replaced."""
        if self._testing is None:
            self._testing = self._probe()

    def _probe(self) -> DatabaseLane:
        def done(_: object) -> None:
            if self._testing is thread.lane:
                self._testing = None
            self._disconnect(thread)

        thread = self._unconnected()
        thread.run(thread.lane.connect, done)
        return thread.lane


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
