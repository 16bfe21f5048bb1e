"""Finds the lock holders that other transactions are waiting for, and builds inquiries about them.

An inquiry *wounds* a holder if an older transaction is waiting for that holder. Only `repeated` and
`waits` iterate over all entries.
"""

from collections.abc import Iterator, Mapping
from heapq import nsmallest
from operator import attrgetter

from raytx.actors.runtime.handler_state.quantities import shown
from raytx.actors.runtime.steps.locks import NOTHING, Blocker, Entry, LockTable
from raytx.wire.ids import partition_of
from raytx.wire.messages import Inquiry
from raytx.wire.statuses import LockWaitReport, OwnLockWait


class Contests:
    """The wounds that the waiters of one lock table have dealt."""

    def __init__(self, locks: LockTable) -> None:
        self._locks = locks
        self._unsent: dict[Entry, str] = {}

    def wound_for(self, waiter: Entry, blocker: Blocker) -> None:
        """Wound the younger holders of the key that blocks a waiter."""
        for holder in self._younger_holders(waiter, blocker):
            if not holder.is_wounded:
                self._unsent[holder] = blocker.key
                holder.is_wounded = True

    def await_rivals(self, waiter: Entry, blocker: Blocker) -> None:
        """Follow a wait for the amounts of other entries, and wound the younger of them.

        Entries that arrive later are left alone until the waiter is overdue; see `claims`.
        """
        rivals = waiter.rivals
        while rivals and not rivals[-1].rows:
            rivals.pop()
        if waiter.claimed_uses or rivals == []:
            waiter.claimed_uses = waiter.claimed_uses.union(blocker.uses)
        if not rivals:
            waiter.rivals = list(self._locks.escrow.rivals(waiter, blocker.uses))
            self.wound_for(waiter, blocker)

    def new_wounds(self, epochs: Mapping[int, int]) -> list[Inquiry]:
        """Return the wounds that were dealt since the last call."""
        wounds = self._unsent
        self._unsent = {}
        return [
            self.inquiry(holder, epochs, key=key, wounds=True)
            for holder, key in wounds.items()
            if holder.rows
        ]

    def repeated(self, epochs: Mapping[int, int]) -> list[Inquiry]:
        """Return an inquiry about each holder that blocks a waiter or is the first of a chain."""
        found: dict[Entry, tuple[str, bool]] = {
            entry: (_key_between(entry, next(iter(entry.behind))), False)
            for entry in self._locks.entries.values()
            if entry.behind and not entry.ahead
        }
        for waiter in self._locks.waiters.values():
            if (blocker := waiter.blocker) is not None and blocker.entry.rows:
                found.setdefault(blocker.entry, (blocker.key, False))
                found.update(
                    dict.fromkeys(self._younger_holders(waiter, blocker), (blocker.key, True))
                )
        return [
            self.inquiry(holder, epochs, key=key, wounds=wounds)
            for holder, (key, wounds) in found.items()
        ]

    def waits(self, limit: int) -> list[LockWaitReport]:
        """List the oldest waiters, for the service's status."""
        waiters = nsmallest(limit, self._locks.waiters.values(), key=attrgetter("age"))
        return [
            OwnLockWait(
                transaction=waiter.transaction,
                step=waiter.works[-1].command.step,
                since_ms=waiter.since_ms,
                key=shown(waiter.blocker.key),
                holder=waiter.blocker.entry.transaction,
            )
            for waiter in waiters
            if waiter.blocker is not None
        ]

    def inquiry(
        self,
        holder: Entry,
        epochs: Mapping[int, int],
        step: str = "",
        *,
        key: str | None = None,
        wounds: bool = False,
    ) -> Inquiry:
        """Return an inquiry about an entry. `key` is a key that another transaction needs."""
        named = key
        if named is None:
            granted = holder.granted
            named = next(iter(granted.exclusive or granted.stake.all_keys or granted.shared), None)
        return Inquiry(
            transaction=holder.transaction,
            step=step or next(iter(holder.rows)),
            epoch=epochs.get(partition_of(holder.transaction), 0),
            execution=holder.execution,
            wound=wounds,
            key=None if named is None else shown(named),
            is_contested=key is not None,
            is_carried=holder.is_carried,
        )

    def _younger_holders(self, waiter: Entry, blocker: Blocker) -> Iterator[Entry]:
        if not blocker.entry.rows:
            # The blocker is an older waiter, which deals its own wounds.
            return
        if blocker.uses:
            yield from (
                entry for entry in waiter.rivals or () if entry.rows and entry.age > waiter.age
            )
            return
        key = blocker.key
        needs = waiter.needs or NOTHING
        for holder in (blocker.entry, *self._locks.holders(key)):
            conflicts = (
                holder is blocker.entry
                or key in needs.exclusive
                or key in holder.granted.exclusive
                or (key in needs.stake.lowest and key in holder.granted.shared)
                or (key in needs.shared and key in holder.granted.stake.lowest)
            )
            if conflicts and holder.age > waiter.age:
                yield holder


def _key_between(first: Entry, second: Entry) -> str:
    """Return a key on which two entries of a chain conflict, or "" if they conflict on a range."""
    mine = first.granted
    theirs = second.granted
    for key in (*theirs.exclusive, *theirs.shared):
        if key in mine.exclusive or (key in mine.shared and key in theirs.exclusive):
            return key
    return ""
