"""A small index of transactions by saga, outcome, code and service, in buckets of 256 ms.

An index entry for each transaction would make every append slower. The table `facets` has one row
for each term ("saga shop", "code E_TIMEOUT") and each time bucket in which any transaction has it,
however many there are; a common term costs an append one look into a set.

A search visits the buckets that have all its terms, and checks the transactions of each.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raytx.orchestrator.storage.sqlite.migrations import statements

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterator, Sequence

# The first digits of a transaction's id: its time in units of 256 ms.
BUCKET_DIGITS = 10
# Sorts after all hexadecimal digits: `x + AFTER_HEX` is above every id that begins with x.
AFTER_HEX = "g"
_KNOWN_MAX = 4_096
COMMITTED, ABORTED = "committed", "aborted"

# The migration that creates the index and fills it from the transactions.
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
    """Adds to the index and removes from it, for the log's writer.

    It remembers what it has written: after a failed commit, a new one must replace it.
    """

    def __init__(self) -> None:
        # The last bucket of each term: most transactions are in the same one.
        self._latest: dict[str, str] = {}
        self._known: set[str] = set()
        self._fresh: list[tuple[str, str]] = []

    def add(self, term: str, transaction: str) -> None:
        """Note that a transaction has a term; `flush` writes it."""
        bucket = transaction[:BUCKET_DIGITS]
        if self._latest.get(term) == bucket:
            return
        self._latest[term] = bucket
        if bucket + term not in self._known:
            self._known.add(bucket + term)
            self._fresh.append((term, bucket))

    def flush(self, connection: sqlite3.Connection) -> None:
        """Write the new entries inside the caller's transaction."""
        if self._fresh:
            connection.executemany("INSERT OR IGNORE INTO facets VALUES (?, ?)", self._fresh)
            self._fresh.clear()
            if len(self._known) > _KNOWN_MAX:
                self._known.clear()

    def remove(self, connection: sqlite3.Connection, forgotten: Sequence[str]) -> None:
        """Delete the buckets that have no transaction left, after these were deleted."""
        emptied = [
            bucket
            for bucket in {txn[:BUCKET_DIGITS] for txn in forgotten}
            if connection.execute(
                "SELECT 1 FROM transactions WHERE txn >= ? AND txn < ? LIMIT 1",
                (bucket, bucket + AFTER_HEX),
            ).fetchone()
            is None
        ]
        if emptied:
            connection.executemany(
                "DELETE FROM facets WHERE facet = ? AND stretch = ?",
                [(term, bucket) for term in _terms(connection) for bucket in emptied],
            )
            self._known.clear()
            self._latest.clear()


def buckets_with(
    connection: sqlite3.Connection, terms: Sequence[str], newest: str, oldest: str
) -> Iterator[str]:
    """The time buckets that have all of these terms, the newest first.

    It takes as many look-ups as the rarest term has buckets.

    Args:
        connection: of the log.
        terms: at least one.
        newest: an id or its beginning: no bucket after its own.
        oldest: an id or its beginning: no bucket before its own.
    """
    at = newest[:BUCKET_DIGITS].ljust(BUCKET_DIGITS, "f")
    while True:
        found = at
        for term in terms:
            row = connection.execute(
                "SELECT max(stretch) FROM facets WHERE facet = ? AND stretch <= ?", (term, found)
            ).fetchone()
            if row[0] is None or row[0] < oldest[:BUCKET_DIGITS]:
                return
            found = row[0]
        if found == at or len(terms) == 1:
            yield found
            if not int(found, 16):
                return
            found = f"{int(found, 16) - 1:0{BUCKET_DIGITS}x}"
        at = found


def names_seen(connection: sqlite3.Connection, kind: str) -> list[str]:
    """All names of a kind that the log's transactions have.

    Args:
        connection: of the log.
        kind: "saga", "code" or "service".
    """
    return [term.removeprefix(f"{kind} ") for term in _terms(connection, f"{kind} ", f"{kind}!")]


def _terms(connection: sqlite3.Connection, name: str = "", end: str = "~") -> Iterator[str]:
    """All terms between two texts, with one look-up each."""
    while (
        row := connection.execute(
            "SELECT facet FROM facets WHERE facet > ? AND facet < ? LIMIT 1", (name, end)
        ).fetchone()
    ) is not None:
        name = row[0]
        yield name
