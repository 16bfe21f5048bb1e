"""Observes what a request's statements write, and what the database answers to them."""

import hashlib
import re
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from .footprint import rows_written
from .lending.loan import Loan, Statement
from .lending.psycopg_names import TransactionStatus
from .lending.statements import Effect

_REPORTS_ITS_ROWS: Final = re.compile(r"\s*(?:insert|update|delete)\s[^;]*", re.IGNORECASE)
# Comments for tracing, times and memory addresses differ between two runs of the same code.
_ADDRESS: Final = re.compile(r" at 0x[0-9a-f]+")
_VARYING: Final = re.compile(rf"/\*[^*]*\*/|datetime\.datetime\([\d, ]*|{_ADDRESS.pattern}")


def note_first_write(loan: Loan, statement: Statement, send: Callable[[], Any]) -> Any:
    """An observer that tells a borrower's writes from its locks."""
    if (borrower := statement.sender).first_write:
        return send()
    result, has_written = _send_and_count(loan, statement, send)
    borrower.is_unobserved |= has_written is None
    if has_written:
        borrower.note_write()
    return result


class Findings:
    """What a request has learnt from the database, up to and including its first write.

    If the database makes a second run take another path, then both runs have sent some statement
    that got different results. Only digests are kept.
    """

    def __init__(self) -> None:
        self._answers: dict[str, str] = {}
        self._asked, self._has_written = Counter[str](), False

    def __str__(self) -> str:
        return " ".join(map("=".join, self._answers.items()))

    def differ_from(self, stored: str) -> bool:
        pairs = (word.partition("=") for word in stored.split())
        return any(self._answers.get(question, answer) != answer for question, _, answer in pairs)

    def observe(self, loan: Loan, statement: Statement, send: Callable[[], Any]) -> Any:
        if self._has_written:
            return send()
        try:
            result, has_written = _send_and_count(loan, statement, send)
        except Exception as error:
            self._add(statement.text, type(error))
            raise
        self._has_written = bool(has_written)
        if has_written is not None:
            # A call that goes straight to an asynchronous driver returns its cursor or its rows.
            source = result if statement.cursor is None else statement.cursor
            rows = None if has_written else _rows_of(source)
            self._add(statement.text, (has_written, len(rows) if isinstance(rows, list) else 0))
            # A rerun gives other ids to the flow's own rows, which is no change in the database.
            self._add((statement.text, statement.parameters), rows)
        return result

    def _add(self, question: object, answer: object) -> None:
        asked = digest(_VARYING.sub("", ascii(question)).encode())[:12]
        self._asked[asked] += 1
        found = digest(_ADDRESS.sub("", ascii(answer)).encode())[:12]
        self._answers[f"{asked}.{self._asked[asked]}"] = found


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:32]


def _send_and_count(
    loan: Loan, statement: Statement, send: Callable[[], Any]
) -> tuple[Any, bool | None]:
    """Return the result, and whether any row was written. None means that it is too early."""
    link, effects = loan.link, statement.effects
    if loan.postponed or (link.driver is not None and link.driver.pgconn.pipeline_status):
        return send(), None
    if statement.cursor is not None and _REPORTS_ITS_ROWS.fullmatch(statement.text):
        return send(), statement.cursor.rowcount != 0
    if (
        Effect.QUERIES not in effects
        or link.status() is not TransactionStatus.INTRANS
        or (Effect.WRITES not in effects and loan.mentioned.only_reads(link, {statement.text}))
    ):
        return send(), False
    before = rows_written(link)
    return send(), rows_written(link) != before


def _rows_of(source: Any) -> object:
    """Return the rows that a cursor has received, and leave them there for the app."""
    if not hasattr(source, "rowcount"):
        return source
    if getattr(source, "name", None) or getattr(source, "server_side", False):
        return None
    if (buffered := getattr(source, "_rows", None)) is not None:
        # SQLAlchemy has already fetched the rows of an asynchronous driver.
        return list(buffered)
    if (result := getattr(source, "pgresult", None)) is not None:
        columns = range(result.nfields)
        return [[result.get_value(row, at) for at in columns] for row in range(result.ntuples)]
    rows = []
    if source.description and source.rowcount > 0:
        # If psycopg2 cannot convert a value, the app gets that error when it fetches the row.
        with suppress(Exception):
            rows = source.fetchall()
        source.scroll(0, "absolute")
    return rows
