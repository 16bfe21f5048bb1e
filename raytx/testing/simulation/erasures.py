"""Keeps the content that erasures remove, so that the checks still see the whole history."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from raytx.orchestrator.runtime.participant import LedgerReader, LedgerRow
from raytx.orchestrator.transaction_log.reader import StoredRecord
from raytx.orchestrator.wire.erasure import ERASED_TEXT, erased


class Erasures:
    """The erasures of one schedule.

    Attributes:
        rows: the original ledger rows of each transaction that may have been erased.
        promised: the transactions whose erasure the log has confirmed to the operator.
    """

    def __init__(self) -> None:
        self.rows: dict[str, list[LedgerRow]] = {}
        self.promised: set[str] = set()

    def remains(
        self, records: Iterable[StoredRecord], readers: Mapping[str, LedgerReader]
    ) -> Iterator[str]:
        """Yield the content that has outlasted its erasure."""
        for one in records:
            if one.record.transaction in self.promised and erased(one.record) != one.record:
                yield f"the log has {one.record} after its erasure"
        for name, reader in readers.items():
            for row in (row for txn in sorted(self.promised) for row in reader.rows(txn)):
                if any(part not in (None, ERASED_TEXT) for part in (row.request, row.result)):
                    yield f"{name} has {row} after its erasure"
