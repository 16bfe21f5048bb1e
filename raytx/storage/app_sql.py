"""The limits and failures of a transaction that runs an app's own SQL, on any kind of server."""

from typing import NamedTuple

from raytx.storage.tables import StoreError


class Timeouts(NamedTuple):
    """How long a statement may wait for a lock, and run; 0 means no limit."""

    lock_ms: int
    statement_ms: int


class TransactionLostError(StoreError):
    """The database transaction has ended without committing anything, and may be run again."""


class TransactionMisusedError(TransactionLostError):
    """The app's code ended the transaction, and would do so again on a retry."""
