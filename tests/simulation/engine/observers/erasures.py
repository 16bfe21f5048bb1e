"""Keeps the content that erasures remove, so that the checks still see the whole history."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Mapping

from raytx.actors.runtime.steps.locks import LockRow, LockTable
from raytx.application.participant import LedgerReader, LedgerRow
from raytx.orchestrator.transaction_log.reader import StoredRecord
from raytx.wire.erasure import ERASED_TEXT, erased


class Erasures:
    """The erasures of one schedule.

    Attributes:
        rows: the original ledger rows of each transaction that may have been erased.
        promised: the transactions whose erasure the log has confirmed to the operator.
    """

    def __init__(self) -> None:
        self.rows: dict[str, list[LedgerRow]] = {}
        self.promised: set[str] = set()
        # For each request, the votes of its transactions that the service had.
        self._votes: dict[Hashable, list[LockRow]] = {}

    def copy(self) -> Erasures:
        """Return what a restored cluster inherits, which leaves out the requests under way."""
        other = Erasures()
        other.rows = {txn: rows.copy() for txn, rows in self.rows.items()}
        other.promised = self.promised.copy()
        return other

    def asked(self, call: Hashable, locks: LockTable, transactions: Iterable[str]) -> bool:
        """Note that a service is asked to erase transactions; return whether it has their votes."""
        votes = [lock for txn in transactions for lock in locks.rows_of(txn).values()]
        return bool(self._votes.setdefault(call, votes))

    def remains_in_memory(self, call: Hashable, locks: LockTable) -> Iterator[str]:
        """Yield the steps whose content a service still has when it confirms their erasure."""
        for vote in self._votes.get(call, ()):
            if locks.rows_of(vote.row.transaction).get(vote.row.step) is vote:
                yield f"{vote.row.transaction} {vote.row.step}"

    def remains(
        self, records: Iterable[StoredRecord], readers: Mapping[str, LedgerReader]
    ) -> Iterator[str]:
        """Yield the content that has outlasted its erasure."""
        for stored in records:
            if (
                stored.record.transaction in self.promised
                and erased(stored.record) != stored.record
            ):
                yield f"the log has {stored.record} after its erasure"
        for name, reader in readers.items():
            for row in (row for txn in sorted(self.promised) for row in reader.rows(txn)):
                if any(part not in (None, ERASED_TEXT) for part in (row.request, row.result)):
                    yield f"{name} has {row} after its erasure"
