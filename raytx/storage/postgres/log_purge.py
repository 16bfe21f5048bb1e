"""Finds and removes the expired transactions of the log; `expiry.py` decides when."""

# ruff: noqa: S608 - statements are made of constants and the names of tables

from collections.abc import Collection, Sequence
from itertools import starmap
from typing import Final

from raytx.storage.expired_identities import identity_rows
from raytx.storage.log_rows import (
    BUCKET_DIGITS,
    CHILD_LINKS,
    EXPIRED_COMMIT,
    IS_UNRELATED,
    digest_of_key,
    expired_commit,
    other_sequences,
)
from raytx.storage.postgres.connection import PostgresConnection, array
from raytx.storage.postgres.days import Kept, bounds_of, drop_day, none_of
from raytx.storage.postgres.expiry import Page
from raytx.storage.postgres.schema import LATE_MS, StoreEntry, read_meta, write_meta
from raytx.storage.postgres.spans import Partition
from raytx.storage.spent_keys import SPENDING, spent_rows
from raytx.storage.sql_tables import COMMITS, UNSETTLED, UNUSED_TERM
from raytx.storage.tables import Rows
from raytx.wire.ids import oldest_id

_SLEEPERS: Final = "SELECT txn FROM sleepers WHERE txn >= ? AND txn < ?"
# Unlike `HAS_OPEN_PARENT`, this needs no lookup for each of the day's children.
_OPEN: Final = (
    "SELECT txn FROM transactions WHERE ended_sequence = 0 UNION ALL SELECT txn FROM sleepers"
)
_CHILDREN: Final = f"SELECT txn FROM {CHILD_LINKS} AND txn >= ? AND txn < ? AND label IN ({_OPEN})"
_PARENTS: Final = f"SELECT label FROM {CHILD_LINKS} AND label >= ? AND label < ? AND txn >= ?"
_AMONG: Final = "txn = ANY(?::text[])"
# How many keys become spent keys in one step, for which orders wait.
SPENT_PAGE_ROWS = 500
# The meta value with (day, watermark, last id) for each day whose keys are partly saved. It is
# stored with the saved keys, so that a step that is rolled back skips none.
_SPENT_TO: Final = "spent_to"
# The key may have moved to a later attempt.
_SPEND: Final = """
INSERT INTO raytx_spent_keys AS old SELECT digest, day, code
FROM unnest(?::text[], ?::bytea[], ?::bigint[], ?::text[]) spent (txn, digest, day, code)
WHERE spent.txn = (SELECT txn FROM keys{} k WHERE k.digest = spent.digest LIMIT 1)
ON CONFLICT (digest) DO UPDATE SET day = excluded.day, code = excluded.code
WHERE (old.day, old.code) <> (excluded.day, excluded.code)"""
_KEEP_IDENTITIES: Final = """
INSERT INTO raytx_spent_keys SELECT identity, day, ''
FROM unnest(?::bytea[], ?::bigint[]) expired (identity, day) ON CONFLICT DO NOTHING"""


