"""The encoding of the transaction log's rows, and the queries that read them.

The table `records` holds every fact of the log, and the other tables index it. The exception is
`acts`: it holds operator actions, numbered without gaps, and outlives their transactions.
"""

import hashlib
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import msgspec

from raytx.orchestrator.core.messages import FlowWait, Wire
from raytx.orchestrator.core.records import (
    RECORD_SCHEMA,
    WAKE_CANCELLED,
    Act,
    Begun,
    Decided,
    FlowRecords,
    Parked,
    Pause,
    Pauses,
    Record,
    Resolved,
    Signalled,
    Staged,
    State,
    StoredTransaction,
    Woken,
)
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.storage.tables import Sql

# The first digits of a transaction's id: its time in units of 256 ms.
BUCKET_DIGITS = 10
# Sorts after all hexadecimal digits: `x + AFTER_HEX` is above every id that begins with x.
AFTER_HEX = "g"
# Terms of the time index, beside those of sagas, codes and services.
COMMITTED, ABORTED = "committed", "aborted"
# The column `kind` of `flow_records`
FLOW_KINDS = {Staged: 0, Woken: 1, Signalled: 2}
_KNOWN_MAX = 4_096
_KEY_HASH = hashlib.blake2b(digest_size=16)
_BEGUN_AND_DECIDED = """
FROM transactions t JOIN records b ON b.sequence = t.begun_sequence
LEFT JOIN records d ON d.sequence = t.decided_sequence WHERE t.txn IN"""
_FLOW_RECORDS = "FROM flow_records f JOIN records r USING (sequence) WHERE f.txn IN"
_STORED = f"""
SELECT t.txn, t.state, t.ended_ms, t.parked, t.recoveries, b.data, d.data {_BEGUN_AND_DECIDED}"""
_SIZES = (
    f"SELECT t.txn, length(b.data) + COALESCE(length(d.data), 0) {_BEGUN_AND_DECIDED}",
    f"SELECT f.txn, length(r.data) {_FLOW_RECORDS}",
)


class Envelope(Wire, frozen=True):
    """A record as it is stored; `at_ms` is when the log stored it, Unix ms."""

    schema: int
    at_ms: int
    record: Record


class StoredAct(msgspec.Struct, frozen=True):
    """An operator action; `stored_ms` is when the log stored it, in Unix ms."""

    number: int
    stored_ms: int
    act: Act


_PAUSE = msgspec.msgpack.Decoder(Pause)
_ENCODER = msgspec.msgpack.Encoder()
_DECODER = msgspec.msgpack.Decoder(Envelope)


def encode_record(sequence: int, at_ms: int, record: Record) -> tuple[int, int, bytes]:
    data = _ENCODER.encode(Envelope(RECORD_SCHEMA, at_ms, record))
    # `crc_of`, written out because every record passes here
    return sequence, zlib.crc32(data, sequence & 0xFFFFFFFF), data


def decode_record(data: bytes) -> Envelope:
    """Raises ValueError if the data is not a record, or has a newer schema."""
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
    """The checksum covers the sequence too, so that a misplaced record is detected."""
    return zlib.crc32(data, sequence & 0xFFFFFFFF)


def load_stored(sql: Sql, transactions: Sequence[str]) -> list[StoredTransaction]:
    """The transactions with these ids that the log knows, in no particular order."""
    found = []
    for txn, state, ended_ms, parked, recoveries, begun, decided in sql.rows_in(
        _STORED, transactions
    ):
        found.append(
            StoredTransaction(
                _begun(begun),
                State(state),
                None if decided is None else as_decided(decided),
                ended_ms,
                list(load_parked(sql, txn).values()) if parked else [],
                recoveries,
            )
        )
    flows = _load_flows(sql, [one.begun.transaction for one in found if one.begun.is_flow])
    resolved = load_resolved(sql, transactions)
    history = _parked_records(sql, [one.begun.transaction for one in found if not one.ended_ms])
    waits = _waits_in(history)
    # A retry unparks the step, but in a copy of the data its record is the only sign of the loss
    held = {one.transaction for one in history if one.code == ErrorCode.FAILOVER}
    if not (resolved or waits or held or flows):
        return found
    return [
        msgspec.structs.replace(
            one,
            resolved=resolved.get(one.begun.transaction, []),
            waits=waits.get(one.begun.transaction, []),
            predates_loss=one.begun.transaction in held,
            flow=flows.get(one.begun.transaction),
        )
        for one in found
    ]


