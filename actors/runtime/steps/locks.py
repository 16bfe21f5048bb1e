"""The lock table of a serializable service, without I/O.

An *entry* is all of one transaction's steps at this service. Either all of its steps hold their
locks and have lock rows, or the entry holds nothing and is a *waiter*. The rows of an entry that
runs alone are *stored*. All other rows are *carried*: they travel to the log with the decision.

Entries may hold conflicting locks if they form a *chain*: the younger entry has run on the pending
writes of the older one, and can commit only after the older one. An entry is *behind* the entries
that it conflicts with, and those entries are *ahead* of it. If an entry is dropped, every entry
behind it is *voided*: it becomes a waiter, and runs again under a new *ticket*.

Takes and adds lock a *quantity* in a third mode, which conflicts with reads and writes but not with
itself. Their bounds conflict only with writes; see `escrow`. Neither conflict forms a chain.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import reduce
from itertools import count
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from raytx.actors.runtime.handler_state.holds import Holds
from raytx.actors.runtime.handler_state.state import decode_value
from raytx.actors.runtime.steps.escrow import NO_STAKE, Amounts, Escrow, KeyUse, Stake
from raytx.actors.runtime.steps.ledger import Key, Row
from raytx.wire.ids import began_ms_of, begin_order
from raytx.wire.messages import Caution, LockWait
from raytx.wire.step_names import HOLD

SHARED: Final = 1
EXCLUSIVE: Final = 3
# Data formats 4 to 7 have no ranges. Their lock rows lock this key instead, in mode SHARED for any
# iteration and in mode INSERT for any insertion or deletion.
KEY_SET: Final = None
INSERT: Final = 2
# An entry joins the chain on a key only if the chain is shorter than this. Each rerun divides the
# entry's limit by four, so that an entry whose runs are wasted waits instead.
CHAIN_MAX: Final = 256
# Within this period, all transactions of one shard count as older than those of the next shard.
# Shards therefore alternate at a contended key with whole chains, not with single transactions.
SLICE_MS: Final = 100

LockKey = str | None
# Encoded values by key. A value of None deletes the key.
Writes = dict[str, bytes | None]
# An inclusive start and an exclusive end. The end is None if the range is unbounded.
KeyRange = tuple[str, str | None]
ALL_KEYS: Final[KeyRange] = ("", None)
_NO_ROWS: Final[Mapping[str, Any]] = {}
_NO_LINKS: Final[dict[Entry, None]] = {}


class LockRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The vote of a locking step, stored as msgpack in the `data` column of table `locks`."""

    # PREPARED or REFUSED. The former reaches the ledger at the commit or the final rollback.
    row: Row
    execution: int
    # The position of this step in its entry. For a hold, the number of its settled steps.
    position: int
    # The locks on keys that the step has only read. Every written key is locked exclusively.
    modes: dict[LockKey, int]
    writes: Writes
    ticket: int = 0
    # The ranges in which no other transaction may insert or delete a key.
    ranges: tuple[KeyRange, ...] = ()
    # The name of the shard that sent the step.
    shard: str = ""
    # See `Stake`. Before data format 16, this was the sum of the takes, which is a valid bound.
    least: Amounts = {}
    deltas: Amounts = {}
    # The keys at which the step has read a change of an earlier step of its transaction.
    own_reads: tuple[str, ...] = ()
    # For an undo, the steps that it undoes. Its writes and amounts are those of the whole entry.
    undone: tuple[str, ...] = ()
    # For a hold or a resume, the rows of all steps of the flow's earlier parts.
    earlier: tuple[LockRow, ...] = ()
    # Whether the row is kept only in memory, and travels to the log with the decision.
    is_carried: bool = False
    below: Amounts = {}
    # For an undo, the new `Stake.lowest` of the whole entry. Release 0.2.0 did not store it.
    lowest: Amounts | None = None
    # Whether the step's `TooLittle` errors have the value in their text, as in release 0.2.0.
    shows_values: bool = True

    @property
    def is_hold(self) -> bool:
        return self.row.step == HOLD


class NetChanges(NamedTuple):
    """The combined changes of some steps. No written key has a delta."""

    writes: Writes
    deltas: Amounts
    # The lowest net change of each quantity, at any point from the last settled step on.
    lowest: Amounts