class LogPurge:
    """Implements `Purgeable` for the log."""

    def __init__(self, store: StoreEntry) -> None:
        self.exempt: Collection[str] = ()
        self._store = store

    def prepare(
        self, connection: PostgresConnection, day: Partition, watermark_ms: int, /
    ) -> int | None:
        stored = read_meta(connection, self._store).get(_SPENT_TO, [])
        begun = {first: progress for first, *progress in stored}
        until_ms, after = begun.pop(day.first, (watermark_ms, ""))
        page = connection.rows(
            f"SELECT {SPENDING}, ended_sequence > 0 AND ended_ms < ? FROM transactions{day.suffix} "
            "WHERE txn > ? ORDER BY txn LIMIT ?",
            [until_ms, after, SPENT_PAGE_ROWS],
        )
        _spend_keys(connection, day, [row[:-1] for row in page if row[-1]])
        has_more = len(page) == SPENT_PAGE_ROWS
        if has_more:
            begun[day.first] = [until_ms, page[-1][0]]
        if has_more or after:
            left = [(first, *progress) for first, progress in begun.items()]
            write_meta(connection, self._store, _SPENT_TO, left)
        return None if has_more else until_ms

    def kept_in(
        self, connection: PostgresConnection, day: Partition, watermark_ms: int, /
    ) -> list[str]:
        select = f"SELECT txn FROM transactions{day.suffix} WHERE"
        rows = connection.rows(
            f"{select} ended_sequence = 0 "
            f"UNION {select} txn = ANY(ARRAY({UNSETTLED})) "
            f"UNION {select} txn = ANY(ARRAY({_SLEEPERS})) "
            f"UNION {select} txn = ANY(ARRAY({_CHILDREN})) "
            f"UNION {select} txn = ANY(ARRAY({_PARENTS})) "
            f"UNION {select} ended_ms - began_ms > {LATE_MS} AND ended_ms >= ?",
            [*bounds_of(day.first) * 3, oldest_id(watermark_ms), watermark_ms],
        )
        rows += connection.rows_in(f"{select} txn IN", list(self.exempt))
        return [txn for (txn,) in set(rows)]

    def drop_others(
        self, connection: PostgresConnection, day: Partition, kept: Sequence[str], /
    ) -> None:
        others = f"txn >= ? AND txn < ? AND {none_of('txn', 'text')}"
        values = [*bounds_of(day.first), array("text", kept)]
        newest_record = connection.value(
            f"SELECT sequence FROM records WHERE {others} ORDER BY sequence DESC LIMIT 1", values
        )
        keys, sequences = _keys_and_sequences(connection, day, kept)
        self._forget(connection, others, values, newest_record or 0)
        kept_rows = {
            "transactions": Kept("txn", "text", kept),
            "flow_records": Kept("txn", "text", kept),
            "raytx_labels": Kept("txn", "text", kept),
            "records": Kept("sequence", "bigint", sequences),
            "keys": Kept("digest", "bytea", keys),
            "facets": Kept("stretch", "text", _buckets_of(kept)),
        }
        drop_day(connection, self._store, day.first, kept_rows)
        if kept:
            _forget_terms(connection, min(kept), max(kept))

    def sweep(self, connection: PostgresConnection, page: Page, watermark_ms: int, /) -> bool:
        suffix = page.span.suffix
        rows = connection.rows(
            f"SELECT txn FROM transactions{suffix} transactions "
            "WHERE txn > ? AND txn <= ? AND ended_sequence > 0 AND ended_ms < ? "
            f"AND txn NOT IN ({UNSETTLED}) AND {IS_UNRELATED}",
            [page.after, page.last, watermark_ms, oldest_id(watermark_ms)],
        )
        expired = [txn for (txn,) in rows if txn not in self.exempt]
        if expired:
            self._delete(connection, page.span, expired)
        # Earlier releases have left unused terms too.
        _forget_terms(connection, page.after, page.last)
        return bool(expired)

    def _delete(self, connection: PostgresConnection, span: Partition, expired: list[str]) -> None:
        suffix = span.suffix
        ids = array("text", expired)
        keys, sequences = _keys_and_sequences(connection, span, expired)
        query = f"SELECT {SPENDING} FROM transactions{suffix} WHERE txn IN"
        _spend_keys(connection, span, connection.rows_in(query, expired))
        self._forget(connection, _AMONG, [ids], max(sequences))
        connection.rows(
            f"DELETE FROM records{suffix} WHERE sequence = ANY(?::bigint[])",
            [array("bigint", sequences)],
        )
        # The key may have moved to a later attempt.
        connection.rows(
            f"DELETE FROM keys{suffix} WHERE digest = ANY(?::bytea[]) AND {_AMONG}",
            [array("bytea", keys), ids],
        )
        for table in ("transactions", "flow_records", "raytx_labels"):
            connection.rows(f"DELETE FROM {table}{suffix} WHERE {_AMONG}", [ids])

    def _forget(
        self,
        connection: PostgresConnection,
        condition: str,
        values: Sequence[object],
        newest_record: int,
    ) -> None:
        """Update the tables without partitions, before the matching transactions are removed."""
        meta = read_meta(connection, self._store)
        commit = connection.value(f"SELECT max(decided_sequence) {COMMITS} AND {condition}", values)
        latest_commit = max(commit or 0, expired_commit(meta.get))
        write_meta(connection, self._store, EXPIRED_COMMIT, latest_commit)
        # Record sequences may have gaps only below the base sequence.
        base = max(meta["base_sequence"], newest_record + 1)
        write_meta(connection, self._store, "base_sequence", base)
        for table in ("parkings", "resolutions"):
            connection.rows(f"DELETE FROM {table} WHERE {condition}", values)


def _spend_keys(connection: PostgresConnection, partition: Partition, ended: Rows) -> None:
    if spent := spent_rows(connection, ended):
        digests, days, codes = zip(*spent.values(), strict=True)
        columns = ("text", list(spent)), ("bytea", digests), ("bigint", days), ("text", codes)
        connection.rows(_SPEND.format(partition.suffix), list(starmap(array, columns)))
    if expired := identity_rows(connection, [txn for txn, *_ in ended]):
        identities, days = zip(*expired, strict=True)
        connection.rows(_KEEP_IDENTITIES, [array("bytea", identities), array("bigint", days)])


def _forget_terms(connection: PostgresConnection, first: str, last: str) -> None:
    """Delete the unused rows of the time index, in the buckets from one id to another."""
    connection.rows(
        f"DELETE FROM facets WHERE stretch >= ? AND stretch <= ? AND {UNUSED_TERM}",
        [first[:BUCKET_DIGITS], last],
    )


def _keys_and_sequences(
    connection: PostgresConnection, partition: Partition, transactions: Sequence[str]
) -> tuple[list[bytes], list[int]]:
    """Return the digests of these transactions' keys, and the sequences of all their records."""
    rows = connection.rows_in(
        "SELECT key, begun_sequence, decided_sequence, ended_sequence "
        f"FROM transactions{partition.suffix} WHERE txn IN",
        transactions,
    )
    sequences = [sequence for _, *own in rows for sequence in own]
    sequences += other_sequences(connection, transactions)
    return [digest_of_key(key) for key, *_ in rows], sequences


def _buckets_of(transactions: Sequence[str]) -> list[str]:
    return list({txn[:BUCKET_DIGITS] for txn in transactions})
