"""Hands a service's lanes to its entries, and takes them back.

`lane_queue` says which entry is next, `room` how many lanes may be used, and `crowds` who must give
a lane up.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol

from raytx.actors.runtime.databases.protocol import jobs
from raytx.actors.runtime.databases.protocol.direct_calls import SharedCore
from raytx.actors.runtime.databases.protocol.entries import SqlEntry
from raytx.actors.runtime.databases.protocol.jobs import Failure, FailureCause
from raytx.actors.runtime.databases.protocol.lane_queue import LaneQueue
from raytx.actors.runtime.databases.protocol.room import LaneRoom

# A flow keeps its lane at a web service between two steps that follow each other this closely.
IDLE_MS: Final = 50


class LaneUser(SharedCore, Protocol):
    """The parts of `DatabaseCore` that `LaneAllocator` needs."""

    now_ms: int
    prepares_early: bool
    entries: dict[str, SqlEntry]

    def begin(self, entry: SqlEntry) -> None: ...

    def advance(self, entry: SqlEntry) -> None: ...

    def end_wait(self, entry: SqlEntry) -> None: ...

    def start_on(self, lane: int, job: jobs.Job, then: Callable[[Any], None]) -> None: ...


class LaneAllocator:
    """The lanes of one service.

    Attributes:
        by_lane: the entry on each lane that is in use. It may have been dropped or suspended.
        votes_max: the server's limit on prepared transactions.
        may_interrupt: whether a step that waits for a lock can be cancelled.
    """

    def __init__(self, core: LaneUser, lanes: int) -> None:
        self.by_lane: dict[int, SqlEntry] = {}
        self.queue = LaneQueue(lanes, self.by_lane.values(), core.is_live)
        self.room = LaneRoom(lanes)
        self.votes_max = lanes
        self.may_interrupt = True
        self._core = core
        self._free = list(reversed(range(lanes)))

    def make_room(self) -> None:
        """Make room for queued flows, if others are idle or too many wait for the same holder."""
        self.room.notice_shortages(self._core.now_ms)
        self.limit()
        entries = self._core.entries.values()
        if self._core.prepares_early and any(entry.is_queued for entry in entries):
            for entry in filter(self._may_suspend, self.by_lane.values()):
                self._suspend(entry)
        for entry in self.queue.crowds.surplus(self._core.entries.values(), self._core.now_ms):
            assert entry.lock is not None
            if entry.call is not None:
                entry.call.give_way()
            elif self.may_interrupt:
                # A request that cannot be cancelled would get the row, only to be rolled back.
                message = f"a row that is locked by {entry.lock.holder}"
                self._core.fail(entry, Failure(FailureCause.CONFLICT, code="", message=message))
        self.grant()

    def limit(self) -> None:
        self.queue.limit(min(self.room.allowance.lanes, max(self.votes_max, 1)))

    def grant(self) -> None:
        """Give the free lanes to queued entries, and begin their transactions."""
        while entry := self.queue.take(self._core.now_ms):
            self._core.end_wait(entry)
            entry.lane = self._free.pop()
            entry.lane_ms = self._core.now_ms
            entry.commits_before = self.queue.lines.commits
            self.by_lane[entry.lane] = entry
            self._core.begin(entry)

    def release(self, lane: int) -> None:
        if entry := self.by_lane.pop(lane, None):
            if entry.may_have_committed:
                self.queue.lines.commits += 1
            self._free.append(lane)
            self.grant()

    def queue_again(self, entry: SqlEntry, cause: FailureCause) -> None:
        """Let an entry wait for a lane that has a connection. This uses up no attempt."""
        self._give_lane_back(entry)
        running = sum(other.lane == lane for lane, other in self.by_lane.items())
        if cause is FailureCause.NO_ROOM:
            self.room.note_shortage(running, self._core.now_ms)
        else:
            self.room.note_refusal(running)
        self.limit()
        entry.busy_ms = self._core.now_ms
        self.queue.add(entry, self._core.now_ms)
        if entry.call is not None:
            entry.call.excuse()

    def _give_lane_back(self, entry: SqlEntry) -> None:
        lane = entry.lane
        assert lane is not None
        entry.lane = None
        end = jobs.Finish(entry.transaction)
        self._core.start_on(lane, end, lambda _: self.release(lane))

    def _may_suspend(self, entry: SqlEntry) -> bool:
        # Only an entry that has a lane, runs no job and has not been asked yet can give the lane
        # up.
        if entry.lane is None or entry.busy_ms is not None or entry.idle_ms is None:
            return False
        return (
            self._core.now_ms - entry.idle_ms >= IDLE_MS
            and self._core.is_live(entry)
            and not (entry.is_sealed or entry.recorded_steps is not None)
            and not self.queue.keeps_others_out(entry, self._core.now_ms)
        )

    def _suspend(self, entry: SqlEntry) -> None:
        assert entry.lane is not None
        entry.idle_ms = None
        entry.busy_ms = self._core.now_ms
        self._core.start_on(entry.lane, jobs.Suspend(), partial(self._on_suspended, entry))

    def _on_suspended(self, entry: SqlEntry, suspended: bytes | Failure | None) -> None:
        """Free the lane of a flow that has only read. Its next step queues for another one."""
        entry.busy_ms = None
        entry.is_reported = False
        # The flow has written something, or its next step has arrived meanwhile.
        if suspended is None or entry.next_message or not self._core.is_live(entry):
            self._core.advance(entry)
        elif isinstance(suspended, Failure):
            self._core.drop(entry)
        else:
            entry.suspended = suspended
            self._give_lane_back(entry)
