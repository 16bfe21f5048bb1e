"""The migrations of a deployment's tables in PostgreSQL."""

from typing import Final, NamedTuple

FIRST_VERSION: Final = 1
# Ids and keys are sorted by their bytes, as in Python and SQLite.
TEXT: Final = 'text COLLATE "C" NOT NULL'
NUMBER: Final = "bigint NOT NULL"


class Migration(NamedTuple):
    """The SQL that brings the log, and each service, to the next version.

    `{p}` stands for a store's prefix. A migration only adds tables and indexes, so it waits for
    no reader, and readers can read an older version by treating those tables as empty. A new table
    needs a primary key. In the log its name begins with `raytx_`, because the tables of a
    `SqlService` are in the same schema.
    """

    log: str
    service: str


MIGRATIONS: Final = (
    Migration(
        log=f"""
CREATE TABLE flow_records (txn {TEXT}, sequence {NUMBER}, kind {NUMBER},
    PRIMARY KEY (txn, sequence)) PARTITION BY RANGE (txn);
CREATE TABLE sleepers (
    txn {TEXT} PRIMARY KEY, partition {NUMBER}, saga {TEXT}, version {NUMBER}, stage {NUMBER},
    sequence {NUMBER}, wake_ms {NUMBER}
);
CREATE INDEX sleepers_due ON sleepers (wake_ms, txn);
CREATE INDEX sleepers_version ON sleepers (saga, version, txn);
""",
        service=f"""
CREATE TABLE {{p}}locks (
    txn {TEXT}, step {TEXT}, execution {NUMBER}, position {NUMBER}, data bytea NOT NULL,
    crc {NUMBER}, PRIMARY KEY (txn, step)
);
""",
    ),
    Migration(
        log="CREATE INDEX sleepers_due_by_saga ON sleepers (saga, wake_ms, txn);", service=""
    ),
    Migration(
        log=f"""
CREATE TABLE raytx_labels (txn {TEXT}, name {TEXT}, label {TEXT}, PRIMARY KEY (txn, name))
    PARTITION BY RANGE (txn);
CREATE INDEX raytx_labels_by_value ON raytx_labels (name, label, txn);
""",
        service="",
    ),
    # Format 11 changes no table, but earlier releases would ignore its new fields.
    Migration(log="", service=""),
    Migration(
        log=f"CREATE TABLE raytx_votes (txn {TEXT} PRIMARY KEY, data bytea NOT NULL);", service=""
    ),
    # `postgres/days.py` completes this migration.
    Migration(
        log="""
CREATE UNIQUE INDEX raytx_records_identity ON records (sequence, txn);
CREATE UNIQUE INDEX raytx_keys_identity ON keys (digest, txn);
""",
        service="",
    ),
    # Formats 17 to 27 change no table, but earlier releases would misread their records.
    Migration(log="", service=""),
    Migration(log="", service=""),
    Migration(log="", service=""),
    Migration(log="", service=""),
    Migration(log="", service=""),
    Migration(log="", service=""),
    Migration(
        log=f"""
CREATE TABLE raytx_spent_keys (digest bytea PRIMARY KEY, day {NUMBER}, code {TEXT});
""",
        service=f"""
CREATE TABLE {{p}}calls (
    txn {TEXT}, step {TEXT}, kind {NUMBER}, called_ms {NUMBER}, noted_ms {NUMBER},
    PRIMARY KEY (txn, step)
);
""",
    ),
    Migration(log=f"CREATE TABLE raytx_lost_orders (mark {TEXT} PRIMARY KEY);", service=""),
    Migration(log="", service=""),
)
SCHEMA_VERSION: Final = FIRST_VERSION + len(MIGRATIONS)
# The first version whose daily partitions may be merged into spans.
VERSION_WITH_SPANS: Final = 12
