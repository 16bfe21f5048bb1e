"""The first tables of the log's and the services' databases, to which the migrations add."""

from pathlib import Path
from typing import Final

from raytx.storage.migrations.sqlite_steps import LOG_MIGRATIONS, STORE_MIGRATIONS
from raytx.storage.sqlite.database import create_database
from raytx.storage.sqlite.disk import REAL_FILES, Files
from raytx.storage.tables import LOG_KIND, service_kind

# This first schema never changes; alter tables with a migration. A change to the record schema also
# needs a migration, even an empty one, so that older programs refuse the database.
LOG_SCHEMA = """
CREATE TABLE records (
    sequence INTEGER PRIMARY KEY,  \
-- contiguous from meta.base_sequence to meta.last_record; below: kept by their transactions
    crc INTEGER NOT NULL,          -- CRC-32 of sequence and data
    data BLOB NOT NULL             -- msgpack [schema, at_ms, record]
);
CREATE TABLE transactions (
    txn TEXT PRIMARY KEY,
    key TEXT NOT NULL,
    saga TEXT NOT NULL,
    version INTEGER NOT NULL,
    business_key TEXT NOT NULL,
    partition INTEGER NOT NULL,
    began_ms INTEGER NOT NULL,
    deadline_ms INTEGER NOT NULL,
    begun_sequence INTEGER NOT NULL,
    state INTEGER NOT NULL DEFAULT 0,
    decided_sequence INTEGER NOT NULL DEFAULT 0,
    decided_ms INTEGER NOT NULL DEFAULT 0,
    code TEXT NOT NULL DEFAULT '',
    message TEXT NOT NULL DEFAULT '',
    service TEXT NOT NULL DEFAULT '',
    step TEXT NOT NULL DEFAULT '',
    attempts INTEGER NOT NULL DEFAULT 0,
    ended_sequence INTEGER NOT NULL DEFAULT 0,
    ended_ms INTEGER NOT NULL DEFAULT 0,
    parked INTEGER NOT NULL DEFAULT 0,      -- steps parked now
    recoveries INTEGER NOT NULL DEFAULT 0,
    taken_sequence INTEGER NOT NULL DEFAULT 0  \
-- the log's last record when its partition was last taken
) WITHOUT ROWID;
CREATE TABLE keys (  -- a key's digest is short: this is the one index that grows at random places
    digest BLOB PRIMARY KEY,
    begun_sequence INTEGER NOT NULL
) WITHOUT ROWID;
CREATE INDEX transactions_open ON transactions (txn) WHERE ended_sequence = 0;
CREATE INDEX transactions_parked ON transactions (txn) WHERE parked > 0;
CREATE INDEX transactions_code ON transactions (code) WHERE code != '';
CREATE INDEX transactions_business_key ON transactions (business_key) WHERE business_key != '';
CREATE TABLE parkings (  -- where a transaction's Parked records stand
    txn TEXT NOT NULL,
    sequence INTEGER NOT NULL,
    PRIMARY KEY (txn, sequence)
) WITHOUT ROWID;
CREATE TABLE partitions (
    partition INTEGER PRIMARY KEY,
    shard INTEGER NOT NULL,
    epoch INTEGER NOT NULL,
    incarnation TEXT NOT NULL
);
CREATE TABLE shards (
    shard INTEGER PRIMARY KEY,
    run TEXT NOT NULL,
    incarnation TEXT NOT NULL,
    takes INTEGER NOT NULL,          -- incarnations that took partitions in this run
    last_sequence INTEGER NOT NULL   -- the highest append processed from this incarnation
);
CREATE TABLE stores \
(name TEXT PRIMARY KEY, uuid TEXT NOT NULL, sequence INTEGER NOT NULL) WITHOUT ROWID;
INSERT INTO meta VALUES ('base_sequence', 1), ('last_record', 0), ('watermark_ms', 0);
"""

# The tables of the first release. Never edit this: append changes to STORE_MIGRATIONS.
SCHEMA_SQL: Final = (
    "\n"
    "CREATE TABLE ledger (\n"
    "    txn TEXT NOT NULL, step TEXT NOT NULL, operation TEXT NOT NULL, state INTEGER NOT "
    "NULL, fingerprint BLOB NOT NULL,\n"
    "    request BLOB NOT NULL, result BLOB NOT NULL, code TEXT NOT NULL, message TEXT NOT "
    "NULL, attempts INTEGER NOT NULL,\n"
    "    prepared_ms INTEGER NOT NULL, finished_ms INTEGER NOT NULL, crc INTEGER NOT NULL, "
    "PRIMARY KEY (txn, step)\n"
    ") WITHOUT ROWID;\n"
    "CREATE INDEX ledger_prepared ON ledger (txn) WHERE state = 0;\n"
    "CREATE TABLE state (key TEXT PRIMARY KEY, value BLOB NOT NULL, crc INTEGER NOT NULL) "
    "WITHOUT ROWID;\n"
    "CREATE TABLE epochs (partition INTEGER PRIMARY KEY, epoch INTEGER NOT NULL);\n"
)


def create_log(path: Path, files: Files = REAL_FILES, schema: int | None = None) -> str:
    return create_database(path, LOG_SCHEMA, LOG_KIND, files, LOG_MIGRATIONS, schema=schema)


def create_store(
    path: Path, service: str, files: Files = REAL_FILES, schema: int | None = None
) -> str:
    return create_database(
        path, SCHEMA_SQL, service_kind(service), files, STORE_MIGRATIONS, schema=schema
    )