def stored_sizes(sql: Sql, transactions: Sequence[str]) -> Counter[str]:
    sizes: Counter[str] = Counter()
    for query in _SIZES:
        for txn, size in sql.rows_in(query, transactions):
            sizes[txn] += size
    return sizes


def _load_flows(sql: Sql, transactions: Sequence[str]) -> dict[str, FlowRecords]:
    if not transactions:
        return {}
    records: dict[str, list[Any]] = {txn: [] for txn in transactions}
    for _, data in flow_rows(sql, transactions):
        record = decode_record(data).record
        records[record.transaction].append(record)
    query = "SELECT txn, wake_ms FROM sleepers WHERE txn IN"
    wakes: dict[str, int] = dict(sql.rows_in(query, transactions))
    return {txn: FlowRecords(wake_ms=wakes.get(txn)).extended(records[txn]) for txn in records}


def flow_rows(sql: Sql, transactions: Sequence[str]) -> list[tuple[int, bytes]]:
    """Sequence and data of the Staged, Woken and Signalled records of these flows, in order."""
    return sorted(sql.rows_in(f"SELECT f.sequence, r.data {_FLOW_RECORDS}", transactions))


def other_sequences(sql: Sql, transactions: Sequence[str]) -> list[int]:
    queries = ("SELECT sequence FROM parkings", "SELECT sequence FROM flow_records")
    return [row[0] for one in queries for row in sql.rows_in(f"{one} WHERE txn IN", transactions)]


def load_wait(sql: Sql, sleeper: str) -> FlowWait | None:
    query = "SELECT r.data FROM sleepers s JOIN records r USING (sequence) WHERE s.txn = ?"
    record = decode_record(sql.value(query, (sleeper,))).record
    assert isinstance(record, Staged)
    return record.wait


def count_sleepers(sql: Sql) -> dict[tuple[str, int], int]:
    rows = sql.rows("SELECT saga, version, COUNT(*) FROM sleepers GROUP BY saga, version")
    return {(saga, version): count for saga, version, count in sorted(rows)}


def undecided_sleepers(sql: Sql, transactions: Sequence[str]) -> list[str]:
    query = f"SELECT txn FROM sleepers WHERE wake_ms <> {WAKE_CANCELLED} AND txn IN"  # noqa: S608 - constant
    return [txn for (txn,) in sql.rows_in(query, transactions)]


def sleepers_of(sql: Sql, saga: str, version: int, limit: int) -> list[str]:
    query = "SELECT txn FROM sleepers WHERE saga = ? AND version = ? ORDER BY txn LIMIT ?"
    return [txn for (txn,) in sql.rows(query, (saga, version, limit))]


def as_decided(data: bytes) -> Decided:
    record = decode_record(data).record
    assert isinstance(record, Decided)
    return record


def load_parked(sql: Sql, transaction: str) -> dict[str, Parked]:
    parked: dict[str, Parked] = {}
    for _, data in parking_rows(sql, transaction):
        record = decode_record(data).record
        assert isinstance(record, (Parked, Resolved, Act))
        if isinstance(record, Act) or (isinstance(record, Parked) and record.is_wait):
            continue
        parked.pop(record.step, None)
        if isinstance(record, Parked) and record.code:
            parked[record.step] = record
    return parked


def load_waits(sql: Sql, transactions: Sequence[str]) -> dict[str, list[Parked]]:
    return _waits_in(_parked_records(sql, transactions))


def _parked_records(sql: Sql, transactions: Sequence[str]) -> list[Parked]:
    if not transactions:
        return []
    rows = sql.rows_in(
        "SELECT p.sequence, r.data FROM parkings p JOIN records r ON r.sequence = p.sequence "
        "WHERE p.txn IN",
        transactions,
    )
    records = (decode_record(data).record for _, data in sorted(rows))
    return [record for record in records if isinstance(record, Parked)]


