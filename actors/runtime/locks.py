"""The lock table of a serializable service: holders, waiters and wounds, without I/O.

Transaction ids sort by age, so a smaller id is an older transaction. Only the methods for reports
and repeated wounds iterate over all locks or all waiters.

A waiter *claims* the one key that blocks it. No younger step may take a claimed key in a
conflicting mode, so a stream of readers cannot starve a writer. The waiter's other keys stay
available, because otherwise one large order would block every order that shares an item with the
large one. When the claimed key becomes free, the waiter may therefore be blocked by another key.
This is called a *setback*. After a bounded number of setbacks, the waiter claims all its keys. It
then waits only for older transactions and for the current holders, and it wounds those holders.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Mapping
from heapq import heappop, heappush
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec

from raytx.actors.runtime.ledger import Key, Row
from raytx.orchestrator.wire.messages import LockWait

# Modes are bit flags. A transaction that holds both of the weaker modes excludes all other
# transactions, as if it held EXCLUSIVE.
SHARED: Final = 1
INSERT: Final = 2
EXCLUSIVE: Final = SHARED | INSERT
# This lock key represents the set of all keys. Iteration reads the set, and creating or deleting a
# key changes the set.
KEY_SET: Final = None
# A waiter tolerates as many setbacks as there are waiters, but at least this many. If the limit
# were fixed, all waiters in a long queue would reach the limit, and would then run strictly one at
# a time.
SETBACKS_MIN: Final = 8

LockKey = str | None
Modes = dict[LockKey, int]
# Encoded values by key. A value of None deletes the key.
Writes = dict[str, bytes | None]
_NOBODY: Final[Mapping[str, Any]] = {}


def conflict(mode: int, other: int) -> bool:
    return mode | other == EXCLUSIVE


class LockRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The yes vote of a locking step, stored as msgpack in the `data` column of table `locks`."""

    # The step's PREPARED row, which is written to the ledger at the commit or the final rollback.
    row: Row
    execution: int
    # The order in which this step ran within its transaction.
    position: int
    modes: Modes
    writes: Writes


class Waiter(msgspec.Struct, gc=False):
    """A step that waits for locks."""

    key: Key
    execution: int
    modes: Modes
    # The data that the caller needs to run the step again.
    work: Any
    # When the step began to wait, in Unix ms.
    since_ms: int
    # The key that blocks this waiter. The waiter is checked again only when this key is released.
    blocked_on: LockKey = None
    setbacks: int = 0


class Contest(NamedTuple):
    """A locked key that has waiters, and whether any waiter is older than the holder."""

    key: LockKey
    wounds: bool


class _Queue:
    """The waiters of one key, oldest first.

    The waiters that claim the key are listed by mode. The waiters that are blocked on the key are
    listed separately.
    """

    __slots__ = ("blocked", "by_mode")

    def __init__(self) -> None:
        self.by_mode: dict[int, list[Key]] = {}
        self.blocked: list[Key] = []

    def oldest_in_conflict(self, mode: int) -> str:
        """The oldest transaction that claims a conflicting mode; "" if there is none."""
        oldest = ""
        for wanted, steps in self.by_mode.items():
            if conflict(mode, wanted) and (not oldest or steps[0][0] < oldest):
                oldest = steps[0][0]
        return oldest


