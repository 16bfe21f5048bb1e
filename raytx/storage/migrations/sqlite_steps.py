"""The migrations of the log's and the services' databases in a data directory."""

from typing import Final

from raytx.storage.sqlite.migrations import Deferrable, Migration, no_table_changes, statements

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
_WAKES_BY_FLOW = statements("CREATE INDEX sleepers_due_by_saga ON sleepers (saga, wake_ms)")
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
_SPENT_KEYS = statements(
    """CREATE TABLE raytx_spent_keys (  -- the keys of expired transactions; never purged
    digest BLOB PRIMARY KEY,
    day INTEGER NOT NULL,  -- on which the transaction began, counted from 1970
    code TEXT NOT NULL     -- of its abort; '' if it committed
) WITHOUT ROWID"""
)
_LOST_ORDERS = statements(
    """CREATE TABLE raytx_lost_orders (  -- the orders that losses have taken; never purged
    mark TEXT PRIMARY KEY
) WITHOUT ROWID"""
)
LOG_MIGRATIONS: Final[tuple[Migration, ...]] = (
    _OPERATOR_TABLES,
    TIME_INDEX,
    _FLOW_TABLES,
    _WAKES_BY_FLOW,
    _LABELS,
    # Format 10 changes no table, but earlier releases would ignore its new fields.
    no_table_changes,
    _VOTES,
    # Formats 14 to 26 change no table, but earlier releases would ignore their new fields.
    no_table_changes,
    no_table_changes,
    no_table_changes,
    no_table_changes,
    no_table_changes,
    no_table_changes,
    no_table_changes,
    Deferrable(_SPENT_KEYS),
    Deferrable(_LOST_ORDERS),
    # Format 32 changes no table, but earlier releases would misread its records.
    no_table_changes,
)
# The oldest schema that readers accept: later migrations only added tables and indexes.
READABLE_LOG_SCHEMA: Final = 3

_CALLS = statements(
    """CREATE TABLE calls (  -- when a provider may first have seen an unfinished step's key
    txn TEXT NOT NULL,
    step TEXT NOT NULL,
    kind INTEGER NOT NULL,
    called_ms INTEGER NOT NULL,  -- 0: no call has left
    noted_ms INTEGER NOT NULL,
    PRIMARY KEY (txn, step)
) WITHOUT ROWID""",
    """CREATE TABLE long_requests (  -- of ledger rows whose own `request` is empty
    txn TEXT NOT NULL,
    step TEXT NOT NULL,
    request BLOB NOT NULL,
    PRIMARY KEY (txn, step)
)""",
    """CREATE TRIGGER request_purged AFTER DELETE ON ledger BEGIN
    DELETE FROM long_requests WHERE txn = old.txn AND step = old.step;
END""",
    """CREATE TRIGGER request_erased AFTER UPDATE OF request ON ledger BEGIN
    DELETE FROM long_requests WHERE txn = old.txn AND step = old.step;
END""",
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
    Deferrable(_CALLS),
)
