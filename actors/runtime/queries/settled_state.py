"""Copies a service's state to a scratch store, and finishes its open steps there."""

# ruff: noqa: S608 - queries are made of constants and the names of tables

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec

from raytx.actors.runtime.handler_state.state import RoundState, paged
from raytx.actors.runtime.queries.views import finish_hold, is_committed
from raytx.actors.runtime.steps.changes import decided_writes
from raytx.actors.runtime.steps.ledger import Row, RowState
from raytx.actors.runtime.steps.locks import LockRow
from raytx.actors.runtime.steps.stored_form import completed
from raytx.actors.runtime.stored_state.store import decode_lock, lock_of, row_of
from raytx.actors.runtime.stored_state.store_reader import checked_items
from raytx.app_code.user_code import context_maker
from raytx.storage.sql_tables import load_lock_rows, scan_state
from raytx.storage.sqlite.scratch import ScratchStore
from raytx.storage.tables import ANY_LENGTH, Columns, StoreSnapshot
from raytx.storage.vote_rows import StoredVotes
from raytx.wire.messages import Command, Committing, Kind

_PUT = "INSERT OR REPLACE INTO state (key, value) VALUES (?, ?)"
# As in a snapshot's view, rollbacks run first and newest first, and commits run oldest first.
_ORDERS = {Kind.ROLLBACK: "prepared_ms DESC, number DESC", Kind.COMMIT: "prepared_ms, number"}


def settle_copy(
    service: Any,
    store: StoreSnapshot,
    committing: Mapping[str, Committing],
    votes: Sequence[StoredVotes],
    copy: ScratchStore,
) -> None:
    """Fill `copy` with a state in which each transaction is applied completely or not at all.

    `committing` and `votes` must come from the log at the moment that `store` shows. The store is
    closed as soon as it has been read.

    Raises:
        DefiniteError: E_SERVICE_ERROR if a handler fails; E_STORE_REFUSED; E_DATA_DIR.
    """
    copy.write(_PUT, checked_items(store))
    copy.rows("CREATE TABLE holds (number INTEGER PRIMARY KEY, kind, prepared_ms, data)")
    copy.write("INSERT INTO holds VALUES (NULL, ?, ?, ?)", _holds(store, committing))
    locks = [lock_of(columns) for columns in load_lock_rows(store, list(committing))]
    if None in locks:
        raise store.damaged("a lock row is damaged")
    carried = unapplied_votes(service.name, store, votes)
    store.close()
    _apply(copy, decided_writes(completed(filter(None, locks)), committing, _layer(copy).value))
    for rows in carried:
        _apply(copy, decided_writes(rows, committing, _layer(copy).value))
    new_context = context_maker()
    operations = service.bound
    for kind, order in _ORDERS.items():
        for (data,) in copy.stream(
            f"SELECT data FROM holds WHERE kind = {kind:d} ORDER BY {order}"
        ):
            row = msgspec.msgpack.decode(data, type=Row)
            layer = _layer(copy)
            command = Command(
                row.transaction, row.step, kind, attempt=0, epoch=0, operation=row.operation
            )
            new_context().run(finish_hold, operations, layer, command, row)
            _apply(copy, layer.writes)


def unapplied_votes(
    service: str, store: StoreSnapshot, votes: Sequence[StoredVotes]
) -> list[list[LockRow]]:
    """Return the lock rows of each carried commit that has no ledger row yet, in log order."""
    entries = [list(map(decode_lock, rows)) for vote in votes if (rows := vote.rows_at(service))]
    query = f"SELECT txn, step FROM {store.prefix}ledger WHERE txn IN"
    applied = set(map(tuple, store.rows_in(query, [rows[-1].row.transaction for rows in entries])))
    return [
        rows for rows in entries if (rows[-1].row.transaction, rows[-1].row.step) not in applied
    ]


def _holds(store: StoreSnapshot, committing: Mapping[str, Committing]) -> Iterator[Columns]:
    table = f"{store.prefix}ledger"
    query = f"SELECT {store.ledger_columns} FROM {table} WHERE state = {RowState.PREPARED:d}"
    for columns in store.stream(f"{query} ORDER BY txn, step || ''"):
        row = row_of(columns)
        if row is None:
            transaction, step = columns[:2]
            raise store.damaged(f"the ledger row of {transaction} {step} is damaged")
        kind = Kind.COMMIT if is_committed(row, committing) else Kind.ROLLBACK
        yield int(kind), row.prepared_ms, msgspec.msgpack.encode(row)


def _layer(copy: ScratchStore) -> RoundState:
    return RoundState(
        lambda key: copy.value("SELECT value FROM state WHERE key = ?", (key,)),
        lambda: (key for (key,) in copy.stream("SELECT key FROM state ORDER BY key")),
        ANY_LENGTH,
        paged(lambda *page, **order: [row[:2] for row in scan_state(copy, *page, **order)]),
    )


def _apply(copy: ScratchStore, writes: Mapping[str, bytes | None]) -> None:
    copy.write(_PUT, [(key, value) for key, value in writes.items() if value is not None])
    gone = [(key,) for key, value in writes.items() if value is None]
    copy.write("DELETE FROM state WHERE key = ?", gone)
