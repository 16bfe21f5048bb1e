"""How far each schedule has got, stored as a meta value of the log.

The state changes in the same write transaction as the tick's Begun record. It outlives that record,
so a tick never starts twice, even after its key has expired.
"""

from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from raytx.orchestrator.storage.tables import LogChanges, LogTables
from raytx.orchestrator.wire.messages import Tick
from raytx.orchestrator.wire.records import Decided, ScheduleMove, ScheduleState

_NAME: Final = "schedules"


class ScheduleStates:
    """The states of the deployed schedules, which must be reloaded after a failed write.

    Attributes:
        by_name: the states. The mapping is replaced at each change, so any thread may read it.
        undecided: the schedule of each last tick whose transaction is undecided, by transaction.
    """

    def __init__(self, tables: LogTables) -> None:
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
                state = replace(state, rule=rule, through_ms=max(state.through_ms, now_ms))
            found[name] = state
        if found != self.by_name:
            self._set(found)

    def is_new(self, tick: Tick) -> bool:
        state = self.by_name.get(tick.schedule)
        return state is not None and tick.at_ms > state.through_ms

    def move(self, move: ScheduleMove) -> None:
        """Advance a schedule; a schedule never moves backwards."""
        before = state = self.by_name.get(move.name)
        if state is None:
            return
        if move.transaction and move.through_ms > state.through_ms:
            state = replace(
                state, tick_ms=move.through_ms, transaction=move.transaction, outcome=""
            )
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

    def save(self, changes: LogChanges) -> None:
        if self.by_name is not self._saved:
            changes.meta.append((_NAME, msgspec.msgpack.encode(list(self.by_name.values()))))
            self._saved = self.by_name

    def _set(self, states: dict[str, ScheduleState]) -> None:
        self.by_name = states
        self.undecided = {
            one.transaction: name
            for name, one in states.items()
            if one.transaction and not one.outcome
        }
