"""Keeps the content that erasures remove, so that the checks still see the whole history."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing
from typing import TYPE_CHECKING

from raytx.orchestrator.runtime.participant import LedgerReader, LedgerRow
from raytx.orchestrator.transaction_log.reader import StoredRecord
from raytx.orchestrator.wire.erasure import ERASED_TEXT, erased

if TYPE_CHECKING:
    from raytx.testing.simulation.storage import Stores


class Erasures:
    """The erasures of one schedule.

    Attributes:
        rows: the original ledger rows of each transaction that may have been erased.
        promised: the transactions whose erasure the log has confirmed to the operator.
    """

    def __init__(self) -> None:
        self.rows: dict[str, list[LedgerRow]] = {}
        self.promised: set[str] = set()
        self._records: dict[int, StoredRecord] = {}

    def keep(self, stores: Stores, transactions: list[str]) -> None:
        """Copy the content of ended transactions, just before the log erases it."""
        new = set(transactions) - self.rows.keys()
        records = (one for one in stores.read_records() if one.record.transaction in new)
        self._records |= {one.sequence: one for one in records}
        for name in stores.names[1:]:
            with closing(stores.read_service(name)) as reader:
                for txn in new:
                    self.rows.setdefault(txn, []).extend(reader.rows(txn))

    def records(self, stores: Stores) -> list[StoredRecord]:
        return [self._records.get(one.sequence, one) for one in stores.read_records()]

    def remains(self, stores: Stores, readers: Mapping[str, LedgerReader]) -> Iterator[str]:
        """Yield the content that has outlasted its erasure."""
        for one in stores.read_records() if self.promised else ():
            if one.record.transaction in self.promised and erased(one.record) != one.record:
                yield f"the log has {one.record} after its erasure"
        for name, reader in readers.items():
            for row in (row for txn in sorted(self.promised) for row in reader.rows(txn)):
                if any(part not in (None, ERASED_TEXT) for part in (row.request, row.result)):
                    yield f"{name} has {row} after its erasure"
