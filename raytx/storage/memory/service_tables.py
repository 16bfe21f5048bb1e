"""A service's tables in memory."""

from bisect import bisect_left, insort
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Final

from raytx.storage.memory.journal import Journal
from raytx.storage.memory.tables import Contents, MemoryTables
from raytx.storage.tables import (
    ALL_ROWS,
    LEDGER_COLUMNS,
    OPEN_STATES,
    PURGED,
    Columns,
    ServiceChanges,
    ServiceTables,
    key_range,
)
from raytx.wire.ids import oldest_id

_STATE: Final = LEDGER_COLUMNS.split(", ").index("state")


class ServiceContents(Contents):
    """A service's data in the port's row format, with the ledger keyed by transaction and step."""

    def __init__(self) -> None:
        super().__init__()
        self.ledger: dict[str, Mapping[str, Columns]] = {}
        self.state: dict[str, Columns] = {}
        self.locks: dict[Columns, Columns] = {}
        self.calls: dict[Columns, Columns] = {}
        self.epochs: dict[int, int] = {}
        self._keys: list[str] = []

    def scan(self, prefix: str, after: str | None, limit: int, *, reverse: bool) -> list[Columns]:
        start, end = key_range(prefix, after, reverse=reverse)
        return [self.state[key] for key in self.keys_between(start, end, limit, reverse=reverse)]

    def keys_between(
        self, start: str, end: str | None, limit: int, *, reverse: bool = False
    ) -> list[str]:
        first = bisect_left(self._keys, start)
        stop = len(self._keys) if end is None else bisect_left(self._keys, end)
        if reverse:
            return self._keys[max(first, stop - limit) : stop][::-1]
        return self._keys[first : min(stop, first + limit)]

    def lock_rows(self, transactions: Collection[str] | None = None) -> list[Columns]:
        rows = self.locks.values()
        return sorted(row for row in rows if transactions is None or row[0] in transactions)

    def rows(self, transaction: str | None = None) -> list[Columns]:
        if transaction is not None:
            return sorted(self.ledger.get(transaction, {}).values())
        return sorted([row for steps in self.ledger.values() for row in steps.values()])

    def forget(self, purged: Collection[tuple[str, str]]) -> None:
        for txn, gone in purged:
            steps = self.ledger.pop(txn, {})
            if others := {step: row for step, row in steps.items() if step != gone}:
                self.ledger[txn] = others
        self.meta[PURGED] = 1

    def write(self, changes: ServiceChanges) -> None:
        for row in changes.new + changes.replaced:
            txn, step, operation, state, fingerprint, request, result, *rest = row
            # Binary values arrive as bytearrays.
            binary = bytes(fingerprint), bytes(request), bytes(result)
            self._put((txn, step, operation, state, *binary, *rest))
        for state, result, *rest, txn, step in changes.answered:
            if was := self.ledger.get(txn, {}).get(step):
                _, _, operation, _, fingerprint, request, *_ = was
                self._put((txn, step, operation, state, fingerprint, request, bytes(result), *rest))
        for state, attempts, finished_ms, crc, txn, step in changes.finished:
            if was := self.ledger.get(txn, {}).get(step):
                _, _, operation, _, *contents, _, prepared_ms, _, _ = was
                times = prepared_ms, finished_ms
                self._put((txn, step, operation, state, *contents, attempts, *times, crc))
        for key, value, crc in changes.values:
            if key not in self.state:
                insort(self._keys, key)
            self.state[key] = key, bytes(value), crc
        for (key,) in changes.deleted:
            if self.state.pop(key, None):
                del self._keys[bisect_left(self._keys, key)]
        self._write_notes(changes)

    def _write_notes(self, changes: ServiceChanges) -> None:
        """Write the lock rows, the notes of calls, and the epochs."""
        for row in changes.unlocked:
            self.locks.pop(row, None)
        for txn, step, execution, position, data, crc in changes.locked:
            self.locks[txn, step] = (txn, step, execution, position, bytes(data), crc)
        for key in changes.finished_calls:
            self.calls.pop(key, None)
        self.calls.update((row[:2], row) for row in changes.calls)
        self.epochs.update(changes.epochs)

    def _put(self, row: Columns) -> None:
        txn, step = row[:2]
        self.ledger[txn] = {**self.ledger.get(txn, {}), step: row}


class MemoryServiceTables(MemoryTables[ServiceContents], ServiceTables):
    _CONTENTS = ServiceContents

    def replace_state(
        self,
        rows: Callable[[], Iterator[Columns]],
        meta: tuple[str, str],
        locks: Sequence[Columns] = (),
    ) -> None:
        values = list(rows())
        deleted = sorted(self.contents.state.keys() - {row[0] for row in values})
        self.begin()
        self.write(
            ServiceChanges(
                values=values, deleted=[(key,) for key in deleted], meta=[meta], locked=list(locks)
            )
        )
        self.commit()

    def ledger_rows(self, transactions: Sequence[str]) -> list[Columns]:
        rows = self.contents.rows
        return [row for txn in transactions for row in rows(txn) if row[:2] not in self._purged]

    def values(self, keys: Sequence[str]) -> list[Columns]:
        state = self.contents.state
        return [state[key] for key in keys if key in state]

    def keys_from(self, start: str, limit: int) -> list[str]:
        return self.contents.keys_between(start, None, limit)

    def scan(self, prefix: str, after: str | None, limit: int, *, reverse: bool) -> list[Columns]:
        return self.contents.scan(prefix, after, limit, reverse=reverse)

    def open_keys(
        self, after: tuple[str, str] = ("", ""), limit: int = ALL_ROWS
    ) -> list[tuple[str, str]]:
        keys = [row[:2] for row in self.contents.rows() if row[_STATE] in OPEN_STATES]
        return [key for key in keys if key > after][:limit]

    def lock_rows(self, transactions: Sequence[str] | None = None) -> list[Columns]:
        return self.contents.lock_rows(transactions)

    def call_rows(self) -> list[Columns]:
        return list(self.contents.calls.values())

    def newest_transaction(self) -> str:
        return max(self.contents.ledger, default="")

    def epochs(self) -> dict[int, int]:
        return dict(self.contents.epochs)

    def purge(self, watermark_ms: int, exempt: Collection[str]) -> bool:
        end = oldest_id(watermark_ms)
        self._purged = [
            (txn, step)
            for txn, steps in self.contents.ledger.items()
            if txn < end and txn not in exempt
            for step, row in steps.items()
            if row[_STATE] not in OPEN_STATES
        ]
        return bool(self._purged)


def ledger_history(journal: Journal) -> Iterator[Columns]:
    """Yield (txn, step, operation, state) for every ledger row ever written, in write order."""
    operations = {}
    for _, changes, _ in journal.entries:
        if changes is not None:
            for txn, step, operation, state, *_ in changes.new + changes.replaced:
                operations[txn, step] = operation
                yield txn, step, operation, state
            for state, *_, txn, step in changes.answered + changes.finished:
                yield txn, step, operations.get((txn, step), ""), state
