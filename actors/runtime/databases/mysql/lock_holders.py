"""Finds out who holds the row locks for which MySQL's sessions wait.

The lock on an inserted row names the thread of its first waiter, so the holder is known only from
its lock on a table. To list that, the server goes through all of the holder's row locks, which can
take seconds. So each holder is looked up only once.
"""

from collections.abc import Iterator
from typing import Final

from raytx.actors.runtime.databases.mysql.link import MysqlLink

WAITS: Final = """SELECT DISTINCT requesting_thread_id, blocking_engine_transaction_id,
blocking_thread_id FROM performance_schema.data_lock_waits"""
TABLE_LOCKS: Final = """SELECT engine_transaction_id, thread_id FROM performance_schema.data_locks
WHERE lock_type = 'TABLE'"""
# A vote's locks name a thread that has moved on, so a vote is known by its lock on the receipts.
VOTES: Final = f"{TABLE_LOCKS} AND object_schema = DATABASE() AND object_name = 'raytx_receipts'"


class LockHolders:
    def __init__(self, link: MysqlLink) -> None:
        self._rows = link.rows
        # A transaction without writes has a reusable id, so the key has the lock's thread too.
        self._threads: dict[tuple[str, str], str] = {}

    def of(self, waits: list[list[str]]) -> Iterator[tuple[str, str]]:
        """Yield the threads of waiter and holder for the rows of `WAITS`. A vote's thread is ""."""
        votes = {transaction for transaction, _ in self._rows(VOTES)}
        # The new cache gets only the entries that this call uses, so ended holders drop out.
        previous = self._threads
        current: dict[tuple[str, str], str] = {}
        self._threads = current
        for waiter, transaction, named in waits:
            key = transaction, named
            if transaction in votes:
                yield waiter, ""
            elif thread := current.get(key) or previous.get(key) or self._thread_of(transaction):
                current[key] = thread
                yield waiter, thread

    def _thread_of(self, transaction: str) -> str:
        found = self._rows(f"{TABLE_LOCKS} AND engine_transaction_id = {transaction} LIMIT 1")
        return found[0][1] if found else ""
