"""The retention watermark. Transactions that began and ended before it may be forgotten.

Transactions are dated by the wall clock, which may be wrong, so the retention period is measured in
the log's running time instead. For each period, the log keeps the lowest wall clock reading,
advanced by the time that has elapsed since the reading. The watermark stays one period below the
readings of the current and the previous period. The watermark is therefore below the date of every
transaction that is younger than one period.

With a steady clock, the watermark is the current time minus the period. A forward step of the clock
is ignored for one to two periods, and so is downtime, which looks the same. After a backward step,
the watermark does not advance until it is a full period behind the clock again. A new log has no
watermark during its first period, so a wrong clock that is corrected in that period does not leave
the watermark in the future.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from raytx.orchestrator.transaction_log.sleeper_counts import SleeperCounts
from raytx.storage.tables import LogChanges, LogMemory, LogTables
from raytx.wire.ids import began_ms_of, oldest_id
from raytx.wire.records import Ended

WATERMARK_EVERY_MS: Final = 1_000
ENDED_EXEMPT_MAX: Final = 100
# How far a shard's clock may be behind the log's.
LAG_MS_MAX: Final = 60_000
_STATE: Final = "retention"


class _State(msgspec.Struct, array_like=True):
    """The state that is stored beside the watermark.

    `previous_ms` and `current_ms` are the present time according to the lowest reading of the
    previous and the current period. `period_ms` is how long the log has run in the current period.
    `ended` has the entries of the exempt list that are not open transactions, such as those that
    have ended or fallen asleep since the watermark last rose.
    """

    previous_ms: int
    current_ms: int | None = None
    period_ms: int = 0
    ended: list[str] = []


class Watermark:
    """The watermark and its exempt transactions, which must be reloaded after a failed write.

    `ms` is in Unix ms, never falls, and is 0 until something can have expired. `exempt` is the
    sorted list of transactions below the watermark that services must not forget.

    The exempt list must not shrink unless the watermark rises. Services receive the lists in any
    order and merge them. If the list could shrink, a delayed longer list would exempt a transaction
    whose rows the services have already purged, and that transaction's perform would run again.

    A deferred transaction needs its rows too, because a perform may have succeeded without its
    shard's knowledge. There can be too many of them to list, so the list has only the time prefix
    of the oldest one's id, and services keep all rows from that time on.
    """

    def __init__(
        self,
        tables: LogTables,
        memory: LogMemory,
        sleepers: SleeperCounts,
        retention_ms: int,
        clock: Callable[[], int],
    ) -> None:
        self._open = memory.open
        self._unsettled = memory.unsettled
        self._sleepers = sleepers
        self._retention_ms = retention_ms
        self._clock = clock
        self._read_at_ms = clock()
        self._due_ms = 0
        self._has_risen = False
        self._has_changed = False
        self.ms: int = tables.meta("watermark_ms")
        self._state = _load(tables) or _State(self.ms + retention_ms if self.ms else 0)
        self._oldest_deferred = sleepers.oldest_deferred(LogChanges())
        self.exempt = self._exempt_below()

    def advance(self, now_ms: int) -> None:
        """Raise the watermark; the caller must then call `save`.

        The watermark rises once a second, and also when the wall clock is set.
        """
        if self._due_ms - WATERMARK_EVERY_MS <= now_ms < self._due_ms:
            return
        self._due_ms = now_ms + WATERMARK_EVERY_MS
        self._has_changed = True
        candidate = self._lowest_time_ms(now_ms) - self._retention_ms
        holding = min(
            (txn for txn, other in self._open.items() if not (other.parked or other.has_slept)),
            default=None,
        )
        if holding is not None:
            # Every woken flow may lengthen the exempt list, and only a rise of the watermark can
            # shorten it.
            forced_ms = self.ms + 1 if len(self._state.ended) > ENDED_EXEMPT_MAX else self.ms
            candidate = min(candidate, max(began_ms_of(holding), forced_ms))
        if candidate > self.ms:
            self.ms = candidate
            self._has_risen = True

    def save(self, changes: LogChanges) -> None:
        """Update the exempt list after a write's other changes, and add the state to be stored."""
        state = self._state
        if self._has_risen:
            changes.meta.append(("watermark_ms", self.ms))
            self._oldest_deferred = self._sleepers.oldest_deferred(changes)
            state.ended = []
        elif self.exempt:
            ended = [
                txn for txn in self.exempt if txn not in self._open and txn not in self._unsettled
            ]
            if ended != state.ended:
                state.ended = ended
                self._has_changed = True
        # A woken flow may be below the watermark. A new transaction may be below it too, if its
        # shard's clock is behind.
        opened = changes.begun + changes.woken
        if self._has_risen or (opened and min(opened)[0] < oldest_id(self.ms)):
            self.exempt = self._exempt_below()
        if self._has_changed:
            changes.meta.append((_STATE, msgspec.msgpack.encode(state)))
        self._has_risen = False
        self._has_changed = False

    def _lowest_time_ms(self, now_ms: int) -> int:
        """Record a wall clock reading; return the current time based on the lowest recent one."""
        state = self._state
        read_at_ms = self._clock()
        elapsed_ms = max(read_at_ms - self._read_at_ms, 0)
        self._read_at_ms = read_at_ms
        current_ms = now_ms
        if state.current_ms is not None:
            current_ms = min(now_ms, state.current_ms + elapsed_ms)
        state.period_ms += elapsed_ms
        if state.period_ms < self._retention_ms:
            state.previous_ms = state.previous_ms + elapsed_ms
            state.current_ms = current_ms
        else:
            state.previous_ms = current_ms
            state.current_ms = now_ms
            state.period_ms = 0
        return min(state.previous_ms, current_ms)

    def _exempt_below(self) -> list[str]:
        oldest = oldest_id(self.ms)
        held = {*self._open, *self._unsettled, *self._state.ended}
        if self._oldest_deferred:
            held.add(oldest_id(began_ms_of(self._oldest_deferred)))
        return sorted(txn for txn in held if txn < oldest)


def _load(tables: LogTables) -> _State | None:
    """Return the stored state, which new logs and logs of earlier releases lack."""
    stored = tables.meta(_STATE)
    try:
        return None if stored is None else msgspec.msgpack.decode(stored, type=_State)
    except (msgspec.MsgspecError, TypeError, ValueError) as error:
        raise tables.damaged(
            f"it is damaged: its meta value {_STATE!r} is unreadable: {error}"
        ) from error


def ended_at_ms(record: Ended, now_ms: int, watermark_ms: int) -> int:
    """Return when a transaction ended (Unix ms), by the shard's clock unless it lags far behind.

    The retention period starts at this time, and is measured by the log's clock. If the time were
    too early, a key would be forgotten as soon as its transaction had ended. The log's own clock
    may also be behind the watermark. In that case the watermark does not advance for at least the
    retention period.
    """
    return max(record.at_ms if record.at_ms >= now_ms - LAG_MS_MAX else now_ms, watermark_ms)