class LockTable:
    """Lock rows and waiters, with the changes that are not durable yet.

    The holders of a key never conflict with each other. If a key has several holders, they all have
    the same mode, so checking any one holder shows whether a request conflicts.

    Attributes:
        changed: the previous row of each step whose row has changed since `settle`.
    """

    def __init__(self, rows: Iterable[LockRow] = (), waiters: Iterable[Waiter] = ()) -> None:
        # The lock rows by transaction and step, ordered by `position`.
        self._rows: dict[str, dict[str, LockRow]] = {}
        self._holders: dict[LockKey, dict[str, int]] = {}
        self._buffers: dict[str, tuple[int, Writes]] = {}
        self._waiters: dict[str, dict[str, Waiter]] = {}
        self._claims: dict[Key, Modes] = {}
        self._queues: dict[LockKey, _Queue] = {}
        # This dict serves as an ordered set, because the order of a set of strings differs between
        # processes.
        self._freed: dict[LockKey, None] = {}
        self._unsent_wounds: dict[str, LockKey] = {}
        self._wounded: set[str] = set()
        self._waited: dict[Key, Waiter | None] = {}
        self.changed: dict[Key, LockRow | None] = {}
        for lock in sorted(rows, key=attrgetter("position")):
            self._add(lock)
        for waiter in waiters:
            self._enqueue(waiter)
        self.settle()

    @property
    def holding(self) -> int:
        """The number of transactions that hold locks."""
        return len(self._rows)

    @property
    def waiting(self) -> int:
        return len(self._claims)

    @property
    def has_freed(self) -> bool:
        """Whether `unblocked` may find a waiter."""
        return bool(self._freed)

    @property
    def locked_keys(self) -> int:
        return len(self._holders)

    def rows(self) -> list[LockRow]:
        return [lock for steps in self._rows.values() for lock in steps.values()]

    def rows_of(self, transaction: str) -> Mapping[str, LockRow]:
        """A transaction's lock rows by step, in the order in which the steps ran."""
        return self._rows.get(transaction, _NOBODY)

    def waiters_of(self, transaction: str) -> Mapping[str, Waiter]:
        return self._waiters.get(transaction, _NOBODY)

    def waiters(self) -> list[Waiter]:
        return [waiter for steps in self._waiters.values() for waiter in steps.values()]

    def next_position(self, transaction: str) -> int:
        rows = self._rows.get(transaction)
        return next(reversed(rows.values())).position + 1 if rows else 0

    def buffered(self, transaction: str, execution: int) -> Writes:
        """The writes of one execution's steps so far; the caller must not change them."""
        buffer = self._buffers.get(transaction)
        if buffer is None or buffer[0] != execution:
            buffer = self._buffers[transaction] = execution, {}
            for lock in self._rows[transaction].values():
                if lock.execution == execution:
                    buffer[1].update(lock.writes)
        return buffer[1]

    def blocker(self, transaction: str, modes: Modes) -> LockWait | None:
        """Return the first lock that the transaction cannot get now, or None if all are free."""
        holders, queues = self._holders, self._queues
        for key, mode in modes.items():
            if (key in holders or key in queues) and (
                other := self._blocker_of(transaction, key, mode)
            ):
                return LockWait(key, other)
        return None

    def hold(self, lock: LockRow) -> None:
        """Grant a step's locks, for which `blocker` must have returned None.

        The step's lock row replaces any row from an earlier execution.
        """
        transaction, step = lock.row.transaction, lock.row.step
        if earlier := self._rows.get(transaction, _NOBODY).get(step):
            self._drop(transaction, [earlier])
        self.changed.setdefault((transaction, step), None)
        self._add(lock)

    def release(self, transaction: str, execution_max: int) -> list[LockRow]:
        """Drop a transaction's rows and waiters up to an execution, and return the rows."""
        if transaction in self._waiters:
            for waiter in list(self._waiters[transaction].values()):
                if waiter.execution <= execution_max:
                    self.leave(waiter)
        rows = self._rows.get(transaction, _NOBODY).values()
        dropped = [lock for lock in rows if lock.execution <= execution_max]
        if dropped:
            self._drop(transaction, dropped)
        return dropped

    def wait(self, waiter: Waiter) -> None:
        """Queue a new waiter, and wound the younger holders that block it."""
        self._waited.setdefault(waiter.key, None)
        self._enqueue(waiter)

    def leave(self, waiter: Waiter) -> None:
        transaction, step = waiter.key
        self._waited.setdefault(waiter.key, waiter)
        del self._waiters[transaction][step]
        if not self._waiters[transaction]:
            del self._waiters[transaction]
        self._unclaim(waiter)

    def set_back(self, waiter: Waiter, setbacks: int, blocked_on: LockKey) -> None:
        """Record a setback, which means that a queued waiter was retried but is blocked again."""
        self._unclaim(waiter)
        waiter.setbacks, waiter.blocked_on = setbacks + 1, blocked_on
        self._claim(waiter)

    def unblocked(self) -> Iterator[Waiter]:
        """Yield the waiters that can get their locks, oldest first.

        The caller must run each waiter before taking the next one.
        """
        candidates: list[Key] = []
        while self._freed or candidates:
            while self._freed:
                for step in self._first_in_line(self._freed.popitem()[0]):
                    heappush(candidates, step)
            if candidates:
                transaction, name = heappop(candidates)
                waiter = self.waiters_of(transaction).get(name)
                if waiter is not None and self._review(waiter):
                    self.leave(waiter)
                    yield waiter

    def take_wounds(self) -> dict[str, Contest]:
        """The holders that were wounded since the last call."""
        wounds, self._unsent_wounds = self._unsent_wounds, {}
        return {holder: Contest(key, wounds=True) for holder, key in wounds.items()}

    def in_the_way(self) -> dict[str, Contest]:
        """Return all holders that are blocking other transactions."""
        found: dict[str, Contest] = {}
        for key, queue in self._queues.items():
            for holder, mode in self._holders.get(key, _NOBODY).items():
                oldest = queue.oldest_in_conflict(mode)
                if oldest and (oldest < holder or holder not in found):
                    found[holder] = Contest(key, wounds=oldest < holder)
        return found

    def settle(self) -> None:
        """Clear the record of changes, once the changes are durable."""
        self.changed, self._waited = {}, {}

    def undone(self) -> LockTable:
        """Return a copy of this table as it was at the last `settle`."""
        rows = {(one.row.transaction, one.row.step): one for one in self.rows()} | self.changed
        waiters = {one.key: one for one in self.waiters()} | self._waited
        table = LockTable(filter(None, rows.values()), filter(None, waiters.values()))
        # The undone changes may have moved a waiter's `blocked_on` to a key that is free again.
        table._freed = dict.fromkeys(table._queues)
        return table

    def _blocker_of(self, transaction: str, key: LockKey, mode: int) -> str:
        """Return the transaction that blocks a lock request, or "" if there is none.

        The blocker is a conflicting holder, or else an older waiter with a conflicting claim.
        """
        holders = self._holders.get(key, _NOBODY)
        for holder, held in holders.items():
            if holder != transaction:
                if conflict(mode, held):
                    return holder
                break
        queue = self._queues.get(key)
        # A holder skips the queue, because the queued steps may be waiting for this transaction.
        if queue is None or transaction in holders:
            return ""
        oldest = queue.oldest_in_conflict(mode)
        return oldest if oldest < transaction else ""

    def _first_in_line(self, key: LockKey) -> list[Key]:
        """Return the waiters that a change to this key may have unblocked.

        The waiters behind the oldest waiter want either the same mode or a conflicting mode. They
        therefore keep waiting until the oldest waiter has left the queue.
        """
        queue, holders = self._queues.get(key), self._holders.get(key, _NOBODY)
        if queue is None:
            return []
        if len(holders) != 1:
            return queue.blocked[:1]
        # The sole holder may be waiting to upgrade its lock. The holder is then queued behind steps
        # that cannot run until it finishes.
        own = self.waiters_of(next(iter(holders))).values()
        return queue.blocked[:1] + [waiter.key for waiter in own]

    def _review(self, waiter: Waiter) -> bool:
        """Return True if a waiter is unblocked. Otherwise, queue the waiter on its blocking key."""
        transaction = waiter.key[0]
        if self._blocker_of(transaction, waiter.blocked_on, waiter.modes[waiter.blocked_on]):
            return False
        found = self.blocker(transaction, waiter.modes)
        if found is not None:
            self.set_back(waiter, waiter.setbacks, found.key)
        return found is None

    def _enqueue(self, waiter: Waiter) -> None:
        transaction, step = waiter.key
        self._waiters.setdefault(transaction, {})[step] = waiter
        self._claim(waiter)

    def _claim(self, waiter: Waiter) -> None:
        modes, blocked_on = waiter.modes, waiter.blocked_on
        is_patient = waiter.setbacks < max(SETBACKS_MIN, self.waiting)
        claims = {blocked_on: modes[blocked_on]} if is_patient else modes
        self._claims[waiter.key] = claims
        for key, mode in claims.items():
            queue = self._queues.get(key) or self._queues.setdefault(key, _Queue())
            steps = queue.by_mode.setdefault(mode, [])
            insort(steps, waiter.key)
            # If this waiter is not the oldest for its mode, an older one has already wounded the
            # holders.
            if steps[0] == waiter.key:
                self._wound_younger_holders(waiter.key[0], key, mode)
        insort(self._queues[blocked_on].blocked, waiter.key)

    def _unclaim(self, waiter: Waiter) -> None:
        _remove(self._queues[waiter.blocked_on].blocked, waiter.key)
        for key, mode in self._claims.pop(waiter.key).items():
            queue = self._queues[key]
            _remove(queue.by_mode[mode], waiter.key)
            if not queue.by_mode[mode]:
                del queue.by_mode[mode]
            if queue.by_mode:
                self._freed[key] = None
            else:
                del self._queues[key]

    def _wound_younger_holders(self, transaction: str, key: LockKey, mode: int) -> None:
        for holder, held in self._holders.get(key, _NOBODY).items():
            if holder != transaction and not conflict(mode, held):
                return
            if holder > transaction:
                self._wound(holder, key)

    def _wound(self, transaction: str, key: LockKey) -> None:
        if transaction not in self._wounded:
            self._wounded.add(transaction)
            self._unsent_wounds[transaction] = key

    def _add(self, lock: LockRow) -> None:
        transaction = lock.row.transaction
        self._rows.setdefault(transaction, {})[lock.row.step] = lock
        buffer = self._buffers.get(transaction)
        if buffer is not None and buffer[0] == lock.execution:
            buffer[1].update(lock.writes)
        for key, mode in lock.modes.items():
            holders = self._holders.get(key)
            if holders is None:
                self._holders[key] = {transaction: mode}
            else:
                holders[transaction] = holders.get(transaction, 0) | mode
            # Wound this transaction if it has skipped the queue and now blocks an older waiter.
            if (
                key in self._queues
                and "" < self._queues[key].oldest_in_conflict(mode) < transaction
            ):
                self._wound(transaction, key)

    def _drop(self, transaction: str, dropped: list[LockRow]) -> None:
        """Release all of a transaction's locks, then reacquire the locks of its remaining rows."""
        rows = self._rows.pop(transaction)
        self._buffers.pop(transaction, None)
        self._wounded.discard(transaction)
        for lock in rows.values():
            for key in lock.modes:
                holders = self._holders.get(key)
                if holders is not None and holders.pop(transaction, 0):
                    if not holders:
                        del self._holders[key]
                    if key in self._queues:
                        self._freed[key] = None
        for lock in dropped:
            self.changed.setdefault((transaction, lock.row.step), lock)
            del rows[lock.row.step]
        for lock in rows.values():
            self._add(lock)


def _remove(steps: list[Key], step: Key) -> None:
    del steps[bisect_left(steps, step)]