def _waits_in(history: list[Parked]) -> dict[str, list[Parked]]:
    waits: dict[str, list[Parked]] = {}
    for record in history:
        if record.is_wait:
            others = [one for one in waits.get(record.transaction, []) if one.step != record.step]
            waits[record.transaction] = [*others, record] if record.message else others
    return waits


def parking_rows(sql: Sql, transaction: str) -> list[tuple[int, bytes]]:
    """Sequence and data of a transaction's Parked, Resolved and Act records, in order."""
    return sql.rows(
        "SELECT r.sequence, r.data FROM parkings p JOIN records r ON r.sequence = p.sequence "
        "WHERE p.txn = ? ORDER BY p.sequence",
        (transaction,),
    )


def load_resolved(sql: Sql, transactions: Sequence[str]) -> dict[str, list[Resolved]]:
    """The resolutions that the ledgers have not confirmed yet, by transaction."""
    found: dict[str, list[Resolved]] = {}
    rows = sql.rows_in(
        "SELECT s.sequence, r.data FROM resolutions s JOIN records r ON r.sequence = s.sequence "
        "WHERE s.txn IN",
        transactions,
    )
    for _, data in sorted(rows):
        record = decode_record(data).record
        assert isinstance(record, Resolved)
        found.setdefault(record.transaction, []).append(record)
    return found


def bound_to(sql: Sql, keys: Iterable[str]) -> dict[str, str]:
    rows = sql.rows_in(
        "SELECT r.data FROM keys k JOIN records r ON r.sequence = k.begun_sequence "
        "WHERE k.digest IN",
        [digest_of_key(key) for key in keys],
    )
    return {begun.key: begun.transaction for begun in (_begun(data) for (data,) in rows)}


def digest_of_key(key: str) -> bytes:
    digest = _KEY_HASH.copy()
    digest.update(key.encode())
    return digest.digest()


def load_pauses(sql: Sql, version: int) -> Pauses:
    """`version` is the meta value "pauses_version"."""
    rows = sql.rows("SELECT data FROM pauses ORDER BY saga, service")
    return Pauses(version, [_PAUSE.decode(data) for (data,) in rows])


def stored_act(number: int, data: bytes) -> StoredAct:
    envelope = decode_record(data)
    assert isinstance(envelope.record, Act)
    return StoredAct(number, envelope.at_ms, envelope.record)


class TimeIndex:
    """Computes the new rows of `facets`, the index by saga, outcome, code and service.

    One row per transaction would slow down every append. Instead, there is one row for each term
    ("saga shop", "code E_TIMEOUT") and each 256 ms bucket in which any transaction has that term.
    An instance remembers the rows that it has returned, so replace it after a failed commit or a
    purge.
    """

    def __init__(self) -> None:
        # The last bucket of each term: most transactions are in the same one.
        self._latest: dict[str, str] = {}
        self._known: set[str] = set()
        self._fresh: list[tuple[str, str]] = []

    def add(self, term: str, transaction: str) -> None:
        bucket = transaction[:BUCKET_DIGITS]
        if self._latest.get(term) == bucket:
            return
        self._latest[term] = bucket
        if bucket + term not in self._known:
            self._known.add(bucket + term)
            self._fresh.append((term, bucket))

    def take_new(self) -> list[tuple[str, str]]:
        """The entries that were added since the last call, as (term, bucket)."""
        fresh, self._fresh = self._fresh, []
        if len(self._known) > _KNOWN_MAX:
            self._known.clear()
        return fresh


def saga_term(saga: str) -> str:
    return f"saga {saga}"


def code_term(code: str) -> str:
    return f"code {code}"


def service_term(service: str) -> str:
    return f"service {service}"


def index_terms(sql: Sql, after: str = "", end: str = "~") -> Iterator[str]:
    """All terms of the time index between two strings, at one lookup per term."""
    query = "SELECT facet FROM facets WHERE facet > ? AND facet < ? ORDER BY facet LIMIT 1"
    while after := sql.value(query, (after, end)):
        yield after


def _begun(data: bytes) -> Begun:
    record = decode_record(data).record
    assert isinstance(record, Begun)
    return record
