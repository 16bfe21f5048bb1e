"""A small index of transactions by saga, outcome, code and service, in buckets of 256 ms.

An index entry for each transaction would make every append slower. The table `facets` has one row
for each term ("saga shop", "code E_TIMEOUT") and each time bucket in which any transaction has it,
however many there are; a common term costs an append one look into a set.

A search visits the buckets that have all its terms, and checks the transactions of each.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raytx.orchestrator.storage.log_rows import BUCKET_DIGITS, index_terms
from raytx.orchestrator.storage.tables import Sql

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

_KNOWN_MAX = 4_096
COMMITTED, ABORTED = "committed", "aborted"


def saga_term(saga: str) -> str:
    """The index term of a saga's transactions."""
    return f"saga {saga}"


def code_term(code: str) -> str:
    """The index term of transactions that aborted with this code."""
    return f"code {code}"


def service_term(service: str) -> str:
    """The index term of transactions that aborted at this service."""
    return f"service {service}"


class TimeIndex:
    """Finds the entries that the index lacks, for the log's writer.

    It remembers what it has returned: after a failed commit or a purge, a new one must replace it.
    """

    def __init__(self) -> None:
        # The last bucket of each term: most transactions are in the same one.
        self._latest: dict[str, str] = {}
        self._known: set[str] = set()
        self._fresh: list[tuple[str, str]] = []

    def add(self, term: str, transaction: str) -> None:
        """Note that a transaction has a term."""
        bucket = transaction[:BUCKET_DIGITS]
        if self._latest.get(term) == bucket:
            return
        self._latest[term] = bucket
        if bucket + term not in self._known:
            self._known.add(bucket + term)
            self._fresh.append((term, bucket))

    def take_new(self) -> list[tuple[str, str]]:
        """The entries that were added since the last call, as (term, bucket)."""
        fresh, self._fresh = self._fresh, []
        if len(self._known) > _KNOWN_MAX:
            self._known.clear()
        return fresh


def buckets_with(sql: Sql, terms: Sequence[str], newest: str, oldest: str) -> Iterator[str]:
    """The time buckets that have all of these terms, the newest first.

    It takes as many look-ups as the rarest term has buckets.

    Args:
        sql: reads the log.
        terms: at least one.
        newest: an id or its beginning: no bucket after its own.
        oldest: an id or its beginning: no bucket before its own.
    """
    at = newest[:BUCKET_DIGITS].ljust(BUCKET_DIGITS, "f")
    while True:
        found = at
        for term in terms:
            bucket = sql.value(
                "SELECT max(stretch) FROM facets WHERE facet = ? AND stretch <= ?", (term, found)
            )
            if bucket is None or bucket < oldest[:BUCKET_DIGITS]:
                return
            found = bucket
        if found == at or len(terms) == 1:
            yield found
            if not int(found, 16):
                return
            found = f"{int(found, 16) - 1:0{BUCKET_DIGITS}x}"
        at = found


def names_seen(sql: Sql, kind: str) -> list[str]:
    """All names of a kind that the log's transactions have.

    Args:
        sql: reads the log.
        kind: "saga", "code" or "service".
    """
    return [term.removeprefix(f"{kind} ") for term in index_terms(sql, f"{kind} ", f"{kind}!")]