def net_of(steps: Iterable[LockRow], settled: int = 0) -> NetChanges:
    """Combine the rows of the app's steps, of which the first `settled` can never be undone."""
    writes, deltas, lowest = net = NetChanges({}, {}, {})
    for number, lock in enumerate(steps):
        writes.update(lock.writes)
        for key, delta in lock.deltas.items():
            total = deltas[key] = deltas.get(key, 0) + delta
            lowest[key] = total if number < settled else min(total, lowest.get(key, 0))
    for key in writes.keys() & deltas.keys():
        del deltas[key], lowest[key]
    return net


class LockSet(msgspec.Struct, frozen=True, gc=False):
    """The locks that one or more steps need."""

    shared: Mapping[str, Any]
    exclusive: Mapping[str, Any]
    writes: Writes
    ranges: tuple[KeyRange, ...]
    stake: Stake = NO_STAKE
    # The net change of each quantity that is not among the writes.
    deltas: dict[str, int] = {}
    # Whether the writes and deltas replace those of the earlier steps.
    is_undo: bool = False
    # For a single undo, the amounts that replace those in `Stake.lowest`.
    lowest: Amounts | None = None

    @classmethod
    def of(cls, lock: LockRow) -> LockSet:
        if lock.earlier:
            writes, deltas, _ = net_of(lock.earlier)
            return cls({}, writes, writes, (), Stake(deltas, deltas, {}, {}), deltas)
        modes = {key: mode for key, mode in lock.modes.items() if key is not KEY_SET}
        ranges = (ALL_KEYS,) if lock.modes.get(KEY_SET, 0) & SHARED else lock.ranges
        shared = {key: mode for key, mode in modes.items() if mode == SHARED}
        exclusive = {key: mode for key, mode in modes.items() if mode != SHARED} | lock.writes
        lowest = lock.lowest
        deltas = lock.deltas
        highest = dict.fromkeys(lowest, 0) | deltas if lowest else deltas
        stake = Stake(lowest or deltas, highest, lock.least, lock.below)
        return cls(shared, exclusive, lock.writes, ranges, stake, deltas, bool(lock.undone), lowest)

    def joined(self, later: LockSet) -> LockSet:
        """Add the locks of one later step."""
        if self is NOTHING:
            return later
        writes = later.writes
        deltas = later.deltas
        if not later.is_undo:
            writes = {**self.writes, **writes}
            if self.deltas:
                summed = _summed(self.deltas, deltas).items()
                deltas = {key: delta for key, delta in summed if key not in writes}
        stake = self.stake.joined(later.stake, {} if later.is_undo else self.deltas)
        return LockSet(
            {**self.shared, **later.shared},
            {**self.exclusive, **later.exclusive},
            writes,
            self.ranges + later.ranges,
            replace(stake, lowest=stake.lowest | later.lowest) if later.lowest else stake,
            deltas,
            self.is_undo or later.is_undo,
        )


def _summed(first: dict[str, int], second: dict[str, int]) -> dict[str, int]:
    return first | {key: first.get(key, 0) + amount for key, amount in second.items()}


NOTHING: Final = LockSet({}, {}, {}, ranges=())


class Blocker(msgspec.Struct, frozen=True):
    """The key that a waiter cannot lock, and the entry that holds or claims that key."""

    key: str
    entry: Entry
    # What the waiter waits for, if only its amounts keep it from running.
    uses: tuple[KeyUse, ...] = ()


