"""The tables of the transaction log's database, and functions that read and write their rows.

The table `records` has every fact of the log. The other tables are indexes over it.
"""

from __future__ import annotations

import hashlib
import zlib
from typing import TYPE_CHECKING, Any, Final

import msgspec

from raytx.orchestrator.core.messages import Wire
from raytx.orchestrator.core.records import (
    RECORD_SCHEMA,
    Act,
    Begun,
    Decided,
    Parked,
    Record,
    Resolved,
    State,
    StoredTransaction,
)
from raytx.orchestrator.storage.sqlite.migrations import Migration, statements
from raytx.orchestrator.transaction_log.time_index import TIME_INDEX

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterable, Iterator, Sequence

LOG_KIND = "log"
# The first schema, which never changes: tables change by a migration. A change of the records'
# schema needs a migration too, if only an empty one, so that older programs refuse the database.
LOG_SCHEMA = """
CREATE TABLE records (
    sequence INTEGER PRIMARY KEY,  \
-- contiguous from meta.base_sequence to meta.last_record; below: kept by their transactions
    crc INTEGER NOT NULL,          -- CRC-32 of sequence and data
    data BLOB NOT NULL             -- msgpack [schema, at_ms, record]
);
CREATE TABLE transactions (
    txn TEXT PRIMARY KEY,
    key TEXT NOT NULL,
    saga TEXT NOT NULL,
    version INTEGER NOT NULL,
    business_key TEXT NOT NULL,
    partition INTEGER NOT NULL,
    began_ms INTEGER NOT NULL,
    deadline_ms INTEGER NOT NULL,
    begun_sequence INTEGER NOT NULL,
    state INTEGER NOT NULL DEFAULT 0,
    decided_sequence INTEGER NOT NULL DEFAULT 0,
    decided_ms INTEGER NOT NULL DEFAULT 0,
    code TEXT NOT NULL DEFAULT '',
    message TEXT NOT NULL DEFAULT '',
    service TEXT NOT NULL DEFAULT '',
    step TEXT NOT NULL DEFAULT '',
    attempts INTEGER NOT NULL DEFAULT 0,
    ended_sequence INTEGER NOT NULL DEFAULT 0,
    ended_ms INTEGER NOT NULL DEFAULT 0,
    parked INTEGER NOT NULL DEFAULT 0,      -- steps parked now
    recoveries INTEGER NOT NULL DEFAULT 0,
    taken_sequence INTEGER NOT NULL DEFAULT 0  \
-- the log's last record when its partition was last taken
) WITHOUT ROWID;
CREATE TABLE keys (  -- a key's digest is short: this is the one index that grows at random places
    digest BLOB PRIMARY KEY,
    begun_sequence INTEGER NOT NULL
) WITHOUT ROWID;
CREATE INDEX transactions_open ON transactions (txn) WHERE ended_sequence = 0;
CREATE INDEX transactions_parked ON transactions (txn) WHERE parked > 0;
CREATE INDEX transactions_code ON transactions (code) WHERE code != '';
CREATE INDEX transactions_business_key ON transactions (business_key) WHERE business_key != '';
CREATE TABLE parkings (  -- where a transaction's Parked records stand
    txn TEXT NOT NULL,
    sequence INTEGER NOT NULL,
    PRIMARY KEY (txn, sequence)
) WITHOUT ROWID;
CREATE TABLE partitions (
    partition INTEGER PRIMARY KEY,
    shard INTEGER NOT NULL,
    epoch INTEGER NOT NULL,
    incarnation TEXT NOT NULL
);
CREATE TABLE shards (
    shard INTEGER PRIMARY KEY,
    run TEXT NOT NULL,
    incarnation TEXT NOT NULL,
    takes INTEGER NOT NULL,          -- incarnations that took partitions in this run
    last_sequence INTEGER NOT NULL   -- the highest append processed from this incarnation
);
CREATE TABLE stores \
(name TEXT PRIMARY KEY, uuid TEXT NOT NULL, sequence INTEGER NOT NULL) WITHOUT ROWID;
INSERT INTO meta VALUES ('base_sequence', 1), ('last_record', 0), ('watermark_ms', 0);
"""
# Records of the types Resolved and Act are listed in `parkings` too.
_OPERATOR_TABLES = statements(
    """CREATE TABLE resolutions (  \
-- steps that an operator resolved and with which no ledger agrees yet
    txn TEXT NOT NULL,
    step TEXT NOT NULL,
    sequence INTEGER NOT NULL,  -- of the Resolved record
    awaited INTEGER NOT NULL,   -- 0: a perform, which holds nothing
    PRIMARY KEY (txn, step)
) WITHOUT ROWID""",
    """CREATE TABLE acts (  -- what operators did; kept longer than the transactions
    number INTEGER PRIMARY KEY,
    txn TEXT NOT NULL,
    at_ms INTEGER NOT NULL,
    crc INTEGER NOT NULL,  -- CRC-32 of number and data
    data BLOB NOT NULL     -- msgpack [schema, at_ms, Act]
)""",
    """CREATE INDEX acts_of ON acts (txn)""",
    """CREATE TABLE pauses (  -- what is paused now
    saga TEXT NOT NULL,
    service TEXT NOT NULL,
    data BLOB NOT NULL,  -- msgpack of Pause
    PRIMARY KEY (saga, service)
) WITHOUT ROWID""",
)
LOG_MIGRATIONS: Final[tuple[Migration, ...]] = (_OPERATOR_TABLES, TIME_INDEX)
# Numbers of values in a statement: with few different ones, prepared statements are used again.
_CHUNKS = (256, 16, 1)
_STORED = """
SELECT t.txn, t.state, t.ended_ms, t.parked, t.recoveries, b.data, d.data
FROM transactions t JOIN records b ON b.sequence = t.begun_sequence
LEFT JOIN records d ON d.sequence = t.decided_sequence
WHERE t.txn IN"""


