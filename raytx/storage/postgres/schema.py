"""The tables of a deployment in PostgreSQL.

The tables of the log and the services have the same names and columns as in SQLite, so that one
reader serves both engines. `records` and `keys` also have a transaction column, by which they are
partitioned.
"""

# ruff: noqa: S608 - statements are made of constants and the names of tables

import re
import uuid
from collections.abc import Mapping
from itertools import starmap
from typing import Any, Final, NamedTuple

import msgspec

from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.migrations.postgres_steps import (
    FIRST_VERSION,
    MIGRATIONS,
    NUMBER,
    SCHEMA_VERSION,
    TEXT,
    Migration,
)
from raytx.storage.postgres.connection import PostgresConnection, damaged
from raytx.storage.postgres.url import DatabaseUrl
from raytx.storage.tables import LOG_KIND, Rows, Sql, service_of

SERVER_VERSION_MIN: Final = 14
# A transaction that takes longer than this to end is added to the index `transactions_late`.
LATE_MS: Final = 3_600_000
# The SQLSTATE of a claim that is refused.
NOT_OWNER: Final = "RX001"
# SQL expressions for `histories.py`. `TABLES_ID` changes when the tables are restored from a dump.
TABLES_ID: Final = "'histories'::regclass::oid"
# Identifies the current server process and set of tables.
ORIGIN: Final = f"extract(epoch FROM pg_postmaster_start_time()) || '/' || {TABLES_ID}"
# The current history; NULL until one has begun for this origin.
PRESENT: Final = f"(SELECT max(floor) FROM histories WHERE origin = {ORIGIN})"
# This names no column of the catalog, because a newer version may lack it. `TABLES_ID` makes it
# fail wherever `read_catalog` finds no deployment.
CATALOG: Final = (
    f"SELECT d.schema, {TABLES_ID}, c.* FROM deployment d LEFT JOIN catalog c ON true ORDER BY 3"
)
_CREATED: Final = re.compile(r"CREATE TABLE (\w+)")

