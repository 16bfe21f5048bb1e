"""Keeps long requests in a table beside the ledger, so that each is written only once.

SQLite writes a whole row again when any column changes, and reads a whole ledger row to compare its
key. Triggers delete a long request when its row is purged or erased.
"""

from typing import Final

from raytx.orchestrator.storage.tables import LEDGER_COLUMNS, Columns, Rows

# A longer request would not fit into its row's page anyway.
INLINE_BYTES_MAX: Final = 4_096
LONG_REQUESTS: Final = "long_requests"
INSERT_REQUEST: Final = "INSERT OR REPLACE INTO long_requests VALUES (?, ?, ?)"
DELETE_REQUEST: Final = "DELETE FROM long_requests WHERE txn = ? AND step = ?"
WHOLE_LEDGER_COLUMNS: Final = LEDGER_COLUMNS.replace(
    "request",
    "CASE WHEN request = x'' THEN coalesce((SELECT long.request FROM long_requests long "
    "WHERE long.txn = ledger.txn AND long.step = ledger.step), x'') ELSE request END",
)
_REQUEST: Final = LEDGER_COLUMNS.split(", ").index("request")


def long_requests_of(rows: Rows) -> Rows:
    """Return the values of `INSERT_REQUEST` for these ledger rows."""
    return [(*row[:2], row[_REQUEST]) for row in rows if len(row[_REQUEST]) > INLINE_BYTES_MAX]


def without_long_request(row: Columns) -> Columns:
    if len(row[_REQUEST]) <= INLINE_BYTES_MAX:
        return row
    return (*row[:_REQUEST], b"", *row[_REQUEST + 1 :])
