"""Tells whether each of a request's statements has changed any row."""

import re
from collections.abc import Callable
from typing import Any, Final

from .footprint import rows_written
from .lending.loan import Loan, SentStatement
from .lending.psycopg_names import TransactionStatus
from .lending.statements import Effect

# Each count visits every table. After that many, only the driver's `rowcount` is used, which misses
# the writes of functions and triggers.
_COUNTS_MAX: Final = 50
_REPORTS_ITS_ROWS: Final = re.compile(r"\s*(?:insert|update|delete)\s", re.IGNORECASE)


class WriteCounter:
    def __init__(self) -> None:
        self._counts = 0

    def note_first_write(
        self, loan: Loan, statement: SentStatement, send: Callable[[], Any]
    ) -> Any:
        """An observer that tells a borrower's writes from its locks."""
        if (borrower := statement.sender).first_write:
            return send()
        result, has_written = self.send(loan, statement, send)
        borrower.is_unobserved |= has_written is None
        if has_written:
            borrower.note_write()
        return result

    def send(
        self, loan: Loan, statement: SentStatement, send: Callable[[], Any]
    ) -> tuple[Any, bool | None]:
        """Return the result, and whether any row was written; None if that is unknown."""
        link, text, may_write = loan.link, statement.text, Effect.WRITES in statement.effects
        if loan.postponed or (link.driver is not None and link.driver.pgconn.pipeline_status):
            # The statement has not run yet when `send` returns.
            return send(), (may_write and "stdout" not in text.lower()) or None
        if (
            Effect.QUERIES not in statement.effects
            or link.status() is not TransactionStatus.INTRANS
            or (not may_write and loan.mentioned.only_reads(link, {text}))
        ):
            return send(), False
        self._counts += 1
        before = rows_written(link) if self._counts <= _COUNTS_MAX else None
        result = send()
        if _REPORTS_ITS_ROWS.match(text) and getattr(statement.cursor, "rowcount", 0) > 0:
            return result, True
        return result, None if before is None else rows_written(link) != before
