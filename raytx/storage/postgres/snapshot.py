"""Readers of a store in PostgreSQL: each is a read-only transaction with one snapshot."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from typing import Any, Final

import psycopg

from raytx.errors import DefiniteError, not_created_error
from raytx.storage.postgres.connection import PostgresSql, damaged, describe, may_pass, user_error
from raytx.storage.postgres.histories import losses_as_restores
from raytx.storage.postgres.reader_pool import Reader, give_back, take
from raytx.storage.postgres.schema import (
    CATALOG,
    StoreEntry,
    catalog_in,
    find_store,
    meta_in,
    read_catalog,
)
from raytx.storage.postgres.url import DatabaseUrl
from raytx.storage.restores import Restore
from raytx.storage.tables import LOG_KIND, Columns, Rows, SqlQuery, StoreError, StoreSnapshot

FETCH_ROWS: Final = 1_000
_CURSORS: Final = count()
_BEGIN: Final = (
    "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; "
    "SET LOCAL idle_in_transaction_session_timeout = 0; "
    "SET LOCAL plan_cache_mode = force_custom_plan; SET LOCAL enable_seqscan = off"
)


class PostgresSnapshot(PostgresSql, StoreSnapshot):
    """A snapshot of a store. Every method raises E_UNREACHABLE if the server does not answer."""

    def __init__(self, url: DatabaseUrl, kind: str) -> None:
        self._url = url
        self._kind = kind
        self._connection: Reader | None = None
        self.renew()

    def rows(self, query: str, values: Sequence[Any] = ()) -> list[Columns]:
        return self.together(SqlQuery(query, values))[0]

    def together(self, *queries: SqlQuery) -> list[Rows]:
        if self._connection is None:
            raise StoreError("the snapshot is closed")
        completed = (query._replace(text=self._with_missing(query.text)) for query in queries)
        try:
            return self._connection.together(*completed)
        except psycopg.Error as error:
            raise (
                user_error(self._url, error) if may_pass(error) else StoreError(describe(error))
            ) from error

    def stream(self, query: str, values: Sequence[Any] = ()) -> Iterator[Columns]:
        cursor = f"rows_{next(_CURSORS)}"
        self.rows(f"DECLARE {cursor} NO SCROLL CURSOR FOR {self._with_missing(query)}", values)
        while True:
            rows = self.rows(f"FETCH {FETCH_ROWS} FROM {cursor}")
            if len(rows) != FETCH_ROWS:
                break
            yield from rows
        self.rows(f"CLOSE {cursor}")
        yield from rows

    def renew(self) -> None:
        self.close()
        self._connection, _ = take(self._url, self._begin)

    def failovers(self) -> list[Restore]:
        return losses_as_restores(self) if self._kind == LOG_KIND else []

    def export(self) -> tuple[DatabaseUrl, str]:
        return self._url, self.value("SELECT pg_export_snapshot()")

    def damaged(self, reason: str) -> DefiniteError:
        return damaged(f"{self._url.text} ({self._kind})", reason)

    def close(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            give_back(connection)

    def _begin(self, reader: Reader) -> None:
        if self._kind not in reader.catalog:
            reader.catalog = read_catalog(reader, self._url)
        if not reader.catalog:
            raise not_created_error(self._url.text)
        store = find_store(reader.catalog, self._url, self._kind)
        catalog, meta = reader.script_rows(f"{_opening([store])}; {CATALOG}; {store.meta_query}")
        reader.catalog = catalog_in(catalog, self._url)
        # A migration or a restore may have committed since the previous read of the catalog.
        if find_store(reader.catalog, self._url, self._kind) != store:
            reader.driver.rollback()
            self._begin(reader)
            return
        self._note_store(store, meta)

    def _note_store(self, store: StoreEntry, meta: Rows) -> None:
        self.meta = {**meta_in(meta), "uuid": store.uuid}
        self.prefix = store.prefix
        self._note_missing(store.missing_tables)


class _SharedSnapshot(PostgresSnapshot):
    """One store in a transaction that `snapshots_of_all` has begun, and will end."""

    def __init__(self, reader: Reader, kind: str) -> None:
        self._reader = reader
        super().__init__(reader.url, kind)

    def renew(self) -> None:
        self._connection = self._reader
        store = self._reader.catalog[self._kind]
        self._note_store(store, self._reader.script_rows(store.meta_query)[0])

    def close(self) -> None:
        self._connection = None


@contextmanager
def snapshots_of_all(url: DatabaseUrl) -> Iterator[dict[str, StoreSnapshot]]:
    """Read all stores at one moment. One connection does, however many services there are."""
    reader, snapshots = take(url, _begin_all)
    try:
        yield snapshots
    finally:
        for snapshot in snapshots.values():
            snapshot.close()
        give_back(reader)


def _begin_all(reader: Reader) -> dict[str, StoreSnapshot]:
    before = read_catalog(reader, reader.url)
    if not before:
        raise not_created_error(reader.url.text)
    find_store(before, reader.url, LOG_KIND)
    (rows,) = reader.script_rows(f"{_opening(before.values())}; {CATALOG}")
    reader.catalog = catalog_in(rows, reader.url)
    # A migration, a restore or a new service may have committed in between.
    if reader.catalog != before:
        reader.driver.rollback()
        return _begin_all(reader)
    return {kind: _SharedSnapshot(reader, kind) for kind in before}


def _opening(stores: Iterable[StoreEntry]) -> str:
    """Lock before taking the snapshot, because a day that is dropped later would look empty."""
    tables = ", ".join(table for store in stores for table in store.by_day)
    return f"{_BEGIN}; LOCK TABLE {tables} IN ACCESS SHARE MODE"
