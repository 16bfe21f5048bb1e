"""Finds the flow because of which PostgreSQL has run out of predicate locks; no I/O.

At SERIALIZABLE, the server remembers a committed transaction's reads until every transaction that
overlapped it has ended. While one flow stays open, all others therefore fill a table of fixed size,
and then fail. The sweeper has that flow give up its transaction, if the rules allow it.
"""

from collections.abc import Iterable
from typing import Final

from raytx.actors.runtime.databases.protocol.entries import SqlEntry
from raytx.actors.runtime.databases.protocol.jobs import Failure
from raytx.limits import clipped

# A flow that has been open for less time will probably end soon, or is not the cause.
OPEN_MS_MIN: Final = 1_000


def oldest_slow(entries: Iterable[SqlEntry], now_ms: int) -> SqlEntry | None:
    """Return the entry with the oldest snapshot, among the slow flows that may still run again."""
    slow = (one for one in entries if one.lane is not None and now_ms - one.lane_ms >= OPEN_MS_MIN)
    found = (one for one in slow if one.call is None and not one.has_seal)
    return min(found, key=lambda entry: entry.lane_ms, default=None)


def with_oldest(failure: Failure, oldest: SqlEntry, now_ms: int) -> Failure:
    message = (
        f"{failure.message}. The service's oldest open transaction is {oldest.transaction}, which "
        f"began {now_ms - oldest.lane_ms} ms ago: let its flow call providers before its first "
        "transact_ step, or set frees_rows_in_outages"
    )
    return failure._replace(message=clipped(message))
