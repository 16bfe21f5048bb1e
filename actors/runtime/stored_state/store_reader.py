"""Reads and audits a service's ledger rows and state, whether or not the service is running."""

# ruff: noqa: S608 - queries are made of constants and the names of tables

from collections.abc import Callable, ItemsView, Iterable, Iterator, Mapping, Sequence
from heapq import merge
from itertools import chain
from operator import attrgetter
from typing import Any

import msgspec
from msgspec.structs import replace

from raytx.actors.runtime.handler_state.holds import Holds
from raytx.actors.runtime.handler_state.state import QueryState, State, paged
from raytx.actors.runtime.steps.ledger import Row, RowState
from raytx.actors.runtime.steps.locks import EXCLUSIVE, INSERT, SHARED, LockRow, LockTable
from raytx.actors.runtime.stored_state.store import intact_locks, lock_of, row_of, value_crc
from raytx.application.participant import LedgerRow, LockedStep, Payloads, ServiceAudit, StepState
from raytx.definitions.definition import decode_plain
from raytx.storage.sql_tables import load_lock_rows, scan_state
from raytx.storage.tables import LEDGER_COLUMNS, PURGED, StoreError, StoreSnapshot
from raytx.values.notes import decode_with_types
from raytx.values.redaction import redact
from raytx.values.value_types import has_notes
from raytx.wire.erasure import ERASED
from raytx.wire.step_names import BUILT_IN, kind_of

_STATE_NAMES: Mapping[object, str] = {state.value: state.name for state in RowState}
_REQUEST = LEDGER_COLUMNS.split(", ").index("request")
_MODE_NAMES = {SHARED: "shared", INSERT: "insert", EXCLUSIVE: "exclusive"}


