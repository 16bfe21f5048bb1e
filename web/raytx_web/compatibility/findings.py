"""Records what a request learns from the database, up to and including its first write.

If the database makes a second run take another path, then both runs have sent some statement that
got different results. But a rerun also has other times, and other ids in the flow's own rows. So
results are compared exactly only if they come from other tables and for the same parameters, and
otherwise without their numbers.
"""

import hashlib
import re
from collections import Counter
from collections.abc import Callable
from typing import Any, Final

from raytx_web.lending.loan import Loan, SentStatement

from .write_counter import WriteCounter

_ADDRESS: Final = re.compile(r" at 0x[0-9a-f]+")
# Comments for tracing, times and memory addresses differ between two runs of the same code.
_VARYING: Final = re.compile(rf"/\*[^*]*\*/|datetime\.datetime\([\d, ]*|{_ADDRESS.pattern}")
# A word with a digit other than 0, such as an id, a token or a time.
_NUMBER: Final = re.compile(r"(?<![\w.:+/$-])(?=[\w.:+/$-]*[1-9])[\w.:+/$-]+")


class Findings:
    """Keeps only digests. `own_tables` names the tables that the flow has already written."""

    def __init__(self, own_tables: set[str]) -> None:
        self._own_tables = own_tables
        self._counter = WriteCounter()
        self._answers = dict[str, str]()
        self._asked = Counter[str]()
        self._is_complete = True

    def __str__(self) -> str:
        return " ".join(map("=".join, self._answers.items()))

    def agree_with(self, stored: str) -> bool:
        """Whether all results are known, and none differs from that of the stored run."""
        pairs = (word.partition("=") for word in stored.split())
        return self._is_complete and all(
            self._answers.get(question, answer) == answer for question, _, answer in pairs
        )

    def are_in(self, stored: str) -> bool:
        """Whether this run has found nothing that the stored run did not find."""
        return set(str(self).split()) <= set(stored.split())

    def observe(self, loan: Loan, statement: SentStatement, send: Callable[[], Any]) -> Any:
        if not self._is_complete:
            return send()
        try:
            result, has_written = self._counter.send(loan, statement, send)
        except Exception as error:
            self._add(statement.text, type(error).__name__)
            raise
        self._is_complete = has_written is False
        try:
            if has_written:
                self._add(statement.text, "written")
            elif self._is_complete:
                # A call straight to an asynchronous driver returns its cursor or its rows.
                source = result if statement.cursor is None else statement.cursor
                self._add_rows(statement, ascii(_rows_of(source)))
        except Exception:  # noqa: BLE001 - the app's own types may raise anything
            self._is_complete = False
        return result

    def _add_rows(self, statement: SentStatement, rows: str) -> None:
        self._add(statement.text, _NUMBER.sub("#", _VARYING.sub("", rows)))
        words = set(re.findall(r"\w+", statement.text.lower()))
        if words & {"from", "table"} and not words & self._own_tables:
            self._add((statement.text, statement.parameters), _ADDRESS.sub("", rows))

    def _add(self, question: object, answer: str) -> None:
        asked = digest(_VARYING.sub("", ascii(question)).encode())[:12]
        self._asked[asked] += 1
        self._answers[f"{asked}.{self._asked[asked]}"] = digest(answer.encode())[:12]


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:32]


def _rows_of(source: Any) -> object:
    """Return the rows that a cursor has received, and leave them there for the app."""
    if not hasattr(type(source), "rowcount"):
        return source
    if getattr(source, "name", None) or getattr(source, "server_side", False):
        raise LookupError("the rows are still on the server")
    if (buffered := getattr(source, "_rows", None)) is not None:
        # SQLAlchemy has already fetched the rows of an asynchronous driver.
        return list(buffered)
    if (result := getattr(source, "pgresult", None)) is not None:
        columns = range(result.nfields)
        return [[result.get_value(row, at) for at in columns] for row in range(result.ntuples)]
    if not (source.description and source.rowcount > 0):
        return []
    try:
        return source.fetchall()
    finally:
        source.scroll(0, "absolute")