CLAIM: Final = f"""
-- claim(store, number, owner, decisions, history): false if this owner has that turn already
CREATE OR REPLACE FUNCTION claim(bigint, bigint, bigint, bigint, bigint) RETURNS boolean
LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO turns VALUES ($1, $2, $3, $4) ON CONFLICT DO NOTHING;
    IF NOT FOUND THEN
        -- A write, so that this commit waits until a synchronous standby has the first one
        UPDATE turns SET owner = owner WHERE store = $1 AND number = $2 AND owner = $3;
        IF FOUND THEN RETURN false; END IF;
    -- A number is also free when it is so old that it was deleted, or when it was lost
    ELSIF EXISTS (SELECT FROM turns WHERE store = $1 AND number = $2 - 1 AND owner = $3)
        AND $5 = {PRESENT} THEN
        IF $2 % 500 = 0 THEN
            -- The lower bound skips dead rows. It applies unless the previous deletion was missed
            DELETE FROM turns WHERE store = $1 AND number < $2 - 500 AND number >= CASE
                WHEN EXISTS (SELECT FROM turns WHERE store = $1 AND number = $2 - 1001) THEN 0
                ELSE $2 - 1000 END;
        END IF;
        RETURN true;
    END IF;
    RAISE 'turn % of store % is not this owner''s', $2, $1 USING ERRCODE = '{NOT_OWNER}';
END $$;
"""
# These three scripts define the first schema version. Never edit their tables; append to MIGRATIONS
# instead.
_DEPLOYMENT: Final = f"""
CREATE TABLE deployment (
    one boolean PRIMARY KEY DEFAULT true CHECK (one),
    schema {NUMBER},
    run {TEXT} DEFAULT '',  -- only its actors may open a store; '' = any
    record {TEXT} DEFAULT '',  -- JSON; this column and those below: see lease.py
    url {TEXT} DEFAULT '',
    origin {TEXT} DEFAULT '',
    holder {TEXT} DEFAULT '',
    term {NUMBER} DEFAULT 0,
    renewals {NUMBER} DEFAULT 0,
    renewed timestamptz NOT NULL DEFAULT now(),
    request {TEXT} DEFAULT ''
);
CREATE TABLE code (digest {TEXT} PRIMARY KEY, archive bytea NOT NULL);  -- of --working-dir
INSERT INTO deployment (schema) VALUES ({FIRST_VERSION});
CREATE TABLE catalog (
    store bigint PRIMARY KEY,
    kind {TEXT} UNIQUE,
    prefix {TEXT},  -- of its tables
    uuid {TEXT},
    epoch {NUMBER} DEFAULT 0,  -- openings
    run {TEXT} DEFAULT '',
    opens {NUMBER} DEFAULT 0,  -- openings in that run
    table_ids {TEXT} DEFAULT '{{}}'  -- JSON: those of the schema at the last opening
);
CREATE TABLE turns (  -- the newest ones of each store
    store {NUMBER},
    number {NUMBER},
    owner {NUMBER},  -- drawn at random: an epoch may be given again after a failover
    decisions {NUMBER},  -- up to this turn
    at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (store, number)
);
CREATE TABLE notes (name {TEXT} PRIMARY KEY, json {TEXT});
CREATE TABLE days (
    store {NUMBER},
    day {NUMBER},
    rewrites {NUMBER} DEFAULT 0,  -- how often its partitions were replaced by smaller ones
    PRIMARY KEY (store, day)
);
CREATE TABLE histories (
    floor bigint PRIMARY KEY,  -- no lower epoch counts in it
    origin {TEXT},
    lineage {TEXT},
    began timestamptz NOT NULL DEFAULT now()
);
CREATE TABLE losses (  -- the last turn that a store had when a history began, and what it lacks
    history {NUMBER},
    store {NUMBER},
    turn {NUMBER},
    decisions {NUMBER},
    at timestamptz NOT NULL,
    lost_turns bigint,  -- NULL: no owner has reported it
    lost_decisions bigint,
    PRIMARY KEY (history, store)
);
{CLAIM}"""
_META: Final = f"CREATE TABLE {{p}}meta (name {TEXT} PRIMARY KEY, value bytea NOT NULL);"
_LOG: Final = f"""
CREATE TABLE records (sequence {NUMBER}, crc {NUMBER}, data bytea NOT NULL, txn {TEXT})
    PARTITION BY RANGE (txn);
CREATE INDEX ON records (sequence);
CREATE TABLE transactions (
    txn {TEXT} PRIMARY KEY, key {TEXT}, saga {TEXT}, version {NUMBER}, business_key {TEXT},
    partition {NUMBER}, began_ms {NUMBER}, deadline_ms {NUMBER}, begun_sequence {NUMBER},
    state {NUMBER} DEFAULT 0, decided_sequence {NUMBER} DEFAULT 0, decided_ms {NUMBER} DEFAULT 0,
    code {TEXT} DEFAULT '', message {TEXT} DEFAULT '', service {TEXT} DEFAULT '',
    step {TEXT} DEFAULT '', attempts {NUMBER} DEFAULT 0, ended_sequence {NUMBER} DEFAULT 0,
    ended_ms {NUMBER} DEFAULT 0, parked {NUMBER} DEFAULT 0, recoveries {NUMBER} DEFAULT 0,
    taken_sequence {NUMBER} DEFAULT 0
) PARTITION BY RANGE (txn);
CREATE INDEX transactions_open ON transactions (txn) WHERE ended_sequence = 0;
CREATE INDEX transactions_parked ON transactions (txn) WHERE parked > 0;
CREATE INDEX transactions_late ON transactions (txn) WHERE ended_ms - began_ms > {LATE_MS};
CREATE INDEX transactions_business_key ON transactions (business_key) WHERE business_key != '';
-- Not unique, which it cannot be across days: the log's one owner looks in all of them first
CREATE TABLE keys (digest bytea NOT NULL, begun_sequence {NUMBER}, txn {TEXT})
    PARTITION BY RANGE (txn);
CREATE INDEX ON keys (digest);
CREATE TABLE facets (facet {TEXT}, stretch {TEXT}, PRIMARY KEY (facet, stretch))
    PARTITION BY RANGE (stretch);
CREATE TABLE parkings (txn {TEXT}, sequence {NUMBER}, PRIMARY KEY (txn, sequence));
CREATE TABLE resolutions (
    txn {TEXT}, step {TEXT}, sequence {NUMBER}, awaited {NUMBER}, PRIMARY KEY (txn, step)
);
CREATE TABLE acts (
    number bigint PRIMARY KEY, txn {TEXT}, at_ms {NUMBER}, crc {NUMBER}, data bytea NOT NULL
);
CREATE INDEX ON acts (txn);
CREATE TABLE pauses (
    saga {TEXT}, service {TEXT}, data bytea NOT NULL, PRIMARY KEY (saga, service)
);
CREATE TABLE partitions (
    partition bigint PRIMARY KEY, shard {NUMBER}, epoch {NUMBER}, incarnation {TEXT}
);
CREATE TABLE shards (
    shard bigint PRIMARY KEY, run {TEXT}, incarnation {TEXT}, takes {NUMBER},
    last_sequence {NUMBER}
);
CREATE TABLE stores (name {TEXT} PRIMARY KEY, uuid {TEXT}, sequence {NUMBER});
"""
_SERVICE: Final = f"""
CREATE TABLE {{p}}ledger (
    txn {TEXT}, step {TEXT}, operation {TEXT}, state {NUMBER}, fingerprint bytea NOT NULL,
    request bytea NOT NULL, result bytea NOT NULL, code {TEXT}, message {TEXT},
    attempts {NUMBER}, prepared_ms {NUMBER}, finished_ms {NUMBER}, crc {NUMBER},
    PRIMARY KEY (txn, step)
) PARTITION BY RANGE (txn);
CREATE INDEX ON {{p}}ledger (txn) WHERE state IN (0, 5);
CREATE TABLE {{p}}state (key {TEXT} PRIMARY KEY, value bytea NOT NULL, crc {NUMBER})
    WITH (fillfactor = 70);
CREATE TABLE {{p}}epochs (partition bigint PRIMARY KEY, epoch {NUMBER});
"""
# How much of a service's name the names of its tables contain. PostgreSQL allows 63 bytes in all.
_PREFIX_NAME_CHARS_MAX: Final = 30


