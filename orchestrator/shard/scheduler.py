"""Starts the ticks of an app's schedules. Only shard 0 does this.

The log accepts a tick only if the tick is later than all that it has accepted or skipped. A
scheduler therefore keeps nothing that matters, and a replaced one can do no harm.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import islice, takewhile

from raytx.application.cron import MINUTE_MS, tick_text
from raytx.application.schedule import Schedule
from raytx.definitions.definition import Definition
from raytx.errors import DefiniteError, ErrorCode
from raytx.orchestrator.shard.open_runs import OpenRuns
from raytx.orchestrator.shard.relay import Relay, is_temporary
from raytx.orchestrator.transaction_log.undone_work import DAY_MS
from raytx.rpc.transport import RemoteLog, call_until_answered
from raytx.telemetry.event_log import log_event
from raytx.values.redaction import redact
from raytx.wire.identities import tick_identity
from raytx.wire.ids import began_ms_of
from raytx.wire.log_messages import ScheduleMove, ScheduleState, SkipCause
from raytx.wire.messages import OutcomeStatus, SubmitRequest, Tick
from raytx.wire.records import Begun
from raytx.wire.statuses import RunningSchedule

# More missed ticks than this hold the schedule, because the clock may be wrong.
MISSED_MAX = 1_000
# So does a tick that is later than this, which is just less than a clock that is wrong by a month.
LATE_DAYS_MAX = 27
# A tick counts as missed once it is this late.
LATE_MS = 60_000
# How often the wall clock is read, since it may be adjusted, and how often a tick is retried.
CHECK_S = 1.0
# The longest pause between two looks at an open run, whose parts must be stored before any expires.
WATCH_S_MAX = 30.0
# A failing `input` function may be slow and blocks the shard, so it is retried less and less often.
INPUT_RETRY_S_MIN = 30.0


class Scheduler:
    """Runs one schedule.

    Attributes:
        next_ms: the time of the next tick to start, which may be in the past; 0 if unknown.
        code: why that tick cannot start, or "" if nothing is wrong.
        message: an explanation of `code`.
        behind: the transaction of the previous tick, if the next tick is queued behind it.
    """

    def __init__(
        self,
        schedule: Schedule,
        flow: Definition,
        log: RemoteLog,
        relay: Relay,
        wall_ms: Callable[[], int],
        *,
        deployment: str,
    ) -> None:
        self._schedule = schedule
        self._flow = flow
        self._deployment = deployment
        self._log = log
        self._relay = relay
        self._wall_ms = wall_ms
        self.next_ms = 0
        self.code = ""
        self.message = ""
        self.behind = ""
        # When the latest catch-up began. Ticks that become due during it are not missed ones.
        self._missed_until_ms = wall_ms()
        # The tick whose `input` failed, and when to try it again, by the event loop's clock.
        self._failed_ms = 0
        self._input_retry_at_s = 0.0
        self._input_pause_s = 0.0
        self._runs = OpenRuns(log, schedule.name)
        self._watch_new_run()

    def report(self) -> RunningSchedule:
        """Return the schedule's entry in the shard's status."""
        return RunningSchedule(
            name=self._schedule.name,
            saga=self._flow.name,
            next_ms=self.next_ms,
            code=self.code,
            message=redact(self.message),
            behind=self.behind,
            kept_open_by=self._awaited.transaction if self._awaited else "",
            kept_open_by_key=redact(self._awaited.key) if self._awaited else "",
        )

    async def run(self) -> None:
        while state := await self._move():
            await self._watch()
            if self._is_ahead(state):
                await self._return_to_present(state)
                continue
            self.next_ms = next(self._schedule.ticks_after(state.through_ms), 0)
            if not self.next_ms:
                return
            if self.next_ms > self._wall_ms():
                self._note("", "")
                await self._wait_for_tick(state)
            elif not await self._catch_up(state):
                await asyncio.sleep(CHECK_S)

    async def _wait_for_tick(self, state: ScheduleState) -> None:
        while (left_ms := self.next_ms - self._wall_ms()) > 0 and not self._is_ahead(state):
            await asyncio.sleep(min(left_ms / 1_000, CHECK_S))
            await self._watch()

    def _is_ahead(self, state: ScheduleState) -> bool:
        """Whether the log counts a tick as done that is still in the future."""
        wall_ms = self._wall_ms()
        if state.through_ms <= wall_ms + LATE_MS:
            return False
        return any(at <= state.through_ms for at in islice(self._schedule.ticks_after(wall_ms), 1))

    async def _return_to_present(self, state: ScheduleState) -> None:
        """Take back ticks that a wrong clock has skipped, or else ask an operator.

        The clock that is wrong may be the present one. That does no harm to a schedule that drops
        missed ticks, but any other would later start ticks that it had passed for good reason.
        """
        if self._schedule.missed == "none" and state.tick_ms < state.through_ms:
            state = await self._move(rewinds=True) or state
        if self._is_ahead(state):
            self.next_ms = next(self._schedule.ticks_after(self._wall_ms()), 0)
            self._note(
                ErrorCode.SCHEDULE_HELD,
                f"it has already reached {tick_text(state.through_ms)}, so the clock was ahead or "
                "is now behind",
            )
            await asyncio.sleep(CHECK_S)

    async def _catch_up(self, state: ScheduleState) -> bool:
        """Start or skip the ticks that are due; return False if that has to be tried again."""
        schedule = self._schedule
        wall_ms = self._wall_ms()
        unconfirmed = self._due(max(state.through_ms, state.confirmed_ms), wall_ms)
        if doubt := self._doubt_about(unconfirmed, wall_ms):
            await self._hold(doubt)
            return False
        if schedule.missed == "all":
            due = self._due(state.through_ms, wall_ms) if state.confirmed_ms else unconfirmed
        else:
            due = self._latest(state.through_ms, wall_ms)
            if due and self.next_ms < due[0]:
                await self._drop_late(due[0] - 1)
        for tick_ms in due:
            if schedule.missed == "none" and wall_ms - tick_ms > LATE_MS:
                await self._drop_late(tick_ms)
            elif not (previous := await self._overlapping()):
                if not await self._start(tick_ms):
                    return False
                if tick_ms > self._missed_until_ms:
                    self._missed_until_ms = wall_ms
            elif schedule.overlap == "skip" and not self._was_missed(tick_ms, previous):
                await self._move(tick_ms, cause=SkipCause.OVERLAP)
            else:
                self._note("", "")
                self.next_ms = tick_ms
                self.behind = previous
                return False
        return True

    async def _hold(self, doubt: str) -> None:
        """Report why the ticks are so late. Confirming the clock would not start a queued one."""
        may_be_queued = (self._schedule.overlap, self._schedule.missed) == ("queue", "all")
        if not may_be_queued:
            self._note(ErrorCode.SCHEDULE_HELD, doubt)
        elif previous := await self._overlapping():
            self._note("", "")
            self.behind = previous
        else:
            self._note(ErrorCode.SCHEDULE_HELD, f"{doubt}, or ticks were queued for that long")

    async def _drop_late(self, through_ms: int) -> None:
        cause = SkipCause.PAUSED if self.code == ErrorCode.PAUSED else SkipCause.MISSED
        if self.behind or await self._overlapping():
            cause = SkipCause.OVERLAP if self._schedule.overlap == "skip" else SkipCause.QUEUED
        await self._move(through_ms, cause=cause)

    def _watch_new_run(self) -> None:
        # The transaction that keeps the last tick's run open, unless that is its own.
        self._awaited: Begun | None = None
        # When to look at that run again, by the event loop's clock.
        self._watch_at_s = 0.0
        self._watch_pause_s = CHECK_S

    async def _watch(self) -> None:
        """Keep the stored parts of a run up to date, and find out which one to report.

        This goes on after the run has ended, because a redrive can open it again.
        """
        now_s = asyncio.get_running_loop().time()
        if self._schedule.overlap == "allow" or now_s < self._watch_at_s:
            return
        self._watch_at_s = now_s + self._watch_pause_s
        self._watch_pause_s = min(2 * self._watch_pause_s, WATCH_S_MAX)
        run, parts = await self._open_run()
        before = self._awaited.transaction if self._awaited else ""
        found = await self._runs.awaited(parts, before) if parts not in ((), (run,)) else None
        self._awaited = found.begun if found else None

    async def _overlapping(self) -> str:
        """Return the last tick's transaction if its run is open and must not overlap, else ""."""
        if self._schedule.overlap == "allow":
            return ""
        run, parts = await self._open_run()
        return run if parts else ""

    async def _open_run(self) -> tuple[str, tuple[str, ...]]:
        """Return the last tick's transaction and the open parts of its run, and store those."""
        state = await self._move()
        if state is None or not state.transaction:
            return "", ()
        parts = await self._runs.open_parts(state.known_parts)
        if parts != state.known_parts:
            move = ScheduleMove(state.name, known_parts=state.known_parts, open_parts=parts)
            state = await call_until_answered(lambda: self._log.move_schedule(move)) or state
        return state.transaction, state.known_parts

    def _was_missed(self, tick_ms: int, previous: str) -> bool:
        """Whether an outage or a pause has delayed a tick, rather than an earlier transaction."""
        return tick_ms <= min(self._missed_until_ms, began_ms_of(previous))

    def _doubt_about(self, due: list[int], wall_ms: int) -> str:
        """Say why an operator must confirm the clock before these ticks are handled, if so."""
        if len(due) > MISSED_MAX:
            return f"more than {MISSED_MAX:,} ticks were missed"
        if due and self._schedule.missed != "none" and wall_ms - due[0] > LATE_DAYS_MAX * DAY_MS:
            return f"a tick is {(wall_ms - due[0]) // DAY_MS:,} days late; the clock may be ahead"
        return ""

    async def _start(self, tick_ms: int) -> bool:
        schedule = self._schedule
        self.next_ms = tick_ms
        if (payload := self._input_of(tick_ms)) is None:
            return False
        identity = tick_identity(self._deployment, schedule.name, tick_ms)
        key = schedule.key_of(tick_ms)
        origin = Tick(schedule.name, tick_ms, identity)
        answer = await self._relay.submit(
            SubmitRequest(
                number=0, key=key, flow=self._flow.name, input=payload, duration_ms=0, origin=origin
            )
        )
        if answer.status is OutcomeStatus.ACCEPTED:
            # The log has not moved the schedule if the tick has joined an existing transaction.
            await self._move(tick_ms, answer.transaction)
            self._watch_new_run()
            self._note("", "")
            return True
        if answer.code == ErrorCode.KEY_SPENT:
            # Somebody has run or cancelled this tick long in advance.
            await self._move(tick_ms, cause=SkipCause.OPERATOR)
            return True
        if answer.code == ErrorCode.PAUSED and schedule.missed == "none":
            await self._move(tick_ms, cause=SkipCause.PAUSED)
            return True
        level = "WARNING" if is_temporary(answer) else "ERROR"
        self._note(answer.code, answer.message, level)
        return False

    def _input_of(self, tick_ms: int) -> bytes | None:
        now_s = asyncio.get_running_loop().time()
        if tick_ms != self._failed_ms:
            self._input_pause_s = 0.0
        elif now_s < self._input_retry_at_s:
            return None
        try:
            payload = self._schedule.encode_input(self._flow, tick_ms)
        except DefiniteError as error:
            self._input_pause_s = max(2 * self._input_pause_s, INPUT_RETRY_S_MIN)
            self._failed_ms = tick_ms
            self._input_retry_at_s = now_s + self._input_pause_s
            self._note(error.code, error.message)
            return None
        return payload

    def _due(self, after_ms: int, wall_ms: int) -> list[int]:
        due = takewhile(wall_ms.__ge__, self._schedule.ticks_after(after_ms))
        return list(islice(due, MISSED_MAX + 1))

    def _latest(self, after_ms: int, wall_ms: int) -> list[int]:
        """Return the latest due tick and those that it meets, without listing a long outage."""
        window_ms = LATE_MS
        while True:
            since_ms = max(after_ms, wall_ms - wall_ms % MINUTE_MS - window_ms - 1)
            due = list(takewhile(wall_ms.__ge__, self._schedule.ticks_after(since_ms)))
            if due or since_ms == after_ms:
                return [at_ms for at_ms in due if at_ms // MINUTE_MS == due[-1] // MINUTE_MS]
            window_ms *= 2

    async def _move(
        self,
        through_ms: int = 0,
        transaction: str = "",
        *,
        rewinds: bool = False,
        cause: SkipCause = SkipCause.UNKNOWN,
    ) -> ScheduleState | None:
        move = ScheduleMove(
            self._schedule.name, through_ms, transaction, rewinds=rewinds, cause=cause
        )
        return await call_until_answered(lambda: self._log.move_schedule(move))

    def _note(self, code: str, message: str, level: str = "ERROR") -> None:
        if code and code != self.code:
            name = self._schedule.name
            log_event("tick_failed", level=level, code=code, schedule=name, message=message)
        self.code = str(code)
        self.message = message
        self.behind = ""
