"""The claims of waiters, which keep younger transactions away from the keys that waiters need.

Without claims, a stream of small transactions could starve a large one. A waiter normally claims
all its keys. If the wait may be long, the waiter is *patient* and claims only the key that blocks
it, because one large order would otherwise hold up every order that shares an item with it. When
that key becomes free, another key may block the waiter, which is called a *setback*. After a
bounded number of setbacks, the waiter claims all its keys.

Takes and adds do not conflict, so a waiter keeps none of them back until it is *overdue*: until
every entry whose amounts it first waited for has left, and it still cannot run.
"""

from collections.abc import Mapping
from typing import Any, Final

from raytx.actors.runtime.steps.escrow import KeyUse, Stake
from raytx.actors.runtime.steps.locks import Blocker, Entry, LockSet, LockTable, covers

# A waiter tolerates as many setbacks as there are waiters, but at least this many. If the limit
# were fixed, all waiters in a long queue would reach the limit, and would then run strictly one at
# a time.
SETBACKS_MIN: Final = 8
# A wait that has lasted this long is expected to last longer.
LONG_WAIT_MS: Final = 250


class Claims:
    """The claims of the waiters that one pass, oldest first, has visited so far."""

    def __init__(self, locks: LockTable, now_ms: int) -> None:
        self._locks = locks
        self._now_ms = now_ms
        self._shared: dict[str, Entry] = {}
        self._exclusive: dict[str, Entry] = {}
        self._quantities: dict[str, Entry] = {}
        self._bounds: dict[str, Entry] = {}
        self._uses: dict[KeyUse, Entry] = {}
        self._scanners: list[tuple[Entry, LockSet]] = []
        self.is_empty = True

    def blocker(self, entry: Entry, needs: LockSet, stake: Stake) -> Blocker | None:
        """Return a claim that conflicts with new locks or with an entry's whole stake.

        A claim does not count if it conflicts with a key or range that the entry already holds,
        because the claiming waiter is waiting for this entry.
        """
        shared = self._shared
        exclusive = self._exclusive
        quantities = self._quantities
        granted = entry.granted
        sides: tuple[tuple[Mapping[str, Any], dict[str, Entry]], ...] = (
            (needs.exclusive, exclusive),
            (needs.exclusive, shared),
            (needs.shared, exclusive),
            (needs.exclusive, self._bounds),
            (needs.shared, quantities),
            (needs.stake.all_keys, exclusive),
            (needs.stake.lowest, shared),
        )
        for keys, claims in sides:
            if not claims:
                continue
            for key in filter(claims.__contains__, keys):
                # A reader does not wait for a bound, so a bound does not excuse its claim.
                own = granted.stake.lowest if claims is shared else granted.stake
                if key not in granted.exclusive and key not in granted.shared and key not in own:
                    return Blocker(key, claims[key])
        if self._uses:
            uses = self._locks.escrow.uses
            for use in filter(self._uses.__contains__, uses(entry, stake)):
                if use not in uses(entry, granted.stake):
                    return Blocker(use[0], self._uses[use])
        return self._range_blocker(entry, needs) if needs.ranges or self._scanners else None

    def add(self, entry: Entry, needs: LockSet, blocker: Blocker) -> None:
        """Add the claims of a waiter."""
        other = blocker.entry
        key = blocker.key
        may_take_long = (
            entry.caution
            or other.caution
            or other.is_patient
            or self._now_ms - entry.since_ms >= LONG_WAIT_MS
        )
        # An entry with several steps has given up the locks of its earlier steps. It claims their
        # keys, because the results of those steps would otherwise keep changing.
        entry.is_patient = bool(
            may_take_long
            and len(entry.works) == 1
            and entry.setbacks < max(SETBACKS_MIN, self._locks.waiting)
        )
        self.is_empty = False
        if entry.claimed_uses:
            self._uses.update(dict.fromkeys(entry.claimed_uses, entry))
        sides: tuple[tuple[Mapping[str, Any], dict[str, Entry]], ...] = (
            (needs.exclusive, self._exclusive),
            (needs.shared, self._shared),
            (needs.stake.lowest, self._quantities),
            (needs.stake.all_keys, self._bounds),
        )
        if entry.is_patient and (of_key := [claims for keys, claims in sides if key in keys]):
            for claims in of_key:
                claims[key] = entry
        else:
            for keys, claims in sides:
                claims.update(dict.fromkeys(keys, entry))
            if needs.ranges:
                self._scanners.append((entry, needs))

    def _range_blocker(self, entry: Entry, needs: LockSet) -> Blocker | None:
        changed_in = self._locks.changed_in
        changed_by = self._locks.changed_by
        added_in = self._locks.added_in
        for other, theirs in self._scanners:
            key = changed_in(theirs.ranges, needs.writes)
            if key is not None and changed_by(theirs.ranges, entry) is None:
                return Blocker(key, other)
            key = added_in(theirs.ranges, needs)
            if key is not None and added_in(theirs.ranges, entry.granted) is None:
                return Blocker(key, other)
        if not needs.ranges:
            return None
        for key, other in self._quantities.items():
            is_new = covers(needs.ranges, key) and not covers(entry.granted.ranges, key)
            if is_new and self._locks.may_be_absent(key):
                return Blocker(key, other)
        for key, other in self._exclusive.items():
            writes = other.needs.writes if other.needs else {}
            is_new = key in writes and not covers(entry.granted.ranges, key)
            if is_new and changed_in(needs.ranges, {key: writes[key]}) is not None:
                return Blocker(key, other)
        return None
