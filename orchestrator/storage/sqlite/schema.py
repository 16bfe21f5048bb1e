"""The tables of the log's and the services' databases, with their migrations."""

from pathlib import Path
from typing import Final

from raytx.orchestrator.storage.sqlite.database import create_database
from raytx.orchestrator.storage.sqlite.disk import REAL_FILES, Files
from raytx.orchestrator.storage.sqlite.migrations import Migration, no_table_changes, statements
from raytx.orchestrator.storage.tables import LOG_KIND, service_kind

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
# Records of the types Resolved and Act are listed in `parkings` too.
_OPERATOR_TABLES = statements(
    """CREATE TABLE resolutions (  \
-- steps that an operator resolved and with which no ledger agrees yet
    txn TEXT NOT NULL,
    step TEXT NOT NULL,
    sequence INTEGER NOT NULL,  -- of the Resolved record
    awaited INTEGER NOT NULL,   -- 0: a perform, which holds nothing
    PRIMARY KEY (txn, step)
) WITHOUT ROWID""",
    """CREATE TABLE acts (  -- what operators did; kept longer than the transactions
    number INTEGER PRIMARY KEY,
    txn TEXT NOT NULL,
    at_ms INTEGER NOT NULL,
    crc INTEGER NOT NULL,  -- CRC-32 of number and data
    data BLOB NOT NULL     -- msgpack [schema, at_ms, Act]
)""",
    """CREATE INDEX acts_of ON acts (txn)""",
    """CREATE TABLE pauses (  -- what is paused now
    saga TEXT NOT NULL,
    service TEXT NOT NULL,
    data BLOB NOT NULL,  -- msgpack of Pause
    PRIMARY KEY (saga, service)
) WITHOUT ROWID""",
)
# The migration that creates the time index and fills it from the transactions.
TIME_INDEX = statements(
    (
        "CREATE TABLE facets (facet TEXT NOT NULL, stretch TEXT NOT NULL, "
        "PRIMARY KEY (facet, stretch)) WITHOUT ROWID"
    ),
    *(
        f"INSERT OR IGNORE INTO facets SELECT {term}, substr(txn, 1, 10) "  # noqa: S608 - constant
        f"FROM transactions WHERE {where}"
        for term, where in (
            ("'saga ' || saga", "true"),
            ("'committed'", "decided_sequence > 0 AND code = ''"),
            ("'aborted'", "code != ''"),
            ("'code ' || code", "code != ''"),
            ("'service ' || service", "service != ''"),
        )
    ),
    "DROP INDEX transactions_code",
)
_FLOW_TABLES = statements(
    """CREATE TABLE flow_records (  -- locates the Stage, Woken and Signalled records of a flow
    txn TEXT NOT NULL,
    sequence INTEGER NOT NULL,
    kind INTEGER NOT NULL,  -- 0: Stage, 1: Woken, 2: Signalled
    PRIMARY KEY (txn, sequence)
) WITHOUT ROWID""",
    """CREATE TABLE sleepers (  -- flows that wait; their transactions.ended_sequence is -1
    txn TEXT PRIMARY KEY,
    partition INTEGER NOT NULL,
    saga TEXT NOT NULL,
    version INTEGER NOT NULL,
    stage INTEGER NOT NULL,     -- the number of the wait's stage
    sequence INTEGER NOT NULL,  -- of its Stage record
    wake_ms INTEGER NOT NULL    -- when the wait times out; 0: cancelled, 1: its event has arrived
) WITHOUT ROWID""",
    "CREATE INDEX sleepers_due ON sleepers (wake_ms)",
    "CREATE INDEX sleepers_version ON sleepers (saga, version)",
)
_WAKES_BY_SAGA = statements("CREATE INDEX sleepers_due_by_saga ON sleepers (saga, wake_ms)")
_LABELS = statements(
    """CREATE TABLE raytx_labels (  -- the labels in each transaction's Begun record
    txn TEXT NOT NULL,
    name TEXT NOT NULL,
    label TEXT NOT NULL,  -- the value
    PRIMARY KEY (txn, name)
) WITHOUT ROWID""",
    "CREATE INDEX raytx_labels_by_value ON raytx_labels (name, label, txn)",
)
_VOTES = statements(
    """CREATE TABLE raytx_votes (  -- the carried votes of commits that are not acknowledged yet
    txn TEXT PRIMARY KEY,
    data BLOB NOT NULL  -- CRC-32, then msgpack
)"""
)
LOG_MIGRATIONS: Final[tuple[Migration, ...]] = (
    _OPERATOR_TABLES,
    TIME_INDEX,
    _FLOW_TABLES,
    _WAKES_BY_SAGA,
    _LABELS,
    # Format 10 changes no table, but earlier releases would ignore its new fields.
    no_table_changes,
    _VOTES,
    # Formats 14 to 24 change no table, but earlier releases would ignore their new fields.
    no_table_changes,
    no_table_changes,
    no_table_changes,
    no_table_changes,
    no_table_changes,
    no_table_changes,
)
# The oldest schema that readers accept: later migrations only added tables and indexes.
READABLE_LOG_SCHEMA: Final = 3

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
STORE_MIGRATIONS: Final[tuple[Migration, ...]] = (
    # This index covers rows in the ASKED state, which the first release does not know.
    statements("CREATE INDEX ledger_asked ON ledger (txn) WHERE state = 5"),
    statements(
        """CREATE TABLE locks (  -- the yes votes of a serializable service
    txn TEXT NOT NULL,
    step TEXT NOT NULL,
    execution INTEGER NOT NULL,
    position INTEGER NOT NULL,  -- orders the steps of one execution
    data BLOB NOT NULL,         -- msgpack: locks, buffered writes and result
    crc INTEGER NOT NULL,
    PRIMARY KEY (txn, step)
) WITHOUT ROWID"""
    ),
    # Formats 8 to 22 change no table of a service, but earlier releases would misread its data.
    no_table_changes,
    no_table_changes,
    no_table_changes,
    no_table_changes,
    no_table_changes,
    no_table_changes,
    no_table_changes,
    no_table_changes,
)


def create_log(path: Path, files: Files = REAL_FILES, schema: int | None = None) -> str:
    return create_database(path, LOG_SCHEMA, LOG_KIND, files, LOG_MIGRATIONS, schema=schema)


def create_store(
    path: Path, service: str, files: Files = REAL_FILES, schema: int | None = None
) -> str:
    return create_database(
        path, SCHEMA_SQL, service_kind(service), files, STORE_MIGRATIONS, schema=schema
    )