class Entry(msgspec.Struct, eq=False):
    """One transaction's steps at this service."""

    transaction: str
    execution: int
    # Entries of one chain follow each other in this order.
    order: str
    # Decides which of two conflicting entries goes first. A smaller age is older.
    age: tuple[int, str, str]
    # The shard process that sent the steps, or "" if that process is unknown.
    peer: str
    caution: Caution
    ticket: int
    is_carried: bool = False
    # The prepares of `execution`, by position. The first `placed` of them have lock rows.
    works: list[Any] = []
    placed: int = 0
    # The lock rows by step. After a shard's crash, they include rows of an earlier execution.
    rows: dict[str, LockRow] = {}
    # The locks of all rows, and the writes of the rows of `execution`.
    granted: LockSet = NOTHING
    # The writes of earlier executions, which the new execution will probably repeat. Their inserts
    # and deletions keep scans waiting. They are not stored, so they must never link a chain.
    replaced_writes: Writes | None = None
    # Whether the entry keeps the locks and stake of an earlier execution.
    is_superseded: bool = False
    # `Stake.lowest` of the earlier executions. It stays reserved for the steps that will run again.
    replaced_lowest: Amounts | None = None
    # These dicts serve as ordered sets, so that every process visits entries in the same order.
    ahead: dict[Entry, None] = {}
    behind: dict[Entry, None] = {}
    reruns: int = 0
    is_wounded: bool = False
    # The positions of the prepares that need a reply at the end of the round.
    unanswered: dict[int, None] = {}
    # The commits that have arrived while other entries are still ahead.
    commits: list[Any] = []
    # The remaining fields describe a waiter. `needs` has the locks of its last run.
    needs: LockSet | None = None
    # The lock rows that the entry had when it was last voided.
    voided_rows: Mapping[str, LockRow] | None = None
    # The hold that has refused a step and its execution, by step.
    refused_by: dict[str, tuple[LockWait, int]] | None = None
    blocker: Blocker | None = None
    # When the entry began to wait, in Unix ms; 0 if it has not waited.
    since_ms: int = 0
    # How often the waiter was blocked by a different key than before.
    setbacks: int = 0
    # Whether the waiter claims only the key that blocks it.
    is_patient: bool = False
    # The entries on whose takes, adds or refusals the waiter depends; see `Contests.await_rivals`.
    rivals: list[Entry] | None = None
    # The uses of quantities that an overdue waiter keeps younger entries from.
    claimed_uses: frozenset[KeyUse] = frozenset()

    def current_rows(self) -> list[LockRow]:
        """Return the rows of `execution`, by position."""
        if not self.is_superseded:
            return list(self.rows.values())
        rows = (lock for lock in self.rows.values() if lock.execution == self.execution)
        return sorted(rows, key=attrgetter("position"))

    def shows_values(self, step: str) -> bool:
        """Whether a step first ran under release 0.2.0, and so keeps that text for `TooLittle`.

        The flow may have sent the text to a provider, whose request must not change on a rerun.
        """
        return step in self.rows and self.rows[step].shows_values

    def may_follow(self, other: Entry) -> bool:
        """Whether this entry may hold its locks behind an entry that it conflicts with."""
        return (
            other.order < self.order
            and other.peer == self.peer
            and not (self.caution or other.caution)
        )


def age_of(transaction: str, shard: str) -> tuple[int, str, str]:
    return began_ms_of(transaction) // SLICE_MS, shard, begin_order(transaction)


def covers(ranges: Iterable[KeyRange], key: str) -> bool:
    return any(start <= key and (end is None or key < end) for start, end in ranges)


