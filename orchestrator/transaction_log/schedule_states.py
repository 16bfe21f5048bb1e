"""How far each schedule has got, stored as a meta value of the log.

The state changes in the same write transaction as the tick's Begun record. It outlives that record,
so a tick never starts twice, even after its key has expired. A schedule goes back only after a
clock that was ahead, and only over ticks whose keys cannot have expired.
"""

from collections.abc import Mapping
from itertools import islice, takewhile
from typing import Final

import msgspec
from msgspec.structs import replace

from raytx.application.cron import Cron, schedule_of_key, tick_text
from raytx.orchestrator.transaction_log.undone_work import COUNTED_MAX, UndoneWork
from raytx.storage.tables import LogChanges, LogTables
from raytx.wire.log_messages import ScheduleMove, ScheduleState, SkipCause, Undone
from raytx.wire.messages import Tick
from raytx.wire.records import Begun, Decided

_NAME: Final = "schedules"


class ScheduleStates:
    """The states of the deployed schedules, which must be reloaded after a failed write.

    Attributes:
        by_name: the states. The mapping is replaced at each change, so any thread may read it.
        undecided: the schedule of each last tick whose transaction is undecided, by transaction.
    """

    def __init__(self, tables: LogTables, undone: UndoneWork) -> None:
        self._undone = undone
        stored = tables.meta(_NAME)
        try:
            states = msgspec.msgpack.decode(stored, type=list[ScheduleState]) if stored else []
        except (msgspec.MsgspecError, TypeError) as error:
            raise tables.damaged(
                f"it is damaged: its meta value {_NAME!r} is unreadable: {error}"
            ) from error
        self._set({state.name: state for state in states})
        self._saved = self.by_name

    def deploy(self, rules: Mapping[str, str], now_ms: int) -> None:
        """Keep only these schedules. One that is new or has a new rule has missed no ticks."""
        found = {}
        for name, rule in rules.items():
            state = self.by_name.get(name) or ScheduleState(name, rule, now_ms)
            if state.rule != rule:
                self._count_skipped(state, now_ms, now_ms, SkipCause.NEW_RULE)
                state = replace(state, rule=rule, through_ms=max(state.through_ms, now_ms))
            found[name] = state
        if found != self.by_name:
            self._set(found)

    def is_new(self, tick: Tick) -> bool:
        state = self.by_name.get(tick.schedule)
        return state is not None and tick.at_ms > state.through_ms

    def handle(self, move: ScheduleMove, now_ms: int, watermark_ms: int) -> None:
        """Carry out the request of a scheduler or an operator for a deployed schedule."""
        state = self.by_name[move.name]
        # Only an operator takes a schedule back over ticks that have started.
        back_ms = max(now_ms, watermark_ms, 0 if move.act else state.tick_ms)
        if move.rewinds and back_ms < state.through_ms:
            state = replace(state, through_ms=back_ms, confirmed_ms=min(state.confirmed_ms, now_ms))
            self._set(self.by_name | {state.name: state})
            self._undone.take_back_skips(state.name, back_ms)
        if not move.transaction:
            cause = SkipCause.OPERATOR if move.act else move.cause
            self._count_skipped(state, move.through_ms, now_ms, cause)
        self.move(move)

    def move(self, move: ScheduleMove) -> None:
        """Advance a schedule, unless it is further already."""
        before = state = self.by_name.get(move.name)
        if state is None:
            return
        if move.transaction and move.through_ms > state.through_ms:
            state = replace(
                state,
                tick_ms=move.through_ms,
                transaction=move.transaction,
                outcome="",
                open_parts=None,
            )
        if move.known_parts and move.known_parts == state.known_parts:
            state = replace(state, open_parts=move.open_parts)
        state = replace(
            state,
            through_ms=max(state.through_ms, move.through_ms),
            confirmed_ms=max(state.confirmed_ms, move.confirmed_ms),
        )
        if state != before:
            self._set(self.by_name | {state.name: state})

    def on_decided(self, decided: Decided) -> None:
        if (name := self.undecided.get(decided.transaction)) is not None:
            state = replace(self.by_name[name], outcome=decided.code or "COMMITTED")
            self._set(self.by_name | {name: state})

    def on_redriven(self, attempt: Begun) -> None:
        """Let the new attempt of any of a schedule's runs hold up its next tick."""
        if (state := self.by_name.get(schedule_of_key(attempt.key))) is not None:
            state = replace(state, open_parts=(attempt.transaction, *state.known_parts))
            self._set(self.by_name | {state.name: state})

    def save(self, changes: LogChanges) -> None:
        if self.by_name is not self._saved:
            changes.meta.append((_NAME, msgspec.msgpack.encode(list(self.by_name.values()))))
            self._saved = self.by_name

    def _count_skipped(
        self, state: ScheduleState, through_ms: int, now_ms: int, cause: SkipCause
    ) -> None:
        if through_ms <= state.through_ms:
            return
        ticks = Cron.of_rule(state.rule).ticks_after(state.through_ms)
        if skipped := list(islice(takewhile(through_ms.__ge__, ticks), COUNTED_MAX)):
            count = len(skipped)
            last = tick_text(skipped[-1])
            self._undone.add(
                [
                    Undone(
                        state.name,
                        code="",
                        count=count,
                        at_ms=now_ms,
                        example=last,
                        cause=cause,
                        previous=state.transaction,
                    )
                ]
            )

    def _set(self, states: dict[str, ScheduleState]) -> None:
        self.by_name = states
        self.undecided = {
            state.transaction: name
            for name, state in states.items()
            if state.transaction and not state.outcome
        }