class StoreReader:
    """A `LedgerReader` over one snapshot of a service's store. The reader closes the snapshot.

    `audit` is the service's `Service.audit` method. If it is not given, only checksums are
    verified.
    """

    def __init__(
        self, snapshot: StoreSnapshot, audit: Callable[..., ServiceAudit] | None = None
    ) -> None:
        self._sql = snapshot
        self._audit = audit
        self._select = f"SELECT {snapshot.ledger_columns} FROM {snapshot.prefix}ledger"

    def rows(self, transaction: str | None = None) -> Iterator[LedgerRow]:
        """Yield the ledger rows of the app's steps, or those of one transaction, in id order.

        Damaged rows are reported by `audit`.
        """
        return self._rows([]) if transaction is None else self.rows_of([transaction])

    def rows_of(self, transactions: Sequence[str]) -> Iterator[LedgerRow]:
        """Return the rows of several transactions in id order, in a single round trip."""
        found = map(ledger_row, self._sql.rows_in(f"{self._select} WHERE txn IN", transactions))
        rows = (row for row in found if row is not None and kind_of(row.operation) not in BUILT_IN)
        return iter(sorted(rows, key=attrgetter("transaction", "step")))

    def states(self) -> Iterator[StepState]:
        """Yield every step's state in id order. Only `audit` verifies the checksums.

        Raises:
            DefiniteError: E_STORE_REFUSED if the ledger cannot be read completely.
        """
        query = f"SELECT txn, step, operation, state FROM {self._sql.prefix}ledger"
        try:
            for transaction, step, operation, state in self._sql.stream(
                f"{query} ORDER BY txn, step"
            ):
                if type(transaction) is type(step) is type(operation) is str:
                    yield StepState(
                        transaction, step, operation, _STATE_NAMES.get(state) or str(state)
                    )
        except StoreError as error:
            raise self._sql.damaged(f"its ledger cannot be read: {error}") from error

    def held(self) -> Iterator[LedgerRow]:
        """Yield the PREPARED rows in id order. This is fast even with a long history."""
        rows = self._sql.stream(f"{self._select} WHERE state = 0 ORDER BY txn, step")
        return filter(None, map(ledger_row, rows))

    def locks(self, transaction: str | None = None) -> Iterator[LockedStep]:
        """Yield all lock rows or one transaction's, in id order. `audit` reports damage."""
        rows = load_lock_rows(self._sql, None if transaction is None else [transaction])
        return chain.from_iterable(map(locked_steps, intact_locks(rows)))

    def state(self) -> State:
        """The service's state. It is read on demand, so use it before closing the reader."""
        return SnapshotState(self._sql)

    def epochs(self) -> dict[int, int]:
        return dict(self._sql.stream(f"SELECT partition, epoch FROM {self._sql.prefix}epochs"))

    def purged(self) -> bool:
        """Whether rows were purged, in which case the remaining rows do not add up to the state."""
        return PURGED in self._sql.meta

    def audit(self) -> ServiceAudit:
        """Run the service's own audit, and verify the checksums of all rows and values."""
        damaged: list[str] = []
        # The service's audit treats erased rows like purged ones.
        rows = self._audited_rows(damaged)
        report = self._checked(self.state(), rows)
        # Verify the checksums of rows that the service's audit has not read.
        for _ in rows:
            pass
        damaged.extend(self._damaged_values())
        damaged.extend(self._damaged_locks())
        return ServiceAudit(report.totals, damaged + report.violations)

    def own_audit(self, state: State, added: Iterable[Row] = ()) -> ServiceAudit:
        """Run only the service's own audit, on another state and with further ledger rows."""
        order = attrgetter("transaction", "step")
        more = sorted(map(_plain_row, added), key=order)
        return self._checked(state, iter(merge(self._audited_rows([]), more, key=order)))

    def close(self) -> None:
        self._sql.close()

    def _checked(self, state: State, rows: Iterator[LedgerRow]) -> ServiceAudit:
        if self._audit is None:
            return ServiceAudit({}, [])
        try:
            return self._audit(state, rows, purged=self.purged())
        except Exception as error:  # noqa: BLE001 - raised by the app's code, perhaps because of damaged data
            return ServiceAudit(
                {}, [f"its checks failed with {type(error).__name__}: {redact(str(error))}"]
            )

    def _audited_rows(self, damaged: list[str]) -> Iterator[LedgerRow]:
        try:
            yield from self._rows(damaged, with_erased=False)
        except StoreError as error:
            damaged.append(f"the ledger cannot be read completely: {error}")

    def _rows(self, damaged: list[str], *, with_erased: bool = True) -> Iterator[LedgerRow]:
        for columns in self._sql.stream(f"{self._select} ORDER BY txn, step"):
            row = ledger_row(columns)
            if row is None:
                transaction, step = columns[:2]
                damaged.append(
                    f"the ledger row of {transaction} {step} is damaged: its checksum does "
                    "not match"
                )
            elif kind_of(row.operation) not in BUILT_IN and (
                with_erased or columns[_REQUEST] != ERASED
            ):
                yield row

    def _damaged_values(self) -> Iterator[str]:
        try:
            for key, value, crc in self._sql.stream(
                f"SELECT key, value, crc FROM {self._sql.prefix}state ORDER BY key"
            ):
                if type(key) is not str or type(value) is not bytes or value_crc(key, value) != crc:
                    yield f"the state's value of {key!r} is damaged: its checksum does not match"
        except StoreError as error:
            yield f"the state cannot be read completely: {error}"

    def _damaged_locks(self) -> Iterator[str]:
        try:
            for row in load_lock_rows(self._sql):
                if lock_of(row) is None:
                    txn, step = row[:2]
                    yield f"the lock row of {txn} {step} is damaged: its checksum does not match"
        except StoreError as error:
            yield f"the lock rows cannot be read: {error}"


