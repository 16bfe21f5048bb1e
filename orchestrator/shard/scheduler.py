"""Starts the ticks of an app's schedules. Only shard 0 does this.

The log accepts a tick only if the tick is later than all that it has accepted or skipped. A
scheduler therefore keeps nothing that matters, and a replaced one can do no harm.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import islice, takewhile
from typing import Any

from raytx.orchestrator.definitions.saga import Saga
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.rpc.transport import RemoteLog, call_until_answered
from raytx.orchestrator.runtime.schedule import Schedule
from raytx.orchestrator.shard.relay import Relay, is_temporary
from raytx.orchestrator.telemetry.event_log import log_event
from raytx.orchestrator.values.redaction import redact
from raytx.orchestrator.wire.messages import OutcomeStatus, SubmitRequest, Tick
from raytx.orchestrator.wire.records import ScheduleMove, ScheduleState

# More missed ticks than this hold the schedule, because the clock may be wrong.
MISSED_MAX = 1_000
# A tick counts as missed once it is this late.
LATE_MS = 60_000
# How often the wall clock is read, since it may be adjusted, and how often a tick is retried.
CHECK_S = 1.0
# A failing `input` function may be slow and blocks the shard, so it is retried less and less often.
INPUT_RETRY_S_MIN = 30.0


class Scheduler:
    """Runs one schedule.

    Attributes:
        next_ms: the time of the next tick to start, which may be in the past; 0 if unknown.
        code: why that tick cannot start, or "" if nothing is wrong.
        message: an explanation of `code`.
    """

    def __init__(
        self,
        schedule: Schedule,
        saga: Saga,
        log: RemoteLog,
        relay: Relay,
        wall_ms: Callable[[], int],
    ) -> None:
        self._schedule, self._saga = schedule, saga
        self._log, self._relay, self._wall_ms = log, relay, wall_ms
        self.next_ms = 0
        self.code = self.message = ""
        # When to call a failed `input` function again, by the event loop's clock.
        self._input_retry_at_s, self._input_pause_s = 0.0, 0.0

    def report(self) -> dict[str, Any]:
        """Return the schedule's entry in the shard's status."""
        return {
            "name": self._schedule.name,
            "saga": self._saga.name,
            "next_ms": self.next_ms,
            "code": self.code,
            "message": redact(self.message),
        }

    async def run(self) -> None:
        while state := await self._move():
            self.next_ms = next(self._schedule.ticks_after(state.through_ms), 0)
            if not self.next_ms:
                return
            if self.next_ms > self._wall_ms():
                # An operator may have skipped a tick whose input could not be built.
                self._input_retry_at_s = 0.0
                self._note("", "")
                while (left_ms := self.next_ms - self._wall_ms()) > 0:  # noqa: ASYNC110 - the clock may be set
                    await asyncio.sleep(min(left_ms / 1_000, CHECK_S))
            elif not await self._catch_up(state):
                await asyncio.sleep(CHECK_S)

    async def _catch_up(self, state: ScheduleState) -> bool:
        """Start or skip the ticks that are due; return False if that has to be tried again."""
        schedule, wall_ms = self._schedule, self._wall_ms()
        unconfirmed = self._due(max(state.through_ms, state.confirmed_ms), wall_ms)
        if len(unconfirmed) > MISSED_MAX:
            self._note(ErrorCode.SCHEDULE_HELD, f"more than {MISSED_MAX:,} ticks were missed")
            return False
        if schedule.missed == "all":
            due = self._due(state.through_ms, wall_ms) if state.confirmed_ms else unconfirmed
        else:
            due = self._latest(state.through_ms, wall_ms)
        for tick_ms in due:
            if schedule.missed == "none" and wall_ms - tick_ms > LATE_MS:
                await self._move(tick_ms)
            elif not await self._start(tick_ms):
                return False
        return True

    async def _start(self, tick_ms: int) -> bool:
        schedule, self.next_ms = self._schedule, tick_ms
        if (payload := self._input_of(tick_ms)) is None:
            return False
        key, origin = schedule.key_of(tick_ms), Tick(schedule.name, tick_ms)
        answer = await self._relay.submit(
            SubmitRequest(0, key, self._saga.name, payload, 0, origin=origin)
        )
        if answer.status is OutcomeStatus.ACCEPTED:
            # The log has not moved the schedule if the tick has joined an existing transaction.
            await self._move(tick_ms, answer.transaction)
            self._note("", "")
            return True
        if answer.code == ErrorCode.PAUSED and schedule.missed == "none":
            await self._move(tick_ms)
            return True
        level = "WARNING" if is_temporary(answer) else "ERROR"
        self._note(answer.code, answer.message, level)
        return False

    def _input_of(self, tick_ms: int) -> bytes | None:
        now_s = asyncio.get_running_loop().time()
        if now_s < self._input_retry_at_s:
            return None
        try:
            payload = self._schedule.encode_input(self._saga, tick_ms)
        except DefiniteError as error:
            self._input_pause_s = max(2 * self._input_pause_s, INPUT_RETRY_S_MIN)
            self._input_retry_at_s = now_s + self._input_pause_s
            self._note(error.code, error.message)
            return None
        self._input_pause_s = 0.0
        return payload

    def _due(self, after_ms: int, wall_ms: int) -> list[int]:
        due = takewhile(wall_ms.__ge__, self._schedule.ticks_after(after_ms))
        return list(islice(due, MISSED_MAX + 1))

    def _latest(self, after_ms: int, wall_ms: int) -> list[int]:
        """Return the latest due tick, without enumerating all ticks of a long outage."""
        window_ms = LATE_MS
        while True:
            since_ms = max(after_ms, wall_ms - window_ms)
            due = list(takewhile(wall_ms.__ge__, self._schedule.ticks_after(since_ms)))
            if due or since_ms == after_ms:
                return due[-1:]
            window_ms *= 2

    async def _move(self, through_ms: int = 0, transaction: str = "") -> ScheduleState | None:
        move = ScheduleMove(self._schedule.name, through_ms, transaction)
        return await call_until_answered(lambda: self._log.move_schedule(move))

    def _note(self, code: str, message: str, level: str = "ERROR") -> None:
        if code and code != self.code:
            name = self._schedule.name
            log_event("tick_failed", level=level, code=code, schedule=name, message=message)
        self.code, self.message = str(code), message
