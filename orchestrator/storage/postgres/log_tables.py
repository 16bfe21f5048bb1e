"""The transaction log's tables in PostgreSQL: how they are written and purged."""

# ruff: noqa: S608 - the port explains the methods; statements are made of constants

from collections import Counter
from collections.abc import Sequence

from raytx.orchestrator.storage.log_rows import (
    BOUND,
    BUCKET_DIGITS,
    CHILD_LINKS,
    EXPIRED_COMMIT,
    FLOW_ROWS,
    HEADS,
    add_sizes,
    bindings_in,
    complete_heads,
    digest_of_key,
    expired_commit,
    other_sequences,
)
from raytx.orchestrator.storage.postgres.connection import PostgresConnection, any_of, array
from raytx.orchestrator.storage.postgres.days import (
    Kept,
    bounds_of,
    days_of,
    drop_day,
    none_of,
    suffix_of,
    unless_read,
)
from raytx.orchestrator.storage.postgres.histories import last_loss
from raytx.orchestrator.storage.postgres.replica_identity import are_identified, identify_tables
from raytx.orchestrator.storage.postgres.schema import LATE_MS, write_meta
from raytx.orchestrator.storage.postgres.tables import PostgresTables, statements_of
from raytx.orchestrator.storage.sql_tables import COMMITS, FORGET_ACTS, UNSETTLED, SqlLogTables
from raytx.orchestrator.storage.tables import CUTS, LogChanges, LookedUp, SqlQuery
from raytx.orchestrator.wire.ids import oldest_id

CUTS_MAX = 1_000
# `look_up` reads records before it knows their sizes, so it limits their length and number.
# If it reaches either limit, it discards what it has read.
RECORD_BYTES_MAX, FLOW_ROWS_MAX = 8_192, 8_192
_SLEEPERS = "SELECT txn FROM sleepers WHERE txn >= ? AND txn < ?"
# Unlike `HAS_OPEN_PARENT`, this needs no lookup for each of the day's children.
_OPEN = "SELECT txn FROM transactions WHERE ended_sequence = 0 UNION ALL SELECT txn FROM sleepers"
_CHILDREN = f"SELECT txn FROM {CHILD_LINKS} AND txn >= ? AND txn < ? AND label IN ({_OPEN})"
_PARENTS = f"SELECT label FROM {CHILD_LINKS} AND label >= ? AND label < ? AND txn >= ?"
_KEPT = "SELECT txn, key, begun_sequence, decided_sequence, ended_sequence FROM"


