"""The transaction log's tables in PostgreSQL: how they are written. `log_purge.py` purges them."""

from collections import Counter
from collections.abc import Collection, Sequence
from typing import Any, Final

from raytx.storage.log_rows import (
    BOUND,
    FLOW_ROWS,
    HEADS,
    add_sizes,
    bindings_in,
    complete_heads,
    digest_of_key,
)
from raytx.storage.postgres.connection import PostgresConnection, any_of, array
from raytx.storage.postgres.days import days_of, unless_read
from raytx.storage.postgres.expiry import Expiry
from raytx.storage.postgres.histories import kept_write, last_loss, list_lost_orders
from raytx.storage.postgres.log_purge import LogPurge
from raytx.storage.postgres.recent_orders import RecentOrders
from raytx.storage.postgres.replica_identity import are_identified, identify_tables
from raytx.storage.postgres.tables import PostgresTables, statements_of
from raytx.storage.restores import DEPLOYMENT_ID
from raytx.storage.spent_keys import spent_in, spent_query
from raytx.storage.sql_tables import FORGET_ACTS, SqlLogTables
from raytx.storage.tables import CUTS, KeyTakenError, LogChanges, LookedUp, SqlQuery
from raytx.wire.identities import key_mark

CUTS_MAX = 1_000
# `look_up` reads records before it knows their sizes, so it limits their length and number.
# If it reaches either limit, it discards what it has read.
RECORD_BYTES_MAX = 8_192
FLOW_ROWS_MAX = 8_192
# A key that was wrongly assumed to be new makes the log reload its memory. The keys of this many
# groups are then looked up, so that frequent repeats cause few reloads.
LOOK_UPS_AFTER_REPEAT = 5_000
# The sequence leaves out the keys of this very write, which is sent again if its answer is lost.
# Adding 0 keeps the planner from searching by that column.
_IF_KEYS_ARE_NEW: Final = (
    " WHERE NOT EXISTS (SELECT FROM keys WHERE digest = ANY(?::bytea[]) "
    "AND begun_sequence + 0 <= ?::bigint) "
    "AND NOT EXISTS (SELECT FROM raytx_spent_keys WHERE digest = ANY(?::bytea[]))"
)


class PostgresLogTables(PostgresTables, SqlLogTables):
    _STATEMENTS = statements_of(LogChanges)
    _is_identified = False
    # The digests of the keys that the current write transaction assumes to be new.
    _assumed: Sequence[bytes] = ()
    _look_ups_left = 0

    def begin(self) -> None:
        super().begin()
        self._assumed = ()

    def assume_new(self, keys: Sequence[str]) -> bool:
        if self._look_ups_left:
            self._look_ups_left -= 1
            return False
        self._assumed = [digest_of_key(key) for key in keys]
        return True

    def commit(self, *, sync: bool = True) -> None:
        changes = self._changes
        assert isinstance(changes, LogChanges)
        cuts = self.meta(CUTS, [(0, 0)])
        if cuts[-1][0] != self._history:
            cut = self._history, self.meta("last_record")
            changes.meta.append((CUTS, [*cuts, cut][-CUTS_MAX:]))
        super().commit(sync=sync)
        keys = [key for _, key, *_ in changes.begun]
        self._recent.add(self._last_write, keys, [mark for (mark,) in changes.lost_orders])

    def look_up(self, keys: Sequence[str], transactions: Sequence[str]) -> LookedUp:
        of_keys = (
            SqlQuery(BOUND, [digest_of_key(key) for key in keys], is_in=True),
            spent_query(keys),
        )
        if not transactions:
            bound, spent = self.together(*of_keys)
            return LookedUp(bindings_in(bound), spent_in(spent, keys), stored=[], sizes=Counter())
        others, later = self._long_flows.split(transactions)
        bound, spent, heads, *rows = self.together(
            *of_keys,
            any_of(HEADS.format(_cut("b.data"), _cut("d.data")), transactions),
            any_of(FLOW_ROWS.format(_cut("r.data")), others, f" LIMIT {FLOW_ROWS_MAX}"),
            *later,
        )
        lengths = [
            (txn, len(data))
            for begun, decided, txn, *_ in heads
            for data in (begun, decided)
            if data
        ]
        limited = [length for _, length in lengths] + [len(data) for *_, data in rows[0]]
        if RECORD_BYTES_MAX in limited or len(rows[0]) == FLOW_ROWS_MAX:
            return LookedUp(bindings_in(bound), spent_in(spent, keys), stored=None, sizes=Counter())
        sizes = add_sizes(lengths) + self._long_flows.sizes(transactions, rows)
        stored = complete_heads(self, heads, self._long_flows.load(transactions, rows))
        return LookedUp(bindings_in(bound), spent_in(spent, keys), stored, sizes)

    def purge(
        self, watermark_ms: int, acts_before_ms: int, limit: int, exempt: Collection[str]
    ) -> int:
        has_more = False

        def forget(connection: PostgresConnection) -> None:
            nonlocal has_more
            self._identify(connection)
            connection.rows(FORGET_ACTS, [acts_before_ms, limit])
            self._log_purge.exempt = exempt
            has_more = self._expiry.step(connection, self._layout, watermark_ms)

        self._expire(forget)
        return limit if has_more else 0

    def _send_call(self, values: Sequence[Any]) -> None:
        if not self._assumed:
            super()._send_call(values)
            return
        digests = array("bytea", self._assumed)
        condition = [digests, self.meta("last_record"), digests]
        if not self.rows(self._function.call + _IF_KEYS_ARE_NEW, [*values, *condition]):
            # Nothing was claimed, so a replaced owner has not noticed its successor yet.
            self.confirm()
            self._look_ups_left = LOOK_UPS_AFTER_REPEAT
            raise KeyTakenError

    def _take_over(self, connection: PostgresConnection, run: str) -> None:
        self._recent = RecentOrders()
        super()._take_over(connection, run)
        self._is_identified = are_identified(connection) or self._identify(connection)
        self._log_purge = LogPurge(self._store)
        self._expiry = Expiry(self._store, "transactions", self._log_purge)

    def _report_loss(self, connection: PostgresConnection) -> None:
        """Also list the lost orders, which no other process knows."""
        super()._report_loss(connection)
        write_number = kept_write(connection, self._history, self._owner)
        deployment = str(self.meta(DEPLOYMENT_ID) or self.uuid)
        keys, marks = self._recent.after(write_number or 0)
        marks += [key_mark(deployment, key) for key in keys]
        is_complete = write_number is not None and self._recent.has_all_after(write_number)
        list_lost_orders(connection, self._history, marks, is_complete=is_complete)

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


def _cut(column: str) -> str:
    return f"substr({column}, 1, {RECORD_BYTES_MAX})"
