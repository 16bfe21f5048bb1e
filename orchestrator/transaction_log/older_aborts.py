"""Reads the many aborts of an outage with few statements, and within a fixed budget.

A search sends a statement for each time bucket that has a match. This reads the table in long runs
instead, and uses the time index only to skip the stretches between them.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from raytx.orchestrator.transaction_log.queries import (
    COLUMNS,
    TransactionSummary,
    buckets_with,
    summary_of,
)
from raytx.storage.log_rows import ABORTED, AFTER_HEX, code_term, load_labels
from raytx.storage.tables import Sql
from raytx.wire.ids import oldest_id

RUN_ROWS: Final = 2_000
RUNS_MAX: Final = 40
# No further run is read once this many aborts have been found.
FOUND_MAX: Final = 5_000
_RUN_END: Final = (
    "SELECT txn, began_ms FROM transactions WHERE txn >= ? AND txn < ? "
    "ORDER BY txn DESC LIMIT 1 OFFSET ?"
)


class AbortCodes(NamedTuple):
    """Selects the aborts with the code `only` or, if that is empty, with any but these others."""

    only: str = ""
    other_than: Sequence[str] = ()


class OlderAborts(NamedTuple):
    """The summaries have labels, but no parked steps.

    `cut_ms` is 0 unless the budget ran out. Then only the aborts that began after it are complete.
    """

    found: list[TransactionSummary]
    cut_ms: int


def older_aborts(sql: Sql, codes: AbortCodes, below: str, since_ms: int) -> OlderAborts:
    """Find the aborts whose ids are below `below`, back to those that began at `since_ms`."""
    terms = [code_term(codes.only) if codes.only else ABORTED]
    oldest = oldest_id(max(since_ms, 0))
    found: list[TransactionSummary] = []
    cut_ms = 0
    for _ in range(RUNS_MAX):
        bucket = next(buckets_with(sql, terms, newest=below, oldest=oldest), None)
        if bucket is None:
            return OlderAborts(found, cut_ms=0)
        below = min(below, bucket + AFTER_HEX)
        ends = sql.rows(_RUN_END, (oldest, below, RUN_ROWS - 1))
        lowest, cut_ms = ends[0] if ends else (oldest, 0)
        found += _between(sql, codes, lowest, below)
        below = lowest
        if not cut_ms or len(found) >= FOUND_MAX:
            break
    return OlderAborts(found, cut_ms)


def _between(sql: Sql, codes: AbortCodes, lowest: str, below: str) -> list[TransactionSummary]:
    values = [codes.only] if codes.only else ["", *codes.other_than]
    test = f"code {'' if codes.only else 'NOT '}IN ({', '.join('?' * len(values))})"
    query = f"SELECT {COLUMNS} FROM transactions WHERE txn >= ? AND txn < ? AND {test}"  # noqa: S608 - constants
    rows = sql.rows(query, [lowest, below, *values])
    labels = load_labels(sql, [row[0] for row in rows])
    return [replace(summary_of(row), labels=labels.get(row[0], {})) for row in rows]