class PostgresLogTables(PostgresTables, SqlLogTables):
    _STATEMENTS = statements_of(LogChanges)
    _is_identified = False

    def commit(self, *, sync: bool = True) -> None:
        cuts = self.meta(CUTS, [(0, 0)])
        if self._changes is not None and cuts[-1][0] != self._history:
            cut = self._history, self.meta("last_record")
            self._changes.meta.append((CUTS, [*cuts, cut][-CUTS_MAX:]))
        super().commit(sync=sync)

    def look_up(self, keys: Sequence[str], transactions: Sequence[str]) -> LookedUp:
        if not transactions:
            return LookedUp(self.bound_to(keys), [], Counter())
        others, later = self._long_flows.split(transactions)
        bound, heads, *rows = self.together(
            SqlQuery(BOUND, [digest_of_key(key) for key in keys], is_in=True),
            any_of(HEADS.format(_cut("b.data"), _cut("d.data")), transactions),
            any_of(FLOW_ROWS.format(_cut("r.data")), others, f" LIMIT {FLOW_ROWS_MAX}"),
            *later,
        )
        lengths = [(head[2], len(data)) for head in heads for data in head[:2] if data]
        limited = [length for _, length in lengths] + [len(data) for *_, data in rows[0]]
        if RECORD_BYTES_MAX in limited or len(rows[0]) == FLOW_ROWS_MAX:
            return LookedUp(bindings_in(bound), None, Counter())
        sizes = add_sizes(lengths) + self._long_flows.sizes(transactions, rows)
        stored = complete_heads(self, heads, self._long_flows.load(transactions, rows))
        return LookedUp(bindings_in(bound), stored, sizes)

    def purge(self, watermark_ms: int, acts_before_ms: int, limit: int) -> int:
        dropped = set()

        def forget(connection: PostgresConnection) -> None:
            self._identify(connection)
            connection.rows(FORGET_ACTS, [acts_before_ms, limit])
            with unless_read(connection):
                # Drop only one day per write transaction, to limit how long appends wait.
                for day in self._rewrites.candidates(self._days, watermark_ms):
                    if self._drop(connection, day, watermark_ms):
                        dropped.add(day)
                        break

        self._expire(forget)
        return limit if dropped else 0

    def _take_over(self, connection: PostgresConnection, run: str) -> None:
        super()._take_over(connection, run)
        self._is_identified = are_identified(connection) or self._identify(connection)

    def _identify(self, connection: PostgresConnection) -> bool:
        """Set the replica identities, and return False if a reader prevents it for now."""
        if not self._is_identified:
            with unless_read(connection):
                identify_tables(connection)
                return True
        return self._is_identified

    def _check(self) -> None:
        self._check_tail()
        self.loss_epoch, self.loss_ms = last_loss(self)
        self.history = str(self._history)

    def _days_of(self, changes: LogChanges) -> set[int]:
        return days_of(row[0] for row in changes.begun)

    def _decisions_in(self, changes: LogChanges) -> int:
        return len(changes.committed) + len(changes.aborted)

    def _drop(self, connection: PostgresConnection, day: int, watermark_ms: int) -> bool:
        """Drop a day's expired transactions, and return whether they were dropped."""
        partition = "transactions" + suffix_of(connection, self._store, day)
        rows = connection.rows(
            f"{_KEPT} {partition} WHERE ended_sequence = 0 "
            f"UNION {_KEPT} {partition} WHERE txn = ANY(ARRAY({UNSETTLED})) "
            f"UNION {_KEPT} {partition} WHERE txn = ANY(ARRAY({_SLEEPERS})) "
            f"UNION {_KEPT} {partition} WHERE txn = ANY(ARRAY({_CHILDREN})) "
            f"UNION {_KEPT} {partition} WHERE txn = ANY(ARRAY({_PARENTS})) "
            f"UNION {_KEPT} {partition} WHERE ended_ms - began_ms > {LATE_MS} AND ended_ms >= ?",
            [*bounds_of(day) * 3, oldest_id(watermark_ms), watermark_ms],
        )
        ids = [row[0] for row in rows]
        if not self._rewrites.is_due(connection, partition, ids, day, watermark_ms):
            return False
        others, values = (
            f"txn >= ? AND txn < ? AND {none_of('txn', 'text')}",
            [*bounds_of(day), array("text", ids)],
        )
        # Record sequences may have gaps only below the base sequence.
        newest = connection.value(
            f"SELECT sequence FROM records WHERE {others} ORDER BY sequence DESC LIMIT 1", values
        )
        base = max(self.meta("base_sequence"), (newest or 0) + 1)
        commit = connection.value(f"SELECT max(decided_sequence) {COMMITS} AND {others}", values)
        commit = max(commit or 0, expired_commit(self.meta))
        write_meta(connection, self._store, EXPIRED_COMMIT, commit)
        write_meta(connection, self._store, "base_sequence", base)
        for table in ("parkings", "resolutions"):
            connection.rows(f"DELETE FROM {table} WHERE {others}", values)
        sequences = [value for row in rows for value in row[2:]] + other_sequences(connection, ids)
        kept = {
            "transactions": Kept("txn", "text", ids),
            "flow_records": Kept("txn", "text", ids),
            "raytx_labels": Kept("txn", "text", ids),
            "records": Kept("sequence", "bigint", sequences),
            "keys": Kept("digest", "bytea", [digest_of_key(row[1]) for row in rows]),
            "facets": Kept("stretch", "text", list({txn[:BUCKET_DIGITS] for txn in ids})),
        }
        drop_day(connection, self._store, day, kept)
        return True


def _cut(column: str) -> str:
    return f"substr({column}, 1, {RECORD_BYTES_MAX})"
