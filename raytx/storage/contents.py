"""The contents of a store, table by table, in a form that any engine can load.

The contents do not include the store's owner or the store's number of commits.
"""

# ruff: noqa: S608 - queries are made of constants and the names of tables

import hashlib
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final, NamedTuple

import msgspec

from raytx.storage.log_rows import BRANCHES, EXPIRED_COMMIT
from raytx.storage.restores import (
    CLOSED_LOSSES,
    DEPLOYMENT_ID,
    EARLIER_LOSS_MS,
    INHERITED_LOSS_MS,
    KEYED_CHILDREN_MS,
    LATE_CANCELS_MS,
    LOCATION,
    MARKED_EPOCH,
    MARKS_SINCE_MS,
    OTHER_KEYS_MS,
    RECEIPT_MARK,
    RESTORES,
    ROLLBACK_NOTES_MS,
    SALES_RESUMED_MS,
    UNNAMED_EXPIRIES_MS,
    UPGRADED_MS,
    decode_restores,
)
from raytx.storage.tables import (
    CALL_COLUMNS,
    FLOW_RECORD_COLUMNS,
    LABEL_COLUMNS,
    LAST_VERSION,
    LEDGER_COLUMNS,
    LOCK_COLUMNS,
    LOG_KIND,
    PURGED,
    SLEEPER_COLUMNS,
    SPENT_KEY_COLUMNS,
    STATE_MIGRATIONS,
    VOTE_COLUMNS,
    Columns,
    StoreSnapshot,
)
from raytx.wire.log_messages import DECIDERS

# Chunks are small because a single row can be a megabyte.
CHUNK_ROWS: Final = 500


class Table(NamedTuple):
    """A table, with the columns that all engines share and its sort key."""

    name: str
    columns: str
    key: str


_LOG: Final = (
    Table("records", "sequence, crc, data", "sequence"),
    Table(
        "transactions",
        "txn, key, saga, version, business_key, partition, began_ms, deadline_ms, begun_sequence, "
        "state, decided_sequence, decided_ms, code, message, service, step, attempts, "
        "ended_sequence, ended_ms, parked, recoveries, taken_sequence",
        "txn",
    ),
    Table("keys", "digest, begun_sequence", "digest"),
    Table("raytx_spent_keys", SPENT_KEY_COLUMNS, "digest"),
    Table("raytx_lost_orders", "mark", "mark"),
    Table("raytx_labels", LABEL_COLUMNS, "txn, name"),
    Table("facets", "facet, stretch", "facet, stretch"),
    Table("parkings", "txn, sequence", "txn, sequence"),
    Table("flow_records", FLOW_RECORD_COLUMNS, "txn, sequence"),
    Table("sleepers", SLEEPER_COLUMNS, "txn"),
    Table("raytx_votes", VOTE_COLUMNS, "txn"),
    Table("resolutions", "txn, step, sequence, awaited", "txn, step"),
    Table("acts", "number, txn, at_ms, crc, data", "number"),
    Table("pauses", "saga, service, data", "saga, service"),
    Table("partitions", "partition, shard, epoch, incarnation", "partition"),
    Table("shards", "shard, run, incarnation, takes, last_sequence", "shard"),
)
_SERVICE: Final = (
    Table("ledger", LEDGER_COLUMNS, "txn, step"),
    Table("state", "key, value, crc", "key"),
    Table("locks", LOCK_COLUMNS, "txn, step"),
    Table("calls", CALL_COLUMNS, "txn, step"),
    Table("epochs", "partition, epoch", "partition"),
)
_META: Final = (
    "base_sequence",
    "last_record",
    "watermark_ms",
    "schedules",
    "undone",
    "label_names",
    "pauses_version",
    "pins",
    "retention",
    RESTORES,
    CLOSED_LOSSES,
    DECIDERS,
    INHERITED_LOSS_MS,
    RECEIPT_MARK,
    OTHER_KEYS_MS,
    LATE_CANCELS_MS,
    UPGRADED_MS,
    MARKS_SINCE_MS,
    ROLLBACK_NOTES_MS,
    KEYED_CHILDREN_MS,
    UNNAMED_EXPIRIES_MS,
    EARLIER_LOSS_MS,
    SALES_RESUMED_MS,
    LOCATION,
    MARKED_EPOCH,
    BRANCHES,
    EXPIRED_COMMIT,
    LAST_VERSION,
    STATE_MIGRATIONS,
    PURGED,
    *("erasure", "compacting_erasure", "finished_erasure", "erased_to", "postponed_erasures"),
)


def chunks_of(kind: str, snapshot: StoreSnapshot) -> Iterator[tuple[Table, list[Columns]]]:
    tables = _LOG if kind == LOG_KIND else _SERVICE
    for table in tables:
        columns = snapshot.ledger_columns if table.name == "ledger" else table.columns
        rows = snapshot.stream(
            f"SELECT {columns} FROM {snapshot.prefix}{table.name} ORDER BY {table.key}"
        )
        while chunk := list(islice(rows, CHUNK_ROWS)):
            yield table, chunk


def meta_of(snapshot: StoreSnapshot) -> dict[str, Any]:
    meta = dict(snapshot.meta)
    if failovers := snapshot.failovers():
        restores = [*decode_restores(meta.get(RESTORES), snapshot.damaged), *failovers]
        meta[RESTORES] = msgspec.msgpack.encode(sorted(restores, key=lambda restore: restore.epoch))
    found = {name: meta[name] for name in _META if name in meta}
    found[DEPLOYMENT_ID] = meta.get(DEPLOYMENT_ID, meta["uuid"])
    return found


def digest_of(kind: str, snapshot: StoreSnapshot) -> bytes:
    """Return a digest of a store's contents, which is the same for a copy in any engine."""
    digest = hashlib.blake2b(msgspec.msgpack.encode(meta_of(snapshot)))
    for table, chunk in chunks_of(kind, snapshot):
        digest.update(msgspec.msgpack.encode((table.name, chunk)))
    return digest.digest()
