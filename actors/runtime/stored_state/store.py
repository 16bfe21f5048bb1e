"""A service's store, which holds the ledger, state, lock rows and highest known epochs.

The store adds checksums and caches to the tables of any database engine. A round is one write
transaction, which calls `begin`, reads, and then calls `write` and `commit`. The caches hold only
committed data, because the process exits if a commit fails.

Even one row that was edited by hand fails its checksum, and stops the service until the edit is
undone.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from operator import attrgetter
from typing import Final

import msgspec

from raytx.actors.runtime.handler_state.cache import KeyGuesser, LruCache, RecentIds
from raytx.actors.runtime.handler_state.state import Items, paged
from raytx.actors.runtime.steps.ledger import Key, Retention, Row, RowState
from raytx.actors.runtime.steps.locks import LockRow
from raytx.actors.runtime.steps.stored_form import completed
from raytx.shared_policy.late_requests import LateRollback
from raytx.shared_policy.provider_keys import CallNote
from raytx.storage.tables import (
    ALL_ROWS,
    Columns,
    ServiceChanges,
    ServiceTables,
    StoreFullError,
    is_whole_lock,
    lock_row,
)
from raytx.wire.ids import began_ms_of, kept_from_ms
from raytx.wire.messages import Kind

# The size limits of the caches.
STATE_ENTRIES_MAX = 50_000
PREPARED_ROWS_MAX = 50_000
NEW_IDS_MAX = 40_000
READ_TRANSACTIONS_MAX = 10_000
# How many state keys are read in one query.
KEYS_PAGE = 1_000
# The maximum number of values that are read ahead at once. The cache must be large enough to keep
# the values until the round uses them.
READ_AHEAD_MAX = 12_000
# These members are cached, because looking them up for every row would be slower.
_ASKED = RowState.ASKED
_PREPARED = RowState.PREPARED
_ROLLBACK = int(Kind.ROLLBACK)
# This sentinel cannot be an encoded value, because msgpack never uses this byte.
_MISS: Final = b"\xc1"

_call_of = attrgetter("operation", "fingerprint", "request")
_encode = msgspec.msgpack.Encoder().encode
decode_lock = msgspec.msgpack.Decoder(LockRow).decode


def row_crc(row: Row) -> int:
    return zlib.crc32(_encode(row))


def value_crc(key: str, value: bytes) -> int:
    return zlib.crc32(value, zlib.crc32(key.encode()))


def row_of(columns: tuple[object, ...]) -> Row | None:
    """Build a row from its ledger columns, or return None if they are damaged."""
    *content, crc = columns
    try:
        row = msgspec.convert(content, Row)
    except msgspec.ValidationError:
        return None
    return row if row_crc(row) == crc else None


def lock_of(columns: Columns) -> LockRow | None:
    """Decode the columns of a lock row, or return None if they are damaged."""
    _txn, _step, _execution, _position, data, _crc = columns
    try:
        return decode_lock(data) if is_whole_lock(columns) else None
    except msgspec.MsgspecError:
        return None


def intact_locks(rows: Iterable[Columns]) -> list[LockRow]:
    """Decode and complete all lock rows of some transactions, leaving out damaged ones."""
    return completed(filter(None, map(lock_of, rows)))


class Store:
    """A service's store, open for its only writer; used from one thread.

    The store owns `tables`, and closes them. Opening the store raises E_STORE_REFUSED, or a
    `StoreError` after which the caller may try again. Reads raise E_STORE_REFUSED if the data is
    damaged.
    """

    def __init__(self, tables: ServiceTables) -> None:
        self.tables = tables
        self._values: LruCache[str, bytes | None] = LruCache(STATE_ENTRIES_MAX)
        self._prepared: LruCache[Key, Row | None] = LruCache(PREPARED_ROWS_MAX)
        # For each transaction whose rows have been read, the names of all its stored steps. Without
        # this cache, every step of a flow would reread the rows of all earlier steps.
        self._steps: dict[str, set[str]] = {}
        self._guesser: KeyGuesser | None = None
        self._locks: Mapping[Key, LockRow | None] = {}
        self.open_rows = OpenRows()
        # The stored notes of calls to providers. Any thread may look a step up here.
        self.call_notes: dict[Key, CallNote] = {}
        # The finished steps whose rollback must be repeated. They are stored among the notes, and
        # any thread may copy them. Their ledger rows outlast the retention period.
        self.late_rollbacks: dict[Key, LateRollback] = {}
        self._late_changes: Mapping[Key, LateRollback | None] = {}
        # None of their transactions began earlier.
        self._late_since_ms = 0
        # The change that the current round makes to the number of open rows.
        self._open_change = 0
        try:
            self.retention = self._stored_retention = _retention(tables)
            self._new = RecentIds(tables.newest_transaction(), NEW_IDS_MAX)
        except BaseException:
            # Close the tables, because the caller may try to open them again.
            tables.close()
            raise

    def epochs(self) -> dict[int, int]:
        return self.tables.epochs()

    def open_keys(self, after: Key = ("", ""), limit: int = ALL_ROWS) -> list[Key]:
        """A page of the rows that are PREPARED or ASKED, oldest first."""
        return self.tables.open_keys(after, limit)

    def count_open_rows(self, limit: int) -> bool:
        """Count one more page of open rows between rounds; return True when all are counted."""
        if (after := self.open_rows.counted_to) is not None:
            self.open_rows.add_page(self.open_keys(after, limit), limit)
        return self.open_rows.counted_to is None

    def lock_rows(self, transactions: Sequence[str] | None = None) -> list[LockRow]:
        return completed(self.stored_lock_rows(transactions))

    def stored_lock_rows(self, transactions: Sequence[str] | None) -> list[LockRow]:
        found = []
        for columns in self.tables.lock_rows(transactions):
            lock = lock_of(columns)
            if lock is None:
                transaction, step = columns[:2]
                raise self.tables.damaged(f"the lock row of {transaction} {step} is damaged")
            found.append(lock)
        return found

    def change_locks(self, locks: Mapping[Key, LockRow | None]) -> None:
        """Add lock rows to the next `write`; None deletes a row."""
        self._locks = locks

    def change_late_rollbacks(self, repeats: Mapping[Key, LateRollback | None]) -> None:
        """Add repeats to the next `write`; None deletes one."""
        self._late_changes = repeats

    def drop_late_rollbacks(self, keys: Sequence[Key]) -> None:
        """Delete repeats in a commit of their own. Raises like `commit`."""
        self._commit_alone(ServiceChanges(finished_calls=list(keys)))
        self._apply_late_changes(dict.fromkeys(keys))

    def still_open(self, keys: Iterable[Key]) -> list[Key]:
        """Return the given keys whose rows are PREPARED or ASKED."""
        return [key for key, row in self.load(keys).items() if row.is_open]

    def forget(self, key: Key) -> None:
        """Drop a ledger row from the caches."""
        self._prepared.forget(key)
        self._steps.pop(key[0], None)

    def begin(self) -> None:
        """Begin a round; raises `SupersededError` if a successor has opened the store."""
        self.tables.begin()

    def rollback(self) -> None:
        """Roll back the open transaction, if any, and restore the stored retention."""
        self.retention = self._stored_retention
        self._locks = {}
        self._late_changes = {}
        self.tables.rollback()

    def expect(self, requests: Iterable[bytes]) -> None:
        """Record a round's requests, so that a remote store can prefetch the keys they need."""
        self._guesser = KeyGuesser(requests)

    def load(self, keys: Iterable[Key]) -> dict[Key, Row]:
        """Load the rows that exist for these keys, in at most one query."""
        found: dict[Key, Row] = {}
        missing: set[str] = set()
        for key in keys:
            transaction = key[0]
            if self._new.absent(transaction):
                continue
            row = self._prepared.get(key, None)
            if row is not None:
                found[key] = row
            elif (steps := self._steps.get(transaction)) is None or key[1] in steps:
                missing.add(transaction)
        if missing:
            self._load_missing(missing, found)
        return found

    def value(self, key: str) -> bytes | None:
        """Return the encoded value of a key, or None."""
        # Check the cache inline first, because handlers call this method most often.
        value = self._values.young.get(key, _MISS)
        if value is _MISS:
            value = self._values.get(key, _MISS)
            if value is _MISS:
                value = (
                    self._read_value(key)
                    if self._guesser is None
                    else self._read_ahead(key, self._guesser)
                )
                self._values.put(key, value)
        return value

    def values(self, keys: Iterable[str]) -> dict[str, bytes | None]:
        """Return the encoded values of several keys, in at most one query."""
        found = {key: self._values.peek(key, _MISS) for key in keys}
        if missing := [key for key, value in found.items() if value is _MISS]:
            found.update(dict.fromkeys(missing))
            found.update({row[0]: self._checked(*row) for row in self.tables.values(missing)})
        return found

    def value_for_query(self, key: str) -> bytes | None:
        """Like `value`, but without changing the cache that the handlers use."""
        value = self._values.peek(key, _MISS)
        return self._read_value(key) if value is _MISS else value

    def sorted_keys(self) -> Iterator[str]:
        """Yield all keys of the state in order, reading them on demand."""
        start = ""
        while True:
            page = self.tables.keys_from(start, KEYS_PAGE)
            yield from page
            if len(page) < KEYS_PAGE:
                return
            # This is the smallest string that sorts after the last key.
            start = page[-1] + "\0"

    def scan(self, prefix: str, after: str | None, limit: int, *, reverse: bool) -> Items:
        """See `state.Scan`. Scanned values are cached, because handlers often update them."""
        return paged(self._cache_page)(prefix, after, limit, reverse=reverse)

    def scan_for_query(self, prefix: str, after: str | None, limit: int, *, reverse: bool) -> Items:
        return paged(self._read_page)(prefix, after, limit, reverse=reverse)

    def write(
        self,
        rows: Mapping[Key, Row],
        was: Mapping[Key, Row],
        values: Mapping[str, bytes | None],
        epochs: Mapping[int, int],
    ) -> None:
        """Write a round's changes. `was` has the earlier ledger rows, and None deletes a key."""
        # Binary values are passed as bytearrays. For bytes, Python's sqlite3 looks for an adapter
        # first, which takes much longer than the copy.
        new = [_columns(row) for key, row in rows.items() if key not in was]
        changed = []
        voted = []
        answered = []
        for key in filter(was.__contains__, rows):
            if was[key].state is not _ASKED:
                changed.append(_transition(rows[key]))
            elif _call_of(was[key]) == _call_of(rows[key]):
                answered.append(_answer(rows[key]))
            else:
                voted.append(_columns(rows[key]))
        # Writing in key order is faster, and `value_crc` is inlined for speed.
        put = [
            (key, bytearray(value), zlib.crc32(value, zlib.crc32(key.encode())))
            for key in sorted(values)
            if (value := values[key]) is not None
        ]
        has_deletions = len(put) < len(values)
        gone = [(key,) for key, value in values.items() if value is None] if has_deletions else []
        changes = ServiceChanges(new, voted, changed, put, gone, list(epochs.items()))
        changes.answered = answered
        if self.retention is not self._stored_retention:
            retention = self.retention.watermark_ms, sorted(self.retention.exempt)
            changes.meta.append(("retention", _encode(retention)))
        for key, lock in self._locks.items():
            if lock is None:
                changes.unlocked.append(key)
            else:
                changes.locked.append(lock_columns(lock))
        self._locks = {}
        changes.finished_calls = self._answered_calls(rows)
        if self._late_changes:
            _add_late_changes(changes, self._late_changes)
        self._open_change = self.open_rows.change(rows, was)
        self.tables.write(changes)

    def commit(
        self, rows: Mapping[Key, Row], values: Mapping[str, bytes | None], *, sync: bool = True
    ) -> None:
        """Commit the round, and update the caches. See `Tables.commit` for `sync`.

        Raises:
            StoreError, SupersededError: the outcome is unknown; the process must exit.
        """
        self.tables.commit(sync=sync)
        self._stored_retention = self.retention
        self.open_rows.count += self._open_change
        self._values.update(values)
        for key in self._answered_calls(rows):
            del self.call_notes[key]
        if self._late_changes:
            self._apply_late_changes(self._late_changes)
            self._late_changes = {}
        transactions = {transaction for transaction, _ in rows}
        self._new.stored(transactions)
        if not self._steps.keys().isdisjoint(transactions):
            for transaction, step in rows:
                if transaction in self._steps:
                    self._steps[transaction].add(step)
        held = {
            key: row for key, row in rows.items() if row.state is _PREPARED or row.state is _ASKED
        }
        # A serializable service has no open ledger rows.
        if held or self._prepared:
            self._prepared.update(held)
            for key in rows.keys() - held.keys():
                self._prepared.forget(key)

    def has(self, retention: Retention) -> bool:
        """Whether `retain` would store nothing new."""
        return self.retention.joined(retention.watermark_ms, retention.exempt) is self.retention

    def retain(self, retention: Retention) -> bool:
        """Store the retention and purge some rows. Return whether a commit is needed."""
        self.retention = joined = self.retention.joined(retention.watermark_ms, retention.exempt)
        kept = joined.exempt
        if self.late_rollbacks and self._late_since_ms < joined.watermark_ms:
            kept |= {transaction for transaction, _ in self.late_rollbacks}
        purged = self.tables.purge(kept_from_ms(joined.watermark_ms, joined.exempt), kept)
        return purged or joined is not self._stored_retention

    def save_meta(self, name: str, value: bytes) -> None:
        """Commit a metadata value alone, unless the disk is full. Raises like `commit`."""
        self._commit_alone(ServiceChanges(meta=[(name, value)]))

    def load_call_notes(self) -> None:
        """Load the notes, and delete those whose steps have expired without an answer."""
        rows = self.tables.call_rows()
        notes = {(txn, step): CallNote(*rest) for txn, step, *rest in rows if rest[0] != _ROLLBACK}
        late = {
            (txn, step): LateRollback(*at) for txn, step, kind, *at in rows if kind == _ROLLBACK
        }
        self._apply_late_changes(late)
        exempt = self.retention.exempt
        kept = Retention(kept_from_ms(self.retention.watermark_ms, exempt), exempt)
        old = [key for key in notes if kept.has_expired(key[0])]
        if expired := sorted(set(old).difference(self.still_open(old))):
            self._commit_alone(ServiceChanges(finished_calls=list(expired)))
        self.call_notes.update((key, notes[key]) for key in notes.keys() - set(expired))

    def save_call_notes(self, notes: Mapping[Key, CallNote]) -> bool:
        """Commit notes alone, and return False if the disk is full. Raises like `commit`."""
        rows = [(*key, *note) for key, note in notes.items()]
        is_stored = self._commit_alone(ServiceChanges(calls=rows))
        if is_stored:
            self.call_notes.update(notes)
        return is_stored

    def close(self) -> None:
        self.tables.close()

    def _commit_alone(self, changes: ServiceChanges) -> bool:
        for _ in range(2):
            try:
                self.tables.begin()
                self.tables.write(changes)
                self.tables.commit()
            except StoreFullError as error:
                self.tables.rollback()
                if not self.tables.make_room(error):
                    break
            else:
                return True
        return False

    def _apply_late_changes(self, repeats: Mapping[Key, LateRollback | None]) -> None:
        for key, repeat in repeats.items():
            if repeat is None:
                self.late_rollbacks.pop(key, None)
                continue
            began_ms = began_ms_of(key[0])
            if not self.late_rollbacks or began_ms < self._late_since_ms:
                self._late_since_ms = began_ms
            self.late_rollbacks[key] = repeat

    def _answered_calls(self, rows: Mapping[Key, Row]) -> list[Columns]:
        """Return the steps whose notes these ledger rows make needless."""
        notes = self.call_notes
        return (
            [key for key in rows if key in notes and rows[key].state is not _ASKED] if notes else []
        )

    def _load_missing(self, transactions: set[str], found: dict[Key, Row]) -> None:
        steps: dict[str, set[str]] = {transaction: set() for transaction in transactions}
        for columns in self.tables.ledger_rows(sorted(transactions)):
            row = row_of(columns)
            if row is None:
                transaction, step = columns[:2]
                raise self.tables.damaged(f"the ledger row of {transaction} {step} is damaged")
            key = (row.transaction, row.step)
            found[key] = row
            steps[row.transaction].add(row.step)
            if row.is_open and self._prepared.peek(key, None) is None:
                self._prepared.put(key, row)
        if len(self._steps) >= READ_TRANSACTIONS_MAX:
            self._steps.clear()
        self._steps.update(steps)

    def _read_page(
        self, prefix: str, after: str | None, limit: int, *, reverse: bool
    ) -> list[tuple[str, bytes]]:
        return [
            (row[0], self._checked(*row))
            for row in self.tables.scan(prefix, after, limit, reverse=reverse)
        ]

    def _cache_page(
        self, prefix: str, after: str | None, limit: int, *, reverse: bool
    ) -> list[tuple[str, bytes]]:
        page = self._read_page(prefix, after, limit, reverse=reverse)
        self._values.update(dict(page))
        return page

    def _read_value(self, key: str) -> bytes | None:
        rows = self.tables.values((key,))
        return self._checked(*rows[0]) if rows else None

    def _read_ahead(self, key: str, guesser: KeyGuesser) -> bytes | None:
        """Read a value, along with the values that the rest of the round will probably need."""
        if len(key) > self.tables.key_length_max:
            return self._read_value(key)
        peek = self._values.peek
        missing = (guess for guess in guesser.like(key) if peek(guess, _MISS) is _MISS)
        found: dict[str, bytes | None] = dict.fromkeys([key, *islice(missing, READ_AHEAD_MAX)])
        for row in self.tables.values(list(found)):
            found[row[0]] = self._checked(*row)
        self._values.update(found)
        return found[key]

    def _checked(self, key: str, value: object, crc: object) -> bytes:
        if type(value) is not bytes or value_crc(key, value) != crc:
            raise self.tables.damaged(f"the state's value of {key!r} is damaged")
        return value