class StoreEntry(NamedTuple):
    """A store in the table `catalog`, with the version of the deployment's tables."""

    number: int
    kind: str
    prefix: str
    uuid: str
    version: int = SCHEMA_VERSION

    @property
    def by_day(self) -> list[str]:
        return partitioned_tables(_script(self.prefix, self.version))

    @property
    def meta_query(self) -> str:
        return f"SELECT name, value FROM {self.prefix}meta"

    @property
    def migration(self) -> str:
        return _migrations(self.prefix, MIGRATIONS[self.version - FIRST_VERSION :])

    @property
    def missing_tables(self) -> list[str]:
        """The tables that `migration` adds, without the prefix."""
        return [created.removeprefix(self.prefix) for created in _CREATED.findall(self.migration)]


def partitioned_tables(script: str) -> list[str]:
    return re.findall(r"CREATE TABLE (\w+)[^;]*PARTITION BY", script)


def stored_version(sql: Sql) -> int:
    version: int = sql.value("SELECT schema FROM deployment")
    return version


def read_catalog(sql: Sql, url: DatabaseUrl) -> dict[str, StoreEntry]:
    """Return a deployment's stores by kind, if any; raise E_STORE_REFUSED for a newer version."""
    if sql.value("SELECT to_regclass(?) IS NULL", [f'"{url.schema}".histories']):
        return {}
    return catalog_in(sql.rows(CATALOG), url)


def catalog_in(rows: Rows, url: DatabaseUrl) -> dict[str, StoreEntry]:
    """Like `read_catalog`, given the rows of `CATALOG`."""
    found: Any = rows[0][0] if rows else None
    if found not in range(FIRST_VERSION, SCHEMA_VERSION + 1):
        raise DefiniteError(
            ErrorCode.STORE_REFUSED,
            f"{url.text}: its tables have version {found}, but this program supports only "
            f"{SCHEMA_VERSION}: upgrade raytx",
        )
    return {
        kind: StoreEntry(number, kind, prefix, uuid, version=found)
        for _, _, number, kind, prefix, uuid, *_ in rows
        if kind
    }


