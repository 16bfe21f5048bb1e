"""The encoding of the transaction log's rows, and the queries that read them.

The table `records` holds every fact of the log, and the other tables are indexes over `records`.
The exception is `acts`, which holds operator actions. The actions are numbered without gaps, and
are kept after their transactions have been purged.
"""

# ruff: noqa: S608 - queries are made of constants

import hashlib
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any

import msgspec

from raytx.errors import ErrorCode
from raytx.storage.tables import Columns, Rows, Sql, SqlQuery
from raytx.wire.log_messages import Pause, Pauses, Pin
from raytx.wire.messages import Wire
from raytx.wire.records import (
    RECORD_SCHEMA,
    WAKE_CANCELLED,
    Act,
    Begun,
    Decided,
    FlowRecord,
    FlowRecords,
    Parked,
    Record,
    Resolved,
    Sent,
    Signalled,
    Staged,
    StoredTransaction,
    TransactionState,
    Woken,
    with_act,
)
from raytx.wire.subflows import PARENT_LABEL

# The number of leading digits of a transaction id that give its time in units of 256 ms.
BUCKET_DIGITS = 10
# Sorts after all hexadecimal digits: `x + AFTER_HEX` is above every id that begins with x.
AFTER_HEX = "g"
# The fixed terms of the time index. Flows, codes and services add their own terms.
COMMITTED = "committed"
ABORTED = "aborted"
# The values of the `kind` column of `flow_records`.
FLOW_KINDS = {Staged: 0, Woken: 1, Signalled: 2, Sent: 4}
# The `kind` of a stage that abandons steps.
ABANDONING = 3
STAGE_KINDS = (FLOW_KINDS[Staged], ABANDONING)
_KNOWN_MAX = 4_096
_KEY_HASH = hashlib.blake2b(digest_size=16)
# The queries that end in `IN` take the ids of transactions, except that `BOUND` takes digests.
BOUND = (
    "SELECT r.data FROM keys k JOIN records r ON r.sequence = k.begun_sequence WHERE k.digest IN"
)
_BEGUN_AND_DECIDED = """
FROM transactions t JOIN records b ON b.sequence = t.begun_sequence
LEFT JOIN records d ON d.sequence = t.decided_sequence WHERE t.txn IN"""
# Each `{}` selects the data of a record: `b.data` and `d.data` here, and `r.data` below.
# `postgres.tables.row_condition` explains why the sleeper is looked up by a range.
HEADS = f"""SELECT {{}}, {{}}, t.txn, t.ended_ms, t.state, t.recoveries,
(SELECT wake_ms FROM sleepers s WHERE s.txn BETWEEN t.txn AND t.txn ORDER BY s.txn LIMIT 1),
(SELECT 1 FROM parkings p WHERE p.txn = t.txn LIMIT 1),
(SELECT 1 FROM resolutions r WHERE r.txn = t.txn LIMIT 1) {_BEGUN_AND_DECIDED}"""
FLOW_ROWS = """SELECT i.txn, i.sequence, {}
FROM flow_records i JOIN records r USING (sequence) WHERE i.txn IN"""
WHOLE_HEADS = HEADS.format("b.data", "d.data")
WHOLE_FLOW_ROWS = FLOW_ROWS.format("r.data")
_SIZES = f"SELECT t.txn, length(b.data) + COALESCE(length(d.data), 0) {_BEGUN_AND_DECIDED}"
_FLOW_SIZES = FLOW_ROWS.format("length(r.data)")
PAUSES = "SELECT data FROM pauses ORDER BY saga, service"
# The meta value with every label name that was ever stored, one per line.
LABEL_NAMES = "label_names"
# The meta values of the change feed: the log's branches (see `transaction_log.positions`), and the
# sequence of the latest COMMIT that has been purged.
BRANCHES = "branches"
EXPIRED_COMMIT = "expired_commit"
# The meta value with the pinned flows, as msgpack.
PINS = "pins"
# The rows that link the children of subflows to their parents. An open parent keeps its children,
# whose outcomes its step may still need. A parent is also kept until its children's ids are below
# the watermark, or a new order with its key would take their receipts for its own.
CHILD_LINKS = f"raytx_labels link WHERE link.name = '{PARENT_LABEL}'"
HAS_OPEN_PARENT = (
    "EXISTS (SELECT 1 FROM transactions parent "
    "WHERE parent.txn = link.label AND parent.ended_sequence <= 0)"
)
# The condition that no subflow keeps a row of `transactions`, given the watermark's oldest id.
IS_UNRELATED = (
    f"NOT EXISTS (SELECT 1 FROM {CHILD_LINKS} AND link.txn = transactions.txn "
    f"AND {HAS_OPEN_PARENT}) "
    f"AND NOT EXISTS (SELECT 1 FROM {CHILD_LINKS} AND link.label = transactions.txn "
    "AND link.txn >= ?)"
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
    # This inlines `crc_of` for speed, because every record passes through here.
    return sequence, zlib.crc32(data, sequence & 0xFFFFFFFF), data


def decode_record(data: bytes) -> Envelope:
    """Decode a record; raise ValueError if the data is not a record or has a newer schema."""
    if type(data) is not bytes:
        raise ValueError(f"it is a {type(data).__name__}, not bytes")
    envelope = _DECODER.decode(data)
    if envelope.schema > RECORD_SCHEMA:
        raise ValueError(
            f"record schema {envelope.schema} is newer than this program's {RECORD_SCHEMA}: "
            "upgrade raytx"
        )
    return envelope


def is_whole(sequence: int, crc: object, data: object) -> bool:
    """Whether a stored record matches its checksum; corruption may change any value's type."""
    return type(data) is bytes and crc == crc_of(sequence, data)


def crc_of(sequence: int, data: bytes) -> int:
    """Return a checksum that covers the sequence too, so that a misplaced record is detected."""
    return zlib.crc32(data, sequence & 0xFFFFFFFF)


def expired_commit(meta: Callable[[str], Any]) -> int:
    """Return the meta value `EXPIRED_COMMIT`, or a bound for it if only older releases purged."""
    found = meta(EXPIRED_COMMIT)
    return int(meta("base_sequence") - 1 if found is None else found)


def flow_kind(record: FlowRecord) -> int:
    is_abandoning = isinstance(record, Staged) and record.abandoned
    return ABANDONING if is_abandoning else FLOW_KINDS[type(record)]


def load_begun(sql: Sql, transactions: Sequence[str]) -> list[Begun]:
    query = (
        "SELECT r.data FROM transactions t JOIN records r ON r.sequence = t.begun_sequence "
        "WHERE t.txn IN"
    )
    return [_begun(data) for (data,) in sql.rows_in(query, transactions)]


def load_stored(
    sql: Sql, transactions: Sequence[str], *, brief: bool = False
) -> list[StoredTransaction]:
    """Return the stored transactions with these ids, in any order; see `LogLookups` for `brief`."""
    heads, rows = sql.together(
        SqlQuery(WHOLE_HEADS, transactions, is_in=True),
        SqlQuery(WHOLE_FLOW_ROWS, () if brief else transactions, is_in=True),
    )
    records: dict[str, list[Any]] = {}
    for txn, _, data in sorted(rows):
        records.setdefault(txn, []).append(decode_record(data).record)
    flows = {txn: FlowRecords().extended(own) for txn, own in records.items()}
    return complete_heads(sql, heads, flows)


def complete_heads(
    sql: Sql, heads: Rows, flows: Mapping[str, FlowRecords]
) -> list[StoredTransaction]:
    """Build transactions from rows of `HEADS`, and read the records that only a few have."""
    troubled = [txn for _, _, txn, ended_ms, *_, has_any, _ in heads if has_any and not ended_ms]
    parkings = records_of(sql, "parkings", troubled)
    resolved = records_of(sql, "resolutions", [txn for _, _, txn, *_, has_any in heads if has_any])
    found = []
    for data, decided, txn, ended_ms, state, recoveries, wake_ms, *_ in heads:
        begun = _begun(data)
        history = parkings.get(txn, [])
        stored = StoredTransaction(
            begun,
            TransactionState(state),
            None if decided is None else as_decided(decided),
            ended_ms,
            list(_parked_in(history).values()),
            recoveries,
            resolved.get(txn, []),
            waits_in(history),
            # Look at the whole history, not only the current mark. A retry unparks the transaction,
            # and in a copy of the data the Parked record is then the only evidence of a lossy
            # failover.
            any(
                isinstance(record, Parked) and record.code == ErrorCode.FAILOVER
                for record in history
            ),
        )
        for record in history:
            if isinstance(record, Act):
                stored = with_act(stored, record)
        if begun.may_have_stages:
            records = flows.get(txn) or FlowRecords()
            stored = stored.with_records(msgspec.structs.replace(records, wake_ms=wake_ms))
        found.append(stored)
    return found


def indexed_rows(sql: Sql, index: str, transactions: Sequence[str]) -> list[tuple[int, bytes]]:
    """Return the sequence and data of the records that an index lists for these transactions.

    `index` is "parkings", "resolutions", "flow_records" or "sleepers".
    """
    query = f"SELECT i.sequence, r.data FROM {index} i JOIN records r USING (sequence)"
    return sorted(sql.rows_in(f"{query} WHERE i.txn IN", transactions))


def records_of(sql: Sql, index: str, transactions: Sequence[str]) -> dict[str, list[Any]]:
    """The decoded `indexed_rows`, by transaction."""
    found: dict[str, list[Any]] = {}
    for _, data in indexed_rows(sql, index, transactions):
        record = decode_record(data).record
        found.setdefault(record.transaction, []).append(record)
    return found


def stored_sizes(sql: Sql, transactions: Sequence[str], *, brief: bool = False) -> Counter[str]:
    """Estimate each transaction's size in bytes."""
    return add_sizes(*sql.together(*size_queries(transactions, () if brief else transactions)))


def size_queries(transactions: Sequence[str], flows: Sequence[str]) -> list[SqlQuery]:
    """Ask for the sizes of Begun and Decided records, and of the other records of `flows`."""
    return [SqlQuery(_SIZES, transactions, is_in=True), SqlQuery(_FLOW_SIZES, flows, is_in=True)]


def add_sizes(*results: Iterable[Columns]) -> Counter[str]:
    sizes: Counter[str] = Counter()
    for txn, *_, size in chain(*results):
        sizes[txn] += size
    return sizes


def other_sequences(sql: Sql, transactions: Sequence[str]) -> list[int]:
    queries = ("SELECT sequence FROM parkings", "SELECT sequence FROM flow_records")
    return [
        row[0] for query in queries for row in sql.rows_in(f"{query} WHERE txn IN", transactions)
    ]


def queue_of(flow: str, outlet: str) -> str:
    """Return what the column `flow` of `sleepers` has for a deferred transaction.

    Each outlet is thus read by its own range of the index, like a flow.
    """
    return f"{flow}/{outlet}"


def split_queue(queue: str) -> tuple[str, str]:
    """Return the flow and the outlet; the outlet is "" for a sleeper that is not deferred."""
    flow, _, outlet = queue.partition("/")
    return flow, outlet


def count_sleepers(sql: Sql) -> dict[tuple[str, int], int]:
    """Count the sleepers by flow and version, including the deferred ones."""
    counts: Counter[tuple[str, int]] = Counter()
    for (queue, version), count in count_queues(sql).items():
        counts[split_queue(queue)[0], version] += count
    return dict(counts)


def count_queues(sql: Sql) -> dict[tuple[str, int], int]:
    rows = sql.rows("SELECT saga, version, COUNT(*) FROM sleepers GROUP BY saga, version")
    return {(flow, version): count for flow, version, count in sorted(rows)}


def undecided_sleepers(sql: Sql, transactions: Sequence[str]) -> list[str]:
    """Return the sleepers that keep all their holds, as nothing was cancelled or abandoned."""
    query = f"SELECT txn FROM sleepers WHERE wake_ms <> {WAKE_CANCELLED} AND txn IN"
    found = [txn for (txn,) in sql.rows_in(query, transactions)]
    query = f"SELECT txn FROM flow_records WHERE kind = {ABANDONING} AND txn IN"
    abandoning = {txn for (txn,) in sql.rows_in(query, found)}
    return [txn for txn in found if txn not in abandoning]


def sleepers_of(sql: Sql, flow: str, version: int, limit: int) -> list[str]:
    """Return the oldest sleepers of a version, and as many of its oldest deferred transactions."""
    query = "SELECT txn FROM sleepers WHERE {} AND version = ? ORDER BY txn LIMIT ?"
    rows = sql.rows(query.format("saga = ?"), (flow, version, limit))
    # "0" is the character after "/".
    bounds = queue_of(flow, ""), f"{flow}0"
    rows += sql.rows(query.format("saga > ? AND saga < ?"), (*bounds, version, limit))
    return [txn for (txn,) in rows]


def as_decided(data: bytes) -> Decided:
    record = decode_record(data).record
    assert isinstance(record, Decided)
    return record


def load_parked(sql: Sql, transaction: str) -> dict[str, Parked]:
    return _parked_in(records_of(sql, "parkings", [transaction]).get(transaction, []))


def _parked_in(history: list[Parked | Resolved | Act]) -> dict[str, Parked]:
    parked: dict[str, Parked] = {}
    for record in history:
        if isinstance(record, Act) or (isinstance(record, Parked) and record.is_wait):
            continue
        parked.pop(record.step, None)
        if isinstance(record, Parked) and record.code:
            parked[record.step] = record
    return parked


def waits_in(history: list[Parked | Resolved | Act]) -> list[Parked]:
    """The latest record of each step that waits on `NotYet`."""
    waits: list[Parked] = []
    for record in history:
        if isinstance(record, Parked) and record.is_wait:
            others = [parked for parked in waits if parked.step != record.step]
            waits = [*others, record] if record.message else others
    return waits


def bound_to(sql: Sql, keys: Iterable[str]) -> dict[str, str]:
    return bindings_in(sql.rows_in(BOUND, [digest_of_key(key) for key in keys]))


def bindings_in(rows: Rows) -> dict[str, str]:
    return {begun.key: begun.transaction for begun in (_begun(data) for (data,) in rows)}


def digest_of_key(key: str) -> bytes:
    digest = _KEY_HASH.copy()
    digest.update(key.encode())
    return digest.digest()


def children_of(sql: Sql, parents: Sequence[str]) -> list[str]:
    """Return the children of these transactions' subflows, oldest first, unless they are erased."""
    rows = sql.rows_in(f"SELECT txn FROM {CHILD_LINKS} AND label IN", parents)
    return sorted(txn for (txn,) in rows)


def with_open_parent(sql: Sql, transactions: Sequence[str]) -> set[str]:
    query = f"SELECT txn FROM {CHILD_LINKS} AND {HAS_OPEN_PARENT} AND txn IN"
    return {txn for (txn,) in sql.rows_in(query, transactions)}


def load_labels(sql: Sql, transactions: Sequence[str]) -> dict[str, dict[str, str]]:
    """Return the indexed labels of those transactions that have any, sorted by name."""
    found: dict[str, dict[str, str]] = {}
    query = "SELECT txn, name, label FROM raytx_labels WHERE txn IN"
    for txn, name, value in sorted(sql.rows_in(query, transactions)):
        found.setdefault(txn, {})[name] = value
    return found


def decode_pins(stored: bytes | None) -> list[Pin]:
    return msgspec.msgpack.decode(stored, type=list[Pin]) if stored else []


def pauses_in(rows: Rows, version: int) -> Pauses:
    """Decode the rows of `PAUSES`; `version` is the meta value "pauses_version"."""
    return Pauses(version, [_PAUSE.decode(data) for (data,) in rows])


def stored_act(number: int, data: bytes) -> StoredAct:
    envelope = decode_record(data)
    assert isinstance(envelope.record, Act)
    return StoredAct(number, envelope.at_ms, envelope.record)


class TimeIndex:
    """Computes the new rows of `facets`, the index by flow, outcome, code and service.

    One row per transaction would slow down every append. Instead, there is one row for each term
    ("saga shop", "code E_TIMEOUT") and each 256 ms bucket in which any transaction has that term.
    An instance remembers which rows it has returned, so create a new instance after a failed commit
    or a purge.
    """

    def __init__(self) -> None:
        # The latest bucket of each term, cached because most transactions fall into the same
        # bucket.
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
        fresh = self._fresh
        self._fresh = []
        if len(self._known) > _KNOWN_MAX:
            self._known.clear()
        return fresh


def flow_term(flow: str) -> str:
    return f"saga {flow}"


def code_term(code: str) -> str:
    return f"code {code}"


def service_term(service: str) -> str:
    return f"service {service}"


def index_terms(sql: Sql, after: str = "", end: str = "~") -> Iterator[str]:
    """Return all terms of the time index between two strings, using one lookup per term."""
    query = "SELECT facet FROM facets WHERE facet > ? AND facet < ? ORDER BY facet LIMIT 1"
    while after := sql.value(query, (after, end)):
        yield after


def _begun(data: bytes) -> Begun:
    record = decode_record(data).record
    assert isinstance(record, Begun)
    return record


def decode_label_names(stored: bytes | None) -> set[str]:
    return set(bytes(stored).decode().split("\n")) if stored else set()
