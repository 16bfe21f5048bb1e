"""Tells whether each of a request's statements has changed any row."""

import re
from collections.abc import Callable
from typing import Any, Final

from raytx_web.footprint import rows_written
from raytx_web.lending.drivers.psycopg_names import TransactionStatus
from raytx_web.lending.loan import Loan, SentStatement
from raytx_web.lending.savepoints.app_savepoints import Borrower
from raytx_web.lending.statements import Effect

# Each count visits every table. After that many, only the driver's `rowcount` is used, which misses
# the writes of functions and triggers.
_COUNTS_MAX: Final = 50
_WITHOUT_TRANSACTION: Final = (
    TransactionStatus.IDLE,
    TransactionStatus.INERROR,
    TransactionStatus.UNKNOWN,
)
_REPORTS_ITS_ROWS: Final = re.compile(r"\s*(?:insert|update|delete)\s", re.IGNORECASE)


class WriteCounter:
    def __init__(self) -> None:
        self._counts = 0
        # The sender of a statement that had not run when it was sent, and the count before it.
        self._pending: tuple[Borrower, str] | None = None

    def note_first_write(
        self, loan: Loan, statement: SentStatement, send: Callable[[], Any]
    ) -> Any:
        """An observer that tells a borrower's writes from its locks."""
        self.settle(loan)
        borrower = statement.sender
        if borrower.first_write:
            return send()
        if _runs_later(loan) and Effect.WRITES in statement.effects and self._can_count(loan):
            self._counts += 1
            self._pending = borrower, rows_written(loan.link)
            return send()
        result, has_written = self.send(loan, statement, send)
        borrower.is_unobserved |= has_written is None
        if has_written:
            borrower.note_write()
        return result

    def settle(self, loan: Loan) -> None:
        """Count the rows of a COPY, or of a write in a pipeline, now that it has run."""
        pending = self._pending
        self._pending = None
        if pending and loan.link.status() not in _WITHOUT_TRANSACTION:
            borrower, before = pending
            if borrower.is_open and rows_written(loan.link) != before:
                borrower.note_write()

    def send(
        self, loan: Loan, statement: SentStatement, send: Callable[[], Any]
    ) -> tuple[Any, bool | None]:
        """Return the result, and whether any row was written; None if that is unknown."""
        link = loan.link
        text = statement.text
        may_write = Effect.WRITES in statement.effects
        if _runs_later(loan):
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

    def _can_count(self, loan: Loan) -> bool:
        return self._counts < _COUNTS_MAX and loan.link.status() not in _WITHOUT_TRANSACTION


def _runs_later(loan: Loan) -> bool:
    """Whether the statement will not have run when the call that sends it returns."""
    driver = loan.link.driver
    return bool(loan.postponed or (driver is not None and driver.pgconn.pipeline_status))