def find_store(catalog: Mapping[str, StoreEntry], url: DatabaseUrl, kind: str) -> StoreEntry:
    """Return a store's catalog entry, or raise E_STORE_REFUSED if it is missing."""
    found = catalog.get(kind)
    if found is None:
        raise damaged(url.text, f"the tables of {kind} are missing")
    return found


def create_deployment(
    connection: PostgresConnection, url: DatabaseUrl, version: int = SCHEMA_VERSION
) -> None:
    """Create the schema and its shared tables in the caller's transaction, or raise E_DATA_DIR."""
    info = connection.driver.info
    problem = ""
    schema = connection.value(
        "SELECT oid::bigint FROM pg_namespace WHERE nspname = ?", [url.schema]
    )
    # The server reports version 15.2 as 150002.
    if info.server_version < SERVER_VERSION_MIN * 10_000:
        problem = f"the server is too old: use PostgreSQL {SERVER_VERSION_MIN} or newer"
    elif (encoding := info.parameter_status("server_encoding")) not in ("UTF8", "SQL_ASCII"):
        problem = f"its encoding is {encoding}: create a database with ENCODING 'UTF8'"
    elif connection.rows("SELECT 1 FROM pg_class WHERE relnamespace::bigint = ?", [schema or 0]):
        problem = (
            f"schema {url.schema} already contains other tables: choose a new schema with "
            "?schema=NAME"
        )
    elif not schema and not connection.value(
        "SELECT has_database_privilege(current_database(), 'CREATE')"
    ):
        problem = (
            f"role {info.user} may not create a schema: have an administrator run "
            f"CREATE SCHEMA {url.schema} AUTHORIZATION {info.user}"
        )
    if problem:
        raise DefiniteError(ErrorCode.DATA_DIR, f"{url.text}: {problem}")
    connection.script(("" if schema else f'CREATE SCHEMA "{url.schema}";') + _DEPLOYMENT)
    connection.rows("UPDATE deployment SET schema = ?", [version])


def create_store(connection: PostgresConnection, kind: str) -> StoreEntry:
    """Create a store's tables in the deployment's version, in the caller's transaction."""
    number = connection.value("SELECT count(*) FROM catalog")
    # The store's number keeps prefixes unique even if two names are equal after sanitizing.
    name = re.sub(r"[^a-z0-9]", "_", service_of(kind).lower())[:_PREFIX_NAME_CHARS_MAX]
    prefix = "" if kind == LOG_KIND else f"s{number}_{name}_"
    entry = StoreEntry(number, kind, prefix, uuid.uuid4().hex, stored_version(connection))
    connection.rows("INSERT INTO catalog VALUES (?, ?, ?, ?)", entry[:4])
    connection.script(_script(entry.prefix, entry.version))
    if kind == LOG_KIND:
        for name, value in (("base_sequence", 1), ("last_record", 0), ("watermark_ms", 0)):
            write_meta(connection, entry, name, value)
    return entry


def table_names(sql: Sql) -> set[str]:
    """The tables of raytx in the schema, without partitions."""
    stores = "".join(starmap(_script, sql.rows("SELECT prefix, schema FROM catalog, deployment")))
    return set(_CREATED.findall(_DEPLOYMENT + stores))


def read_meta(sql: Sql, store: StoreEntry) -> dict[str, Any]:
    return meta_in(sql.rows(store.meta_query))


def meta_in(rows: Rows) -> dict[str, Any]:
    return {name: msgspec.msgpack.decode(value) for name, value in rows}


def write_meta(sql: Sql, store: StoreEntry, name: str, value: Any) -> None:
    sql.rows(
        f"INSERT INTO {store.prefix}meta VALUES (?, ?) "
        "ON CONFLICT (name) DO UPDATE SET value = excluded.value",
        [name, msgspec.msgpack.encode(value)],
    )


def _script(prefix: str, version: int) -> str:
    """Return the SQL that creates a store, built so that new and migrated stores are identical."""
    first = (_META + (_SERVICE if prefix else _LOG)).format(p=prefix)
    return first + _migrations(prefix, MIGRATIONS[: version - FIRST_VERSION])


def _migrations(prefix: str, migrations: tuple[Migration, ...]) -> str:
    return "".join(
        migration.service if prefix else migration.log for migration in migrations
    ).format(p=prefix)
