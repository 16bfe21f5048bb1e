"""A service's tables in PostgreSQL: how they are written and purged."""

# ruff: noqa: S608 - the port explains the methods; statements are made of constants

from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import islice

from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.contents import CHUNK_ROWS
from raytx.storage.postgres.connection import PostgresConnection, array
from raytx.storage.postgres.days import Kept, days_of, drop_day, none_of
from raytx.storage.postgres.expiry import Expiry, Page
from raytx.storage.postgres.schema import StoreEntry, write_meta
from raytx.storage.postgres.spans import Partition
from raytx.storage.postgres.tables import PostgresTables, statements_of
from raytx.storage.sql_tables import SqlServiceTables
from raytx.storage.tables import (
    LOCK_COLUMNS,
    OPEN_STATES,
    PURGED,
    Columns,
    ServiceChanges,
    StoreRejectedError,
)
from raytx.wire.messages import Kind

# Expired days are examined again when the watermark has risen by this much.
PURGE_EVERY_MS = 10_000
_LOCK_TYPES = ("text", "text", "bigint", "bigint", "bytea", "bigint")


class PostgresServiceTables(PostgresTables, SqlServiceTables):
    # An index entry holds at most 2,700 bytes, and a character takes up to four.
    key_length_max = 600
    _STATEMENTS = statements_of(ServiceChanges)
    _watermark_ms = 0
    _purged_ms = 0
    _exempt: Collection[str] = ()

    def values(self, keys: Sequence[object]) -> list[Columns]:
        # A handler may pass any object as a key. As in SQLite, an integer matches its text form.
        texts = [str(key) if type(key) is int else key for key in keys]
        return super().values(
            [key for key in texts if isinstance(key, str) and len(key) <= self.key_length_max]
        )

    def replace_state(
        self,
        rows: Callable[[], Iterator[Columns]],
        meta: tuple[str, str],
        locks: Sequence[Columns] = (),
    ) -> None:
        table = f"{self.prefix}state"
        types = ("text", "bytea", "bigint")
        insert = f"INSERT INTO {table} SELECT * FROM unnest(?::text[], ?::bytea[], ?::bigint[])"
        update = (
            f"UPDATE {self.prefix}locks old SET data = new.data, crc = new.crc FROM unnest("
            f"{', '.join(f'?::{sql_type}[]' for sql_type in _LOCK_TYPES)}) new ({LOCK_COLUMNS}) "
            "WHERE (old.txn, old.step) = (new.txn, new.step)"
        )

        def run(connection: PostgresConnection) -> None:
            # TRUNCATE would make the state look empty to an export or audit that is in progress.
            connection.script(f"SET LOCAL statement_timeout = 0; DELETE FROM {table}")
            stream = rows()
            while chunk := list(islice(stream, CHUNK_ROWS)):
                connection.rows(
                    insert, list(map(array, types, zip(*chunk, strict=True), strict=True))
                )
            for start in range(0, len(locks), CHUNK_ROWS):
                columns = zip(*locks[start : start + CHUNK_ROWS], strict=True)
                connection.rows(update, list(map(array, _LOCK_TYPES, columns, strict=True)))
            write_meta(connection, self._store, *meta)

        try:
            self._maintain(run)
        except StoreRejectedError as error:
            message = f"{self.name}: its state cannot be migrated, and is unchanged, as {error}"
            raise DefiniteError(ErrorCode.DATA_DIR, message) from error

    def purge(self, watermark_ms: int, exempt: Collection[str]) -> bool:
        self._watermark_ms = watermark_ms
        self._exempt = exempt
        return False

    def commit(self, *, sync: bool = True) -> None:
        super().commit(sync=sync)
        # Purge only after the commit, because the watermark that rejects messages for the purged
        # rows must be durable first.
        if self._watermark_ms >= self._purged_ms + PURGE_EVERY_MS:
            self._purged_ms = self._watermark_ms
            if self._expiry.is_due(self._layout, self._watermark_ms):
                self._expire(self._drop_expired)

    def rollback(self) -> None:
        # Forget this write transaction's watermark, which never became durable.
        self._watermark_ms = 0
        super().rollback()

    def _days_of(self, changes: ServiceChanges) -> set[int]:
        return days_of(row[0] for row in changes.new)

    def _take_over(self, connection: PostgresConnection, run: str) -> None:
        super()._take_over(connection, run)
        self._ledger = LedgerPurge(self._store)
        self._expiry = Expiry(self._store, f"{self.prefix}ledger", self._ledger)

    def _drop_expired(self, connection: PostgresConnection) -> None:
        # The commit may have added late rollbacks, of which the caller of `purge` did not know.
        late = connection.rows(
            f"SELECT txn FROM {self.prefix}calls WHERE kind = ?", [int(Kind.ROLLBACK)]
        )
        self._ledger.exempt = {*self._exempt, *(txn for (txn,) in late)}
        self._expiry.step(connection, self._layout, self._watermark_ms)


class LedgerPurge:
    """Keeps the rows of exempt transactions, and of those with an open step; see `Purgeable`."""

    def __init__(self, store: StoreEntry) -> None:
        self.exempt: Collection[str] = ()
        self._store = store
        self._table = f"{store.prefix}ledger"

    def prepare(
        self, _connection: PostgresConnection, _day: Partition, watermark_ms: int, /
    ) -> int:
        return watermark_ms

    def kept_in(
        self, connection: PostgresConnection, day: Partition, _watermark_ms: int, /
    ) -> list[str]:
        query = f"SELECT txn, step FROM {self._table}{day.suffix} WHERE"
        rows = connection.rows(f"{query} state IN {OPEN_STATES}")
        rows += connection.rows_in(f"{query} txn IN", list(self.exempt))
        return [txn for txn, _ in set(rows)]

    def drop_others(
        self, connection: PostgresConnection, day: Partition, kept: Sequence[str], /
    ) -> None:
        drop_day(connection, self._store, day.first, {self._table: Kept("txn", "text", kept)})
        write_meta(connection, self._store, PURGED, value=1)

    def sweep(self, connection: PostgresConnection, page: Page, _watermark_ms: int, /) -> bool:
        span = self._table + page.span.suffix
        has_open_step = f"SELECT FROM {span} WHERE txn = ended.txn AND state IN {OPEN_STATES}"
        deleted = connection.rows(
            f"DELETE FROM {span} ended WHERE txn > ? AND txn <= ? AND {none_of('txn', 'text')} "
            f"AND NOT EXISTS ({has_open_step}) RETURNING true",
            [page.after, page.last, array("text", list(self.exempt))],
        )
        if deleted:
            write_meta(connection, self._store, PURGED, value=1)
        return bool(deleted)