class SnapshotState(QueryState):
    """A snapshot of a service's state, read on demand; `items()` streams in key order."""

    def __init__(self, sql: StoreSnapshot) -> None:
        table = f"{sql.prefix}state"
        super().__init__(
            lambda key: sql.value(f"SELECT value FROM {table} WHERE key = ?", (key,)),
            lambda: (key for (key,) in sql.stream(f"SELECT key FROM {table} ORDER BY key")),
            paged(lambda *page, **order: [row[:2] for row in scan_state(sql, *page, **order)]),
        )
        self._sql = sql

    def __len__(self) -> int:
        return int(self._sql.value(f"SELECT count(*) FROM {self._sql.prefix}state"))

    def items(self) -> ItemsView[str, Any]:
        """All keys and values, in one query."""
        return _StreamedItems(self, self._sql)


class _StreamedItems(ItemsView[str, Any]):
    def __init__(self, state: SnapshotState, sql: StoreSnapshot) -> None:
        super().__init__(state)
        self._sql = sql

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        for key, value in self._sql.stream(
            f"SELECT key, value FROM {self._sql.prefix}state ORDER BY key"
        ):
            yield key, decode_plain(value)


def checked_items(store: StoreSnapshot) -> Iterator[tuple[str, bytes]]:
    """Stream a state's encoded entries in key order; raises E_STORE_REFUSED for a damaged one."""
    query = f"SELECT key, value, crc FROM {store.prefix}state ORDER BY key"
    for key, value, crc in store.stream(query):
        if type(key) is not str or type(value) is not bytes or value_crc(key, value) != crc:
            raise store.damaged(f"the state's value of {key!r} is damaged")
        yield key, value


def ledger_row(columns: tuple[object, ...]) -> LedgerRow | None:
    """Decode the columns of a ledger row, or return None if they are damaged."""
    row = row_of(columns)
    return None if row is None else _plain_row(row)


def stored_holds(store: StoreSnapshot) -> Holds:
    """Return the holds that a service would load from this store."""
    table = LockTable(lambda _: None)
    for lock in intact_locks(load_lock_rows(store)):
        if lock.is_hold:
            table.add_hold(lock)
    return table.holds


def locked_steps(lock: LockRow) -> list[LockedStep]:
    """Return the step of a lock row or, for a hold, each of its steps."""
    if not lock.is_hold:
        return [_locked_step(lock)]
    return [replace(_locked_step(row), locks={}, is_held=True) for row in lock.earlier]


def lock_modes(lock: LockRow) -> dict[str | None, str]:
    """Return the value of `LockedStep.locks`."""
    modes: dict[str | None, str] = dict.fromkeys(
        (*lock.deltas, *lock.least, *lock.below), "quantity"
    )
    modes |= {key: _MODE_NAMES[mode] for key, mode in lock.modes.items()}
    modes |= dict.fromkeys(lock.writes, _MODE_NAMES[EXCLUSIVE])
    if lock.ranges:
        modes[None] = _MODE_NAMES[SHARED]
    return modes


def _locked_step(lock: LockRow) -> LockedStep:
    row = _plain_row(lock.row)
    modes = lock_modes(lock)
    return LockedStep(row, lock.execution, lock.position, modes, list(lock.writes), lock.deltas)


def _plain_row(row: Row) -> LedgerRow:
    # Even the result None takes a byte, and a tombstone has no fingerprint.
    lacks_result = bool(row.fingerprint) and not row.result
    return LedgerRow(
        transaction=row.transaction,
        step=row.step,
        operation=row.operation,
        state=RowState(row.state).name,
        request=_decode_if_valid(row.request),
        result=_decode_if_valid(row.result),
        code=row.code,
        message=row.message,
        attempts=row.attempts,
        prepared_ms=row.prepared_ms,
        finished_ms=row.finished_ms,
        payloads=Payloads(row.request, row.result)
        if has_notes(row.request) or has_notes(row.result)
        else None,
        is_unanswered=row.state == RowState.ROLLED_BACK and lacks_result,
    )


def _decode_if_valid(payload: bytes) -> Any:
    """Decode msgpack, or return the bytes of a request that was refused for its encoding."""
    try:
        return decode_with_types(payload)
    except msgspec.DecodeError:
        return payload