def _add_late_changes(changes: ServiceChanges, repeats: Mapping[Key, LateRollback | None]) -> None:
    """A repeat takes the place of the note of its step's prepare."""
    changes.calls = [(*key, _ROLLBACK, *repeat) for key, repeat in repeats.items() if repeat]
    answered = [key for key in changes.finished_calls if key not in repeats]
    changes.finished_calls = [*answered, *(key for key in repeats if repeats[key] is None)]


def lock_columns(lock: LockRow) -> tuple[object, ...]:
    row = lock.row
    return lock_row(row.transaction, row.step, lock.execution, lock.position, _encode(lock))


def _retention(tables: ServiceTables) -> Retention:
    stored = tables.meta("retention")
    if stored is None:
        return Retention()
    try:
        watermark_ms, exempt = msgspec.msgpack.decode(stored, type=tuple[int, list[str]])
    except (msgspec.MsgspecError, TypeError) as error:
        raise tables.damaged(
            f"it is damaged: its meta value 'retention' is unreadable: {error}"
        ) from error
    return Retention(watermark_ms, frozenset(exempt))


def _columns(row: Row) -> tuple[object, ...]:
    return (
        row.transaction,
        row.step,
        row.operation,
        int(row.state),
        bytearray(row.fingerprint),
        bytearray(row.request),
        bytearray(row.result),
        row.code,
        row.message,
        row.attempts,
        row.prepared_ms,
        row.finished_ms,
        row_crc(row),
    )


