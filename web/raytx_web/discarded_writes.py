"""Names the tables to which a read request writes, although its transaction is rolled back."""

import traceback
from collections.abc import Callable
from typing import Any, Final

from .envelope import Request
from .footprint import TableCounts, table_counts, tables_changed
from .hazards.rules import Hazard
from .lending.app_errors import whole_stack
from .lending.drivers.psycopg_names import TransactionStatus
from .lending.loan import Loan, SentStatement
from .lending.statements import Effect
from .reports import RequestHazards

_DISCARDED: Final = (
    "{} has written to {}, and raytx discards the writes of such a request: if the flow relies "
    "on them, make them in a POST"
)


class DiscardedWrites:
    """Observes one request. It sends no statement of its own until the request may write."""

    def __init__(self) -> None:
        self._before: TableCounts | None = None
        self._stack = traceback.StackSummary()

    def observe(self, loan: Loan, statement: SentStatement, send: Callable[[], Any]) -> Any:
        if self._before is None and _may_write(loan, statement):
            self._before = table_counts(loan.link)
            self._stack = whole_stack()
        return send()

    def report(self, request: Request, loan: Loan, hazards: RequestHazards) -> None:
        if self._before is None or loan.link.status() is not TransactionStatus.INTRANS:
            return
        if written := tables_changed(self._before.writes, table_counts(loan.link).writes):
            tables = ", ".join(sorted(written))
            text = _DISCARDED.format(request, tables)
            hazards.meet(Hazard.WRITE_IN_GET, tables, text, self._stack)


def _may_write(loan: Loan, statement: SentStatement) -> bool:
    link = loan.link
    effects = statement.effects
    if Effect.QUERIES not in effects or link.status() is not TransactionStatus.INTRANS:
        return False
    return Effect.WRITES in effects or not loan.mentioned.only_reads(link, {statement.text})
