"""Runs the jobs of a scratch database in threads, while simulated time stands still.

Simulated time goes on only when every job has ended or waits for a lock, so a run can be repeated.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import nullcontext
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from threading import Thread
from typing import Any, Final

from raytx.actors.runtime.databases.adapters.errors import diagnosis_in
from raytx.actors.runtime.databases.lanes.lane import Shared
from raytx.actors.runtime.databases.port import LaneSession, SpecialCase
from raytx.actors.runtime.databases.protocol import jobs
from raytx.app_code.user_code import fresh_context, tracebacks_collected
from raytx.lending.silence.watcher import stop_watching
from raytx.testing.budget import checkpoint
from raytx.testing.contract.databases.database_harness import Scratch
from raytx.testing.contract.databases.handler_errors import HandlerErrors, WatchedLane
from raytx.testing.simulation.databases.scratch_control import ScratchControl
from raytx.wire.messages import Command

# How long to wait before asking the server whether a job is blocked, at first and at most.
_POLL_S_MIN: Final = 0.003
_POLL_S_MAX: Final = 0.05
# A handler may wait for a lock in Python that a blocked handler holds, which no server can see.
# It is given up after the first time, and after the second once that has happened in a database.
_STALL_S: Final = 5.0
_KNOWN_STALL_S: Final = 0.2


class LaneThread(WatchedLane):
    """A lane with its thread. Connecting is slow, so one process after another uses it."""

    def __init__(self, shared: Shared, errors: HandlerErrors) -> None:
        super().__init__(shared, errors)
        self._work = SimpleQueue[Callable[[], None] | None]()
        # A session that has prepared a vote keeps its name until it finishes that vote.
        self._has_vote = False
        Thread(target=self._serve, name=f"database-{shared.service.name}", daemon=True).start()

    @property
    def session_id(self) -> int:
        session: Any = self._session
        return int(session.connection.link.pid) if session else 0

    @property
    def is_in_use(self) -> bool:
        return self._is_open or self._has_vote

    @property
    def is_open(self) -> bool:
        return self._is_open

    def assign(self, shared: Shared, number: int) -> None:
        self._shared = shared
        self._is_common = number == jobs.FINISH_LANE

    def submit(self, work: Callable[[], Any]) -> Future[Any]:
        future = Future[Any]()

        def run() -> None:
            try:
                future.set_result(work())
            except BaseException as error:  # noqa: BLE001 - the future's reader gets it
                future.set_exception(error)

        self._work.put(partial(copy_context().run, run))
        return future

    def do(self, job: jobs.Job) -> Any:
        self._has_vote = isinstance(job, jobs.Seal) and not job.commits
        return super().do(job)

    def abandon(self) -> None:
        """End the open transaction. A closed connection would free its rows only later."""
        has_vote = self._has_vote
        if self._is_open:
            self.do(jobs.Finish(""))
        if has_vote:
            self.close()
        self._has_vote = False

    def stop(self) -> Future[Any]:
        closed = self.submit(self.close)
        self._work.put(None)
        return closed

    def _run_and_seal(self, run: jobs.Run) -> jobs.Answer | jobs.Failure:
        """Leave a direct step's commit to a later job, so that other orders can come in between."""
        return fresh_context().run(self._run, run)

    def _connect(self) -> LaneSession:
        session = super()._connect()
        unwatch(session.connection)
        return session

    def _failure_of(self, command: Command, error: BaseException) -> jobs.Failure:
        """Keep a statement that raytx has cancelled out of the report of the app's exceptions."""
        found = diagnosis_in(error)
        is_cancelled = found is not None and found.case is SpecialCase.CANCELLED
        with tracebacks_collected() if is_cancelled else nullcontext():
            return super()._failure_of(command, error)

    def _serve(self) -> None:
        while (work := self._work.get()) is not None:
            work()