def _answer(row: Row) -> tuple[object, ...]:
    return (
        int(row.state),
        bytearray(row.result),
        row.code,
        row.message,
        row.attempts,
        row.prepared_ms,
        row.finished_ms,
        row_crc(row),
        row.transaction,
        row.step,
    )


def _transition(row: Row) -> tuple[object, ...]:
    return (int(row.state), row.attempts, row.finished_ms, row_crc(row), row.transaction, row.step)


class OpenRows:
    """The number of open rows, updated from each write without rereading the ledger.

    Rows from before a restart are counted in pages between rounds, because there may be millions.
    A round adjusts the count only for rows in the pages that have already been counted.

    Attributes:
        count: the number of open rows up to `counted_to`.
        counted_to: the last key of the last page; None once all rows are counted.
    """

    def __init__(self) -> None:
        self.count = 0
        self.counted_to: Key | None = ("", "")

    def add_page(self, keys: Sequence[Key], limit: int) -> None:
        """Count the next page of open rows. A page with fewer rows than the limit is the last."""
        self.count += len(keys)
        self.counted_to = keys[-1] if len(keys) == limit else None

    def change(self, rows: Mapping[Key, Row], was: Mapping[Key, Row]) -> int:
        """Return the change in the count when these rows replace the stored ones."""
        last = self.counted_to
        change = 0
        for key, row in rows.items():
            if last is None or key <= last:
                was_open = key in was and was[key].is_open
                if row.is_open != was_open:
                    change += 1 if row.is_open else -1
        return change