class LockTable:
    """The entries of a service, with the changes to their lock rows that are not durable yet.

    Args:
        first_ticket: must exceed every ticket that the service has ever used.

    Attributes:
        committed: reads a committed value. The caller sets this attribute for each round.
        waiters: the entries that have steps to run, by transaction.
        writers: the entries that hold each key exclusively, in the order of their chain.
        voided: the entries that were voided since the caller last emptied this list.
        has_freed: whether any lock was released since the caller last reset this flag.
        changed: the previous row of each step whose row has changed since `settle`.
        has_changed_stored: whether any of these changes concerns a stored row.
    """

    def __init__(self, committed: Callable[[str], bytes | None], first_ticket: int = 1) -> None:
        self.committed = committed
        self.entries: dict[str, Entry] = {}
        self.waiters: dict[str, Entry] = {}
        self.writers: dict[str, list[Entry]] = {}
        self.holds = Holds()
        self.escrow: Escrow[Entry] = Escrow(self.holds, self._quantity)
        self.voided: list[Entry] = []
        self.has_freed = False
        self.changed: dict[Key, LockRow | None] = {}
        self.has_changed_stored = False
        self.tickets = count(first_ticket)
        self._readers: dict[str, dict[Entry, None]] = {}
        self._scanners: dict[Entry, None] = {}

    @property
    def holding(self) -> int:
        """The number of transactions that hold locks."""
        return max(len(self.entries) - len(self.waiters), 0)

    @property
    def waiting(self) -> int:
        return len(self.waiters)

    @property
    def locked_keys(self) -> int:
        """The number of locked keys. A key counts once for each mode."""
        return len(self.writers) + len(self._readers) + len(self.escrow.changers)

    def rows(self) -> list[LockRow]:
        return [lock for entry in self.entries.values() for lock in entry.rows.values()]

    def rows_of(self, transaction: str) -> Mapping[str, LockRow]:
        entry = self.entries.get(transaction)
        return _NO_ROWS if entry is None else entry.rows

    def load(self, rows: Iterable[LockRow], age_of: Callable[[str, str], Any]) -> None:
        """Rebuild the entries and their chains from the stored rows.

        No entry may end up behind one that it was not behind before, because its vote lacks that
        condition. An entry's conflicts are therefore found from the net effect of all its steps.
        """
        by_transaction: dict[str, list[LockRow]] = {}
        for lock in sorted(rows, key=attrgetter("execution", "position")):
            by_transaction.setdefault(lock.row.transaction, []).append(lock)
        for transaction in sorted(by_transaction, key=begin_order):
            locks = by_transaction[transaction]
            # A hold is older than any other execution of its flow.
            if locks[0].is_hold:
                self.add_hold(locks.pop(0))
            if not locks:
                continue
            age = age_of(transaction, locks[-1].shard)
            _, _, order = age
            first = locks[0]
            entry = Entry(
                transaction, first.execution, order, age, peer="", caution=Caution.ALONE, ticket=0
            )
            entry.is_carried = first.is_carried
            self.entries[transaction] = entry
            lock_sets = [LockSet.of(lock) for lock in locks]
            ahead = self.conflicts(entry, reduce(LockSet.joined, lock_sets))
            for lock, needs in zip(locks, lock_sets, strict=True):
                if lock.execution != entry.execution:
                    self.supersede(entry, lock.execution)
                entry.ticket = lock.ticket
                self.grant(entry, lock, needs, ahead)
        self.settle()

    def add_hold(self, hold: LockRow) -> None:
        net = net_of(hold.earlier, hold.position)
        taken = {key: max(-lowest, 0) for key, lowest in net.lowest.items()}
        self.holds.add(hold.row.transaction, hold.execution, net.writes, taken)

    def remove_hold(self, hold: LockRow) -> None:
        net = net_of(hold.earlier)
        self.holds.remove(hold.row.transaction, net.writes, net.deltas)
        self.has_freed = True

    def amount_blocker(self, entry: Entry, stake: Stake) -> Blocker | None:
        """Return an entry that must end before another can have this stake in all."""
        if uses := tuple(self.escrow.awaited(entry, stake)):
            return Blocker(uses[0][0], next(self.escrow.rivals(entry, uses)), uses)
        return None

    def quantity_blocker(self, entry: Entry, needs: LockSet) -> Blocker | None:
        """Return a conflict between a take or an add, and a read, a write or a scan."""
        escrow = self.escrow
        stake = needs.stake
        if not (escrow.floors or escrow.ceilings):
            if stake is NO_STAKE and not escrow.changers:
                return None
            # Usually nobody reads, writes or scans a quantity.
            if (
                not (needs.ranges or self._scanners)
                and escrow.changers.keys().isdisjoint({**needs.shared, **needs.exclusive})
                and self.writers.keys().isdisjoint(stake.all_keys)
                and self._readers.keys().isdisjoint(stake.lowest)
            ):
                return None
        return self._find_quantity_blocker(entry, needs)

    def _find_quantity_blocker(self, entry: Entry, needs: LockSet) -> Blocker | None:
        escrow = self.escrow
        stake = needs.stake
        sides: tuple[tuple[Mapping[str, Any], Mapping[str, Iterable[Entry]]], ...] = (
            (needs.shared, escrow.changers),
            (needs.exclusive, escrow.changers),
            (needs.exclusive, escrow.floors),
            (needs.exclusive, escrow.ceilings),
            (stake.all_keys, self.writers),
            (stake.lowest, self._readers),
        )
        for keys, holders in sides:
            if not (keys and holders):
                continue
            for key in filter(holders.__contains__, keys):
                for other in holders[key]:
                    if other is not entry:
                        return Blocker(key, other)
        rivals_in_ranges = self.entries.values() if needs.ranges else ()
        for other in rivals_in_ranges:
            if (
                other is not entry
                and (found := self.added_in(needs.ranges, other.granted)) is not None
            ):
                return Blocker(found, other)
        for other in self._scanners:
            if (
                other is not entry
                and (found := self.added_in(other.granted.ranges, needs)) is not None
            ):
                return Blocker(found, other)
        return None

    def added_in(self, ranges: Collection[KeyRange], needs: LockSet) -> str | None:
        """Return an absent key in the ranges that a take or an add would insert, if any."""
        changed = needs.stake.lowest
        return next((k for k in changed if covers(ranges, k) and self.may_be_absent(k)), None)

    def conflicts(self, entry: Entry, needs: LockSet) -> dict[Entry, str]:
        """Return the entries that conflict directly with these locks, each with one of the keys.

        For each key, these entries are the last writer and, for an exclusive lock, the readers
        since that writer.
        """
        found: dict[Entry, str] = {}
        writers = self.writers
        readers = self._readers
        for key in needs.shared:
            if key in writers:
                found[writers[key][-1]] = key
        for key in needs.exclusive:
            if key in writers:
                found[writers[key][-1]] = key
            if key in readers:
                since = writers[key][-1].order if key in writers else ""
                found.update((entry, key) for entry in readers[key] if entry.order > since)
        if needs.ranges or self._scanners:
            found.update(self._range_conflicts(needs))
        found.pop(entry, None)
        return found

    def blocker(self, entry: Entry, conflicts: Mapping[Entry, str]) -> Blocker | None:
        """Return a conflict that keeps an entry from joining the chains, if there is one."""
        length_max = CHAIN_MAX >> 2 * entry.reruns
        writers = self.writers
        for other, key in conflicts.items():
            is_full = len(writers.get(key, ())) >= length_max
            if (is_full or not entry.may_follow(other)) and other not in entry.ahead:
                return Blocker(key, other)
        return None

    def changed_in(self, ranges: Collection[KeyRange], writes: Writes) -> str | None:
        """Return a key that the writes insert into the ranges or delete from them, if any."""
        for key, value in writes.items():
            if covers(ranges, key) and (value is None or self.may_be_absent(key)):
                return key
        return None

    def changed_by(self, ranges: Collection[KeyRange], entry: Entry) -> str | None:
        """Like `changed_in`, for an entry's writes, including those of its earlier executions."""
        key = self.changed_in(ranges, entry.granted.writes)
        if key is None and entry.replaced_writes:
            return self.changed_in(ranges, entry.replaced_writes)
        return key

    def value_before(self, entry: Entry, key: str) -> bytes | None:
        """Return the value that a key will have when the entries ahead of this one have ended."""
        for other in reversed(self.writers.get(key, ())):
            if other.order < entry.order and key in other.granted.writes:
                return other.granted.writes[key]
        return self.committed(key)

    def may_be_absent(self, key: str) -> bool:
        """Whether a key is absent from the committed state, or a pending write deletes the key."""
        pending = (entry.granted.writes.get(key, b"") for entry in self.writers.get(key, ()))
        return None in pending or self.committed(key) is None

    def holders(self, key: str) -> Iterator[Entry]:
        yield from self.writers.get(key, ())
        yield from self._readers.get(key, ())
        for index in (self.escrow.changers, self.escrow.floors, self.escrow.ceilings):
            yield from index.get(key, ())

    def grant(self, entry: Entry, lock: LockRow, needs: LockSet, ahead: Iterable[Entry]) -> None:
        """Give an entry's next step its locks, behind the entries that the step conflicts with."""
        step = lock.row.step
        writers = self.writers
        readers = self._readers
        self.changed.setdefault((entry.transaction, step), entry.rows.get(step))
        self.has_changed_stored |= not entry.is_carried
        before = entry.granted
        entry.granted = needs if before is NOTHING else before.joined(needs)
        entry.rows[step] = lock
        entry.placed += 1
        if needs.stake is not NO_STAKE:
            if before.stake is not NO_STAKE:
                self.escrow.leave(entry, before.stake)
                self.has_freed |= needs.is_undo
            self.escrow.enter(entry, entry.granted.stake)
        for key in needs.exclusive:
            if key not in writers:
                writers[key] = [entry]
            elif writers[key][-1] is not entry:
                writers[key].append(entry)
        for key in needs.shared:
            if key in readers:
                readers[key][entry] = None
            else:
                readers[key] = {entry: None}
        if needs.ranges:
            self._scanners[entry] = None
        for other in ahead:
            entry.ahead[other] = None
            other.behind[entry] = None

    def supersede(self, entry: Entry, execution: int) -> None:
        """Begin a new execution that keeps the entry's locks, but does not see its writes."""
        self.void(entry.behind)
        self.has_changed_stored = True
        entry.ticket = next(self.tickets)
        entry.execution = execution
        entry.works = []
        entry.placed = 0
        entry.unanswered = {}
        entry.is_wounded = False
        entry.is_superseded = True
        entry.replaced_lowest = entry.granted.stake.lowest
        entry.granted = replace(entry.granted, writes={}, deltas={})
        # The rows lose their writes too, or `load` would find conflicts with later scans.
        for step, lock in entry.rows.items():
            was = LockSet.of(lock)
            if was.writes:
                self.changed.setdefault((entry.transaction, step), lock)
                modes = lock.modes | dict.fromkeys(was.writes, EXCLUSIVE)
                entry.rows[step] = replace(
                    lock, modes=modes, writes={}, deltas=was.deltas, earlier=()
                )

    def remove(self, entry: Entry) -> Collection[Entry]:
        """Remove an entry, and return the entries that were directly behind it."""
        del self.entries[entry.transaction]
        self.waiters.pop(entry.transaction, None)
        behind = self._release(entry)
        # Break the reference cycles between entries. An entry without rows holds nothing.
        entry.rows = {}
        entry.blocker = None
        entry.rivals = None
        entry.ahead = entry.behind = _NO_LINKS
        return behind

    def drop(self, entry: Entry) -> None:
        """Remove an entry whose writes will never be applied."""
        self.void(self.remove(entry))

    def void(self, entries: Iterable[Entry]) -> None:
        """Turn these entries, and all entries behind them, into waiters."""
        stack = list(entries)
        while stack:
            entry = stack.pop()
            if not entry.rows:
                continue
            entry.needs = entry.granted
            entry.blocker = None
            entry.voided_rows = entry.rows
            stack += self._release(entry)
            entry.rows = {}
            entry.granted = NOTHING
            entry.ahead = {}
            entry.behind = {}
            entry.placed = 0
            entry.is_wounded = False
            entry.replaced_writes = None
            entry.replaced_lowest = None
            entry.is_superseded = False
            entry.ticket = next(self.tickets)
            entry.reruns += 1
            entry.unanswered = dict.fromkeys(range(len(entry.works)))
            self.waiters[entry.transaction] = entry
            self.voided.append(entry)

    def carried_before(self) -> list[LockRow]:
        """Return the carried rows as they were at the last `settle`."""
        rows = {(lock.row.transaction, lock.row.step): lock for lock in self.rows()} | self.changed
        return [lock for lock in rows.values() if lock is not None and lock.is_carried]

    def settle(self) -> None:
        """Clear the record of changes, once the changes are durable."""
        self.changed = {}
        self.has_changed_stored = False

    def _quantity(self, key: str) -> int:
        stored = self.committed(key)
        value = 0 if stored is None else decode_value(stored)
        return value if type(value) is int else 0

    def _range_conflicts(self, needs: LockSet) -> Iterator[tuple[Entry, str]]:
        if needs.ranges:
            for other in self.entries.values():
                if (key := self.changed_by(needs.ranges, other)) is not None:
                    yield other, key
        for other in self._scanners:
            if (key := self.changed_in(other.granted.ranges, needs.writes)) is not None:
                yield other, key

    def _release(self, entry: Entry) -> Collection[Entry]:
        writers = self.writers
        readers = self._readers
        behind = entry.behind
        for key in entry.granted.exclusive:
            if len(writers[key]) == 1:
                del writers[key]
            else:
                writers[key].remove(entry)
        for key in entry.granted.shared:
            if len(readers[key]) == 1:
                del readers[key]
            else:
                del readers[key][entry]
        if entry.granted.stake is not NO_STAKE:
            self.escrow.leave(entry, entry.granted.stake)
        if entry.granted.ranges:
            del self._scanners[entry]
        for other in entry.ahead:
            del other.behind[entry]
        for other in behind:
            del other.ahead[entry]
        for step, lock in entry.rows.items():
            self.changed.setdefault((entry.transaction, step), lock)
        self.has_freed = True
        self.has_changed_stored |= not entry.is_carried
        return behind
