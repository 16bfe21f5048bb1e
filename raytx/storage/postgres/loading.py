"""Fill a new schema with the content of another deployment."""

from collections.abc import Callable, Iterator, Mapping

from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.contents import Table, chunks_of, meta_of
from raytx.storage.log_rows import bound_to, decode_record, digest_of_key
from raytx.storage.migrations.formats import schemas_of
from raytx.storage.migrations.postgres_steps import VERSION_WITH_SPANS
from raytx.storage.postgres.connection import PostgresConnection, array
from raytx.storage.postgres.days import DAY_MS, create_day, days_of
from raytx.storage.postgres.histories import enter_history
from raytx.storage.postgres.reader_pool import borrowed
from raytx.storage.postgres.schema import (
    LATE_MS,
    StoreEntry,
    create_deployment,
    create_store,
    table_names,
    write_meta,
)
from raytx.storage.postgres.service_tables import PostgresServiceTables
from raytx.storage.postgres.spans import Partition, create_span, span_of
from raytx.storage.postgres.url import DatabaseUrl
from raytx.storage.tables import LOG_KIND, Columns, StoreSnapshot, type_of


def load_schema(
    url: DatabaseUrl, snapshots: Mapping[str, StoreSnapshot], progress: Callable[[str], None]
) -> None:
    """Implements `Place.load`, in one transaction."""
    with borrowed(url) as connection, connection.driver.transaction():
        connection.script("SET LOCAL idle_in_transaction_session_timeout = 0")
        version = schemas_of(snapshots[LOG_KIND]).postgres
        create_deployment(connection, url, version)
        # A copy keeps its source's data format, and only the newest formats can have spans.
        has_spans = version >= VERSION_WITH_SPANS
        watermark_ms = snapshots[LOG_KIND].meta["watermark_ms"] if has_spans else 0
        for kind, snapshot in snapshots.items():
            progress(kind)
            _load(connection, create_store(connection, kind), snapshot, _past_of(watermark_ms))
        enter_history(connection)
        connection.script(f"ANALYZE {', '.join(table_names(connection))}")


def unload_schema(url: DatabaseUrl) -> None:
    """Implements `Place.unload`. The schema stays, since an administrator may have created it."""
    with borrowed(url) as connection:
        connection.script(f"DROP TABLE {', '.join(table_names(connection))}; DROP FUNCTION claim")


def _past_of(watermark_ms: int) -> Partition:
    """Return one span for all the days that the purge would merge.

    With tables for each of them, a year of sleepers would take thousands of tables and locks.
    """
    return span_of(0, (watermark_ms - LATE_MS) // DAY_MS - 1)


def _load(
    connection: PostgresConnection, store: StoreEntry, snapshot: StoreSnapshot, past: Partition
) -> None:
    days: set[int] = set()
    for chunk in chunks_of(store.kind, snapshot):
        for table, names, rows in _as_stored(store, snapshot, *chunk):
            columns = dict(zip(names.split(", "), zip(*rows, strict=True), strict=True))
            if store.prefix + table in store.by_day:
                for day in days_of(columns.get("txn") or columns["stretch"]) - days:
                    if day >= past.end:
                        create_day(connection, store, day)
                    elif all(other >= past.end for other in days):
                        create_span(connection, store, past)
                    days.add(day)
            marks = ", ".join(f"?::{type_of(name)}[]" for name in columns)
            connection.rows(
                f"INSERT INTO {store.prefix}{table} ({names}) SELECT * FROM unnest({marks})",  # noqa: S608 - constants
                [array(type_of(name), values) for name, values in columns.items()],
            )
    for name, value in meta_of(snapshot).items():
        write_meta(connection, store, name, value)


def _as_stored(
    store: StoreEntry, snapshot: StoreSnapshot, table: Table, rows: list[Columns]
) -> Iterator[tuple[str, str, list[Columns]]]:
    """Return the table, columns and rows to insert; `records` and `keys` gain a transaction id."""
    if table.name == "state":
        _check_key(store, max((row[0] for row in rows), key=len))
    if table.name == "records":
        named = [
            (sequence, crc, data, decode_record(data).record.transaction)
            for sequence, crc, data in rows
        ]
        yield "records", f"{table.columns}, txn", named
    elif table.name != "keys":
        yield table.name, table.columns, rows
    if table.name == "transactions":
        begun = table.columns.split(", ").index("begun_sequence")
        # An attempt that was redriven has lost its key.
        attempts = [(row[0], row[1], row[begun]) for row in rows]
        bound = set(bound_to(snapshot, [key for _, key, _ in attempts]).values())
        keys = [
            (digest_of_key(key), sequence, txn) for txn, key, sequence in attempts if txn in bound
        ]
        if keys:
            yield "keys", "digest, begun_sequence, txn", keys


def _check_key(store: StoreEntry, key: str) -> None:
    if len(key) > (limit := PostgresServiceTables.key_length_max):
        raise DefiniteError(
            ErrorCode.TOO_LARGE,
            f"{store.kind}: the state key {key[:40]!r}... has {len(key)} characters, but the "
            f"limit in PostgreSQL is {limit}: have the service move the value to a shorter key "
            "first",
        )
