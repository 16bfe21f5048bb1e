"""The checker's input: a snapshot of the transaction log and of every service's database."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.runtime.participant import LedgerRow
from raytx.orchestrator.storage.engines import place_at
from raytx.orchestrator.transaction_log.reader import LogReader, StoredRecord


class LogView(Protocol):
    """The part of the transaction log that the checker reads; `LogReader` fits."""

    @property
    def watermark_ms(self) -> int:
        """Return the Unix ms before which ended transactions may have been purged."""

    def records(self) -> Iterator[StoredRecord]:
        """Yield all records in the order in which they became durable."""

    def epochs(self) -> dict[int, int]:
        """Return the current epoch by partition."""


@runtime_checkable
class LedgerView(Protocol):
    """The part of a service's database that the checker reads; `StoreReader` fits."""

    def rows(self, transaction: str | None = None) -> Iterator[LedgerRow]:
        """Yield all rows, or those of one transaction, in id order."""

    def rows_of(self, transactions: Sequence[str]) -> Iterator[LedgerRow]:
        """Yield the rows of some transactions."""

    def state(self) -> Mapping[str, Any]:
        """Return all keys and values."""

    def epochs(self) -> dict[int, int]:
        """Return the highest epoch seen by partition."""

    def purged(self) -> bool:
        """Return whether old rows were purged."""


@dataclass(frozen=True, slots=True)
class Stores:
    """Snapshots of all stores. The log's is the newest, so it has every ledger row's transaction.

    `settled_sequence` is the log's last record before the ledgers were opened; they may not show
    transactions that ended later.
    """

    log: LogView
    ledgers: Mapping[str, LedgerView]
    settled_sequence: int = sys.maxsize


@contextmanager
def open_stores(data_dir: Path, app: App) -> Iterator[Stores]:
    """Open the stores of a data directory read-only.

    Transactions that end while the stores are opened count as open.

    Raises:
        DefiniteError: E_STORE_REFUSED when one cannot be read; E_CONFIG when a service's reader
            shows no state.
    """
    place = place_at(data_dir)
    with ExitStack() as stack:
        with closing(LogReader(place.read_log())) as earlier:
            settled_sequence = earlier.last_record
        ledgers: dict[str, LedgerView] = {}
        for name, service in app.by_service.items():
            reader = stack.enter_context(closing(service.reader(place.read_service(name))))
            if not isinstance(reader, LedgerView):
                raise DefiniteError(
                    ErrorCode.CONFIG,
                    f"service {name!r}: its reader shows no state, so it cannot be checked",
                )
            ledgers[name] = reader
        log = stack.enter_context(closing(LogReader(place.read_log())))
        yield Stores(log, ledgers, settled_sequence)
