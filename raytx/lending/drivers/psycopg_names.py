"""psycopg's errors and transaction states, which a link uses whatever its driver is.

An app with another driver need not have psycopg, and then gets stand-ins. Code that tells errors
apart must therefore look at `sqlstate`.
"""

from enum import IntEnum
from types import SimpleNamespace
from typing import TYPE_CHECKING

__all__ = [
    "DataError",
    "DatabaseError",
    "Error",
    "NotSupportedError",
    "OperationalError",
    "ProgrammingError",
    "TransactionStatus",
    "lookup",
]

try:
    from psycopg.errors import (
        DatabaseError,
        DataError,
        Error,
        NotSupportedError,
        OperationalError,
        ProgrammingError,
        lookup,
    )
    from psycopg.pq import TransactionStatus
except ImportError:
    if not TYPE_CHECKING:
        TransactionStatus = IntEnum(
            "TransactionStatus", "IDLE ACTIVE INTRANS INERROR UNKNOWN", start=0
        )

        class Error(Exception):
            sqlstate = None
            diag = SimpleNamespace(message_primary=None, statement_position=None)

        class DatabaseError(Error): ...

        class DataError(DatabaseError): ...

        class NotSupportedError(DatabaseError): ...

        class OperationalError(DatabaseError): ...

        class ProgrammingError(DatabaseError): ...

        def lookup(_sqlstate: str) -> type[Error]:
            return DatabaseError