class LaneThreads:
    """All lanes of one scratch database."""

    def __init__(self, scratch: Scratch, control: ScratchControl, errors: HandlerErrors) -> None:
        self._errors = errors
        self._scratch = scratch
        self._control = control
        self._all: list[LaneThread] = []
        self._idle: list[LaneThread] = []
        # The unfinished work, in the order of its start, and the function that gets its result.
        self._running: dict[LaneThread, tuple[Future[Any], Callable[[Any], None]]] = {}
        self._stalled: set[Future[Any]] = set()
        # The work that was waiting for a lock when the last job had settled.
        self._blocked: set[Future[Any]] = set()

    @property
    def has_open_transactions(self) -> bool:
        return any(lane.is_open for lane in self._all)

    def take(self, shared: Shared, number: int) -> LaneThread:
        if not self._idle:
            self._idle.append(LaneThread(shared, self._errors))
            self._all.append(self._idle[0])
        lane = self._idle.pop(0)
        lane.assign(shared, number)
        return lane

    def start(self, lane: LaneThread, work: Callable[[], Any], done: Callable[[Any], None]) -> None:
        """Do some work until it waits for a lock. It may also let the work of others go on."""
        with self._scratch.confining():
            self._running[lane] = lane.submit(work), done
            self._settle()

    def cancel(self, lane: LaneThread) -> None:
        if lane in self._running:
            with self._scratch.confining():
                self._control.cancel(lane.session_id)
                # The server may still list the lock as awaited.
                wait([self._running[lane][0]], _KNOWN_STALL_S)
                self._settle()

    def give_back(self, lanes: list[LaneThread]) -> None:
        """Do what the end of their process would: open transactions end, and prepared ones stay."""
        for lane in self._running.keys() & lanes:
            self._running[lane] = self._running[lane][0], _ignore
        while busy := [lane for lane in lanes if lane.is_in_use or lane in self._running]:
            if idle := [lane for lane in busy if lane not in self._running]:
                self.start(idle[0], idle[0].abandon, _ignore)
            else:
                for lane in busy:
                    self.cancel(lane)
        self._idle += lanes

    def give_back_all(self) -> None:
        self.give_back([lane for lane in self._all if lane not in self._idle])

    def disconnect_all(self) -> None:
        """Close the connections of the lanes, which must all have been given back."""
        wait([lane.submit(lane.close) for lane in self._all])

    def close(self) -> None:
        """After a Ctrl-C, a handler may still be running. Dropping the database then ends it."""
        for lane in self._running:
            self._control.cancel(lane.session_id)
        wait([lane.stop() for lane in self._all], _STALL_S)

    def _settle(self) -> None:
        began_s = time.monotonic()
        has_rivals = sum(lane.is_in_use or lane in self._running for lane in self._all) > 1
        poll_s = _POLL_S_MIN if has_rivals else _POLL_S_MAX
        while busy := {lane: one for lane, (one, _) in self._running.items() if not one.done()}:
            newest = next(reversed(busy.values()))
            # Most jobs release no lock, so ask at once whether the others are still blocked.
            if newest in self._blocked:
                self._blocked.clear()
            elif wait([newest], poll_s).done:
                continue
            else:
                poll_s = min(2 * poll_s, _POLL_S_MAX)
            blocked = self._control.blocked([lane.session_id for lane in busy])
            working = {one for lane, one in busy.items() if lane.session_id not in blocked}
            if working <= self._stalled and not any(one.done() for one in busy.values()):
                break
            stall_s = _KNOWN_STALL_S if self._stalled else _STALL_S
            if len(self._running) > 1 and time.monotonic() > began_s + stall_s:
                self._stalled |= working
            checkpoint()
        if self._control.knows_releases_at_once:
            self._blocked = set(busy.values()) - self._stalled
        for lane, (future, done) in list(self._running.items()):
            if future.done():
                del self._running[lane]
                done(future.result())


def unwatch(connection: Any) -> None:
    """Exempt a connection from the search for silent ones.

    It may wait while another service runs. An inquiry would then be led to that service's scratch
    database, and conclude that the sessions of this one are gone.
    """
    stop_watching(connection.link.activity)


def _ignore(_result: object) -> None: ...
