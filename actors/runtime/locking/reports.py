"""What a serializable service's status says about the locks and holds that are only in memory."""

from collections import Counter
from collections.abc import Iterable
from itertools import islice
from typing import Final

from raytx.actors.runtime.handler_state.holds import Holds
from raytx.actors.runtime.handler_state.quantities import shown
from raytx.actors.runtime.steps.ledger import Key
from raytx.actors.runtime.steps.locks import LockTable
from raytx.actors.runtime.steps.work import Handled
from raytx.actors.runtime.stored_state.store_reader import lock_modes
from raytx.errors import ErrorCode
from raytx.wire.messages import LockWait
from raytx.wire.statuses import CarriedLock, HoldReport
from raytx.wire.step_names import BUILT_IN

# The status lists at most this many carried rows, the oldest first, and this many keys of each.
ROWS_SHOWN_MAX: Final = 200
KEYS_SHOWN_MAX: Final = 20
REFUSALS_MS: Final = 300_000
REFUSALS_MAX: Final = 10_000
_HELD: Final = ErrorCode.HELD.value


def carried_locks(locks: LockTable) -> list[CarriedLock]:
    """Describe the oldest carried rows. A round may be running in another thread."""
    # Copying a dict's values is atomic, and lock rows are immutable.
    entries = list(locks.entries.values())
    rows = (lock for entry in entries for lock in list(entry.rows.values()))
    own = (lock for lock in rows if lock.is_carried and lock.row.step_kind not in BUILT_IN)
    found = []
    for lock in islice(own, ROWS_SHOWN_MAX):
        row = lock.row
        modes = lock_modes(lock)
        first = islice(modes.items(), KEYS_SHOWN_MAX)
        found.append(
            CarriedLock(
                transaction=row.transaction,
                step=row.step,
                operation=row.operation,
                state=row.state.name,
                code=row.code,
                prepared_ms=row.prepared_ms,
                locks=[(key and shown(key), mode) for key, mode in first],
                lock_count=len(modes),
            )
        )
    return found


class HeldRefusals:
    """The steps that were recently refused with E_HELD; used from the event loop."""

    def __init__(self) -> None:
        # The time and cause of each step's refusal, oldest first.
        self._recent: dict[Key, tuple[int, LockWait]] = {}

    def note(self, outcomes: Iterable[Handled], now_ms: int) -> None:
        for outcome in outcomes:
            if (reply := outcome.reply) is not None and reply.code == _HELD and reply.lock:
                key = reply.transaction, reply.step
                self._recent.pop(key, None)
                self._recent[key] = now_ms, reply.lock
                if len(self._recent) > REFUSALS_MAX:
                    del self._recent[next(iter(self._recent))]

    def report(self, holds: Holds, now_ms: int) -> HoldReport | None:
        """Describe the hold that has refused the most steps, among those that still exist."""
        self._recent = {
            k: refusal for k, refusal in self._recent.items() if now_ms - refusal[0] < REFUSALS_MS
        }
        for hold, count in Counter(wait for _, wait in self._recent.values()).most_common():
            key = repr(hold.key)
            holder = hold.holder
            if holder in holds.executions:
                return HoldReport(steps=count, within_ms=REFUSALS_MS, key=key, holder=holder)
        return None