class Envelope(Wire, frozen=True):
    """A record as it is stored; `at_ms` is when the log stored it, Unix ms."""

    schema: int
    at_ms: int
    record: Record


_ENCODER = msgspec.msgpack.Encoder()
_DECODER = msgspec.msgpack.Decoder(Envelope)


def encode_record(sequence: int, at_ms: int, record: Record) -> tuple[int, int, bytes]:
    """The row of a record."""
    data = _ENCODER.encode(Envelope(RECORD_SCHEMA, at_ms, record))
    return sequence, crc_of(sequence, data), data


def decode_record(data: bytes) -> Envelope:
    """Decode a stored record.

    Raises:
        ValueError: it is not a record, or of a newer schema than this program knows.
    """
    if type(data) is not bytes:
        raise ValueError(f"it is a {type(data).__name__}, not bytes")
    envelope = _DECODER.decode(data)
    if envelope.schema > RECORD_SCHEMA:
        raise ValueError(
            f"record schema {envelope.schema} is newer than this program's {RECORD_SCHEMA}: upgrade"
        )
    return envelope


def is_whole(sequence: int, crc: object, data: object) -> bool:
    """Whether a stored record fits its checksum; damage may have changed the type of any value."""
    return type(data) is bytes and crc == crc_of(sequence, data)


def crc_of(sequence: int, data: bytes) -> int:
    """CRC-32 of sequence and data, so that a record in the place of another is noticed too."""
    return zlib.crc32(data, sequence & 0xFFFFFFFF)


def load_stored(
    connection: sqlite3.Connection, transactions: Sequence[str]
) -> list[StoredTransaction]:
    """The transactions with these ids that the log knows, in no particular order."""
    found = []
    for txn, state, ended_ms, parked, recoveries, begun, decided in select_in(
        connection, _STORED, transactions
    ):
        found.append(
            StoredTransaction(
                _begun(begun),
                State(state),
                None if decided is None else as_decided(decided),
                ended_ms,
                list(load_parked(connection, txn).values()) if parked else [],
                recoveries,
            )
        )
    resolved = load_resolved(connection, transactions)
    if not resolved:
        return found
    return [
        msgspec.structs.replace(one, resolved=resolved.get(one.begun.transaction, []))
        for one in found
    ]


def as_decided(data: bytes) -> Decided:
    """Decode a stored decision."""
    record = decode_record(data).record
    assert isinstance(record, Decided)
    return record


def load_parked(connection: sqlite3.Connection, transaction: str) -> dict[str, Parked]:
    """By step, the record that parked it, for the steps of a transaction that are parked now."""
    parked: dict[str, Parked] = {}
    for _, data in parking_rows(connection, transaction):
        record = decode_record(data).record
        assert isinstance(record, (Parked, Resolved, Act))
        if isinstance(record, Act):
            continue
        parked.pop(record.step, None)
        if isinstance(record, Parked) and record.code:
            parked[record.step] = record
    return parked


def parking_rows(connection: sqlite3.Connection, transaction: str) -> list[tuple[int, bytes]]:
    """Sequence and data of a transaction's Parked, Resolved and Act records, in order."""
    return connection.execute(
        "SELECT r.sequence, r.data FROM parkings p JOIN records r ON r.sequence = p.sequence "
        "WHERE p.txn = ? ORDER BY p.sequence",
        (transaction,),
    ).fetchall()


def load_resolved(
    connection: sqlite3.Connection, transactions: Sequence[str]
) -> dict[str, list[Resolved]]:
    """By transaction, the steps that an operator resolved and whose ledgers have yet to agree."""
    found: dict[str, list[Resolved]] = {}
    rows = select_in(
        connection,
        "SELECT s.sequence, r.data FROM resolutions s JOIN records r ON r.sequence = s.sequence "
        "WHERE s.txn IN",
        transactions,
    )
    for _, data in sorted(rows):
        record = decode_record(data).record
        assert isinstance(record, Resolved)
        found.setdefault(record.transaction, []).append(record)
    return found


def bound_to(connection: sqlite3.Connection, keys: Iterable[str]) -> dict[str, str]:
    """By key, the id of the transaction that it is bound to, for the keys that the log knows."""
    rows = select_in(
        connection,
        "SELECT r.data FROM keys k JOIN records r ON r.sequence = k.begun_sequence "
        "WHERE k.digest IN",
        [digest_of_key(key) for key in keys],
    )
    return {begun.key: begun.transaction for begun in (_begun(data) for (data,) in rows)}


def digest_of_key(key: str) -> bytes:
    """A key's BLAKE2b digest of 16 bytes."""
    return hashlib.blake2b(key.encode(), digest_size=16).digest()


def select_in(
    connection: sqlite3.Connection, sql: str, values: Sequence[str | bytes]
) -> Iterator[tuple[Any, ...]]:
    """Run a statement that ends in `IN` for many values, with few calls; yields its rows."""
    start = 0
    for width in _CHUNKS:
        marks = ",".join("?" * width)
        while len(values) - start >= width:
            yield from connection.execute(f"{sql} ({marks})", values[start : start + width])
            start += width


def _begun(data: bytes) -> Begun:
    record = decode_record(data).record
    assert isinstance(record, Begun)
    return record
