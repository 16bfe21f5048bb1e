"""The recent work that was left undone and that no caller hears of, stored as a meta value.

That is every skipped tick, and every started transaction or tick that aborted with an `E_` code
and has not been redriven. The value changes in the same write transaction as the decision, the
redrive or the schedule.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from raytx.errors import ErrorCode
from raytx.storage.tables import LogChanges, LogTables
from raytx.wire.log_messages import Undone
from raytx.wire.records import StoredTransaction

HOUR_MS: Final = 3_600_000
DAY_MS: Final = 24 * HOUR_MS
KEPT_DAYS: Final = 7
# The number of skipped ticks that are counted at once, since counting blocks the log.
COUNTED_MAX: Final = 1_000
_NAME: Final = "undone"


def is_failure(code: str) -> bool:
    """Whether an abort with this code is one that neither the app nor a person has chosen."""
    return code.startswith("E_") and code != ErrorCode.CANCELLED


class UndoneWork:
    """The entries of the last `KEPT_DAYS`, which must be reloaded after a failed write."""

    def __init__(self, tables: LogTables) -> None:
        stored = tables.meta(_NAME)
        try:
            self._entries = msgspec.msgpack.decode(stored, type=list[Undone]) if stored else []
        except (msgspec.MsgspecError, TypeError) as error:
            raise tables.damaged(
                f"it is damaged: its meta value {_NAME!r} is unreadable: {error}"
            ) from error
        self._saved = self._entries

    def recent(self, now_ms: int, days: int = KEPT_DAYS) -> list[Undone]:
        """Return the entries, oldest first; safe to call from any thread."""
        # An entry from a clock that was far ahead must not be reported for years.
        return [undone for undone in self._entries if abs(now_ms - undone.at_ms) < days * DAY_MS]

    def add(self, added: Iterable[Undone]) -> None:
        merged = None
        for undone in added:
            if merged is None:
                oldest_ms = undone.at_ms - KEPT_DAYS * DAY_MS
                merged = {_group(kept): kept for kept in self._entries if kept.at_ms > oldest_ms}
            before = merged.pop(_group(undone), None)
            count = undone.count + (before.count if before else 0)
            merged[_group(undone)] = msgspec.structs.replace(undone, count=count)
        if merged is not None:
            self._entries = list(merged.values())

    def take_back_skips(self, schedule: str, after_ms: int) -> None:
        """Forget the ticks that were skipped after a time to which the schedule has returned."""
        self._entries = [
            undone
            for undone in self._entries
            if undone.code or undone.name != schedule or undone.at_ms <= after_ms
        ]

    def take_back_abort(self, redriven: StoredTransaction) -> None:
        """Stop counting an abort, because its work runs again."""
        begun = redriven.begun
        decided = redriven.decided
        assert decided is not None
        # The entry has the log's time, and the decision has that of a shard.
        distances = {
            place: (undone.at_ms < decided.at_ms, abs(undone.at_ms - decided.at_ms))
            for place, undone in enumerate(self._entries)
            if (undone.name, undone.code) == (begun.flow, decided.code)
            and abs(undone.at_ms // HOUR_MS - decided.at_ms // HOUR_MS) <= 1
        }
        if distances and begun.has_no_caller:
            place = min(distances, key=distances.__getitem__)
            undone = self._entries[place]
            left = (
                [msgspec.structs.replace(undone, count=undone.count - 1)]
                if undone.count > 1
                else []
            )
            self._entries = [*self._entries[:place], *left, *self._entries[place + 1 :]]

    def save(self, changes: LogChanges) -> None:
        if self._entries is not self._saved:
            changes.meta.append((_NAME, msgspec.msgpack.encode(self._entries)))
            self._saved = self._entries


def _group(entry: Undone) -> tuple[str, str, int, int]:
    return entry.name, entry.code, entry.cause, entry.at_ms // HOUR_MS
