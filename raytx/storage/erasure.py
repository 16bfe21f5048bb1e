"""Overwrites the content of stored rows, on either SQL engine."""

# ruff: noqa: S608 - statements are made of constants and the names of tables

import zlib
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, Protocol

import msgspec
from msgspec.structs import replace

from raytx.storage.log_rows import (
    decode_record,
    encode_record,
    is_whole,
    load_begun,
    other_sequences,
)
from raytx.storage.tables import OPEN_STATES, PURGED, Columns, Rows, Sql
from raytx.wire.erasure import ERASED, ERASED_TEXT, erased
from raytx.wire.messages import Parent
from raytx.wire.records import Decided

# SQL statements, each with the values for which it runs.
Rewrites = dict[str, Rows]

_RECORD: Final = "UPDATE records SET crc = ?, data = ? WHERE sequence = ?"
_ACT: Final = "UPDATE acts SET crc = ?, data = ? WHERE number = ?"
_SUMMARY: Final = "UPDATE transactions SET business_key = '', message = ? WHERE txn = ?"
_LABELS: Final = "DELETE FROM raytx_labels WHERE txn = ?"
_DECISIONS: Final = (
    "SELECT r.sequence, r.crc, r.data FROM transactions t "
    "JOIN records r ON r.sequence = t.decided_sequence WHERE t.txn IN"
)


class ErasableTables(Protocol):
    """The methods that the owner of a SQLite or PostgreSQL store has for erasures."""

    sql: Sql

    def meta(self, name: str, default: Any = None) -> Any: ...

    def rewrite(self, statements: Rewrites, meta: Mapping[str, int | bytes]) -> None:
        """Run statements and set meta values, in a write transaction of their own."""

    def compact(self, number: int) -> str:
        """Remove deleted content from the store's files; return the obstacle, or "" when done.

        If the call is repeated with the same number, completed work is not repeated.
        """


def log_rewrites(sql: Sql, transaction: str) -> Rewrites | None:
    """Return the statements that erase a transaction in the log; None if a record is damaged."""
    ((message, *sequences),) = sql.rows(
        "SELECT message, begun_sequence, decided_sequence FROM transactions WHERE txn = ?",
        (transaction,),
    )
    query = "SELECT sequence, crc, data FROM records WHERE sequence = ?"
    sequences += other_sequences(sql, [transaction])
    records = [row for sequence in sequences for row in sql.rows(query, (sequence,))]
    acts = sql.rows("SELECT number, crc, data FROM acts WHERE txn = ?", (transaction,))
    # A new checksum would hide the damage from the audit.
    if len(records) < len(sequences) or not all(is_whole(*row) for row in records + acts):
        return None
    return {
        _RECORD: list(map(_erased_record, records)),
        _ACT: list(map(_erased_record, acts)),
        _SUMMARY: [(message and ERASED_TEXT, transaction)],
        _LABELS: [(transaction,)],
    }


def batch_rewrites(sql: Sql, transactions: Collection[str]) -> Rewrites:
    """Return the statements that erase the copies of these batches in their parents' decisions."""
    steps: defaultdict[str, set[str]] = defaultdict(set)
    for begun in load_begun(sql, list(transactions)):
        origin = begun.origin if begun.is_batch else None
        if isinstance(origin, Parent) and origin.transaction not in transactions:
            steps[origin.transaction].add(origin.step)
    rows = [row for row in sql.rows_in(_DECISIONS, list(steps)) if is_whole(*row)]
    return {_RECORD: [_without_requests(row, steps) for row in rows]}


def erase_ledger_rows(
    tables: ErasableTables, transactions: Sequence[str], *, can_finish: bool = True
) -> str:
    """Erase the requests, results and messages of steps; return the obstacle, or "" when done.

    The rows keep their states and fingerprints, so that a late message still changes nothing. An
    ended transaction can still have an open step, after a late prepare. Such a step is an obstacle
    until the service has rolled it back. If the service is no longer deployed, `can_finish` must be
    false, and the obstacle then says so.
    """
    sql = tables.sql
    rows = []
    problem = ""
    yet = "yet" if can_finish else "and is not deployed: deploy it again"
    for (txn,) in sql.rows_in(f"SELECT txn FROM {sql.prefix}locks WHERE txn IN", transactions):
        problem = f"it has not released the locks of {txn} {yet}"
    query = f"SELECT {sql.ledger_columns} FROM {sql.prefix}ledger WHERE txn IN"
    for *content, crc in sql.rows_in(query, transactions):
        txn, step, _, state, _, request, result, code, message = content[:9]
        if _row_crc(content) != crc:
            problem = f"its ledger row of {txn} is damaged"
        elif state in OPEN_STATES:
            problem = f"it has not finished step {step!r} of {txn} {yet}"
        elif request != ERASED:
            result = result and ERASED
            message = message and ERASED_TEXT
            content[5:9] = ERASED, result, code, message
            rows.append((ERASED, result, message, _row_crc(content), txn, step))
    if rows:
        changes = "request = ?, result = ?, message = ?, crc = ?"
        statement = f"UPDATE {sql.prefix}ledger SET {changes} WHERE txn = ? AND step = ?"
        tables.rewrite({statement: list(rows)}, {PURGED: 1})
    return problem


def _erased_record(row: Columns) -> Columns:
    number, _, data = row
    envelope = decode_record(data)
    return (*encode_record(number, envelope.at_ms, erased(envelope.record))[1:], number)


def _without_requests(row: Columns, steps: Mapping[str, set[str]]) -> Columns:
    number, _, data = row
    envelope = decode_record(data)
    decided = envelope.record
    assert isinstance(decided, Decided)
    assert decided.flow is not None
    names = steps[decided.transaction]
    performs = [erased(one) if one.name in names else one for one in decided.flow.performs]
    record = replace(decided, flow=replace(decided.flow, performs=performs))
    return (*encode_record(number, envelope.at_ms, record)[1:], number)


def _row_crc(content: Sequence[Any]) -> int:
    return zlib.crc32(msgspec.msgpack.encode(content))
