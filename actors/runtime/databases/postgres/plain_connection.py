"""Lends psycopg's own connection to a handler, with commits that act on savepoints."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from types import MethodType
from typing import Any

import psycopg
from psycopg.sql import Identifier

from raytx.lending.app_errors import UnsupportedCodeError
from raytx.lending.loan import Loan
from raytx.lending.savepoints.app_savepoints import Borrower
from raytx.lending.savepoints.own_sql import MUST_NOT_END
from raytx.lending.statements import Effect
from raytx.storage.postgres.app_transaction import guarded


class PlainConnection:
    """The methods that a psycopg connection has in place of its own while a handler runs."""

    def __init__(self, loan: Loan, driver: psycopg.Connection[Any]) -> None:
        self._loan = loan
        self._driver = driver
        # Whether the app's code believes that no transaction is open, and how many blocks are.
        self._is_idle = True
        self._blocks = 0

    def lend[T](self, handler: Callable[[Any], T]) -> T:
        self._loan.plain = self._loan.add_db(Borrower())
        with guarded(self._driver) as driver:
            vars(driver).update(
                commit=self.commit,
                rollback=self.rollback,
                close=self.rollback,
                transaction=self.transaction,
                tpc_begin=self._loan.refuse_two_phase,
                cursor_factory=watched(vars(driver)["cursor_factory"]),
                server_cursor_factory=watched(vars(driver)["server_cursor_factory"]),
                raytx_send=self.send,
                _start_query=self._start_query,
                # After a handler's own ROLLBACK, psycopg then begins a transaction that never ends.
                _autocommit=not self._loan.is_pooled,
            )
            return handler(driver)

    def send[T](self, method: Callable[..., T], /, *values: Any, **options: Any) -> T:
        loan = self._loan
        with loan.link.exclusive():
            if loan.is_sending:
                return method(*values, **options)
            self._is_idle = False
            return loan.send(loan.plain, method, *values, **options)

    def commit(self) -> None:
        loan = self._loan
        if loan.plain and loan.current().has_failed(loan.plain):
            # So does PostgreSQL's COMMIT.
            self.rollback()
        else:
            self._end(partial(loan.commit, execute=loan.link.rows))

    def rollback(self) -> None:
        self._loan.current()
        self._end(self._loan.rollback)

    @contextmanager
    def transaction(self, *values: Any, **options: Any) -> Iterator[psycopg.Transaction]:
        commits = self._is_idle and self._loan.plain is not None
        block = self.send(partial(type(self._driver).transaction, self._driver, *values, **options))
        self._blocks += 1
        try:
            with block as opened:
                name = Identifier(opened.savepoint_name or "").as_string()
                savepoints = self._loan.savepoints
                with savepoints.inside(name) if self._loan.plain else nullcontext():
                    yield opened
        finally:
            self._blocks -= 1
            self._is_idle = commits
            if self._loan.settings and self._loan.plain and not self._loan.has_ended:
                self._loan.settings.note_undo(self._loan.plain)
        if commits:
            self.commit()

    def _start_query(self) -> Any:
        """Every cursor calls this before a statement, even one that the app has built itself."""
        loan = self._loan
        driver = self._driver
        if loan.plain and not (loan.is_sending or loan.has_ended):
            if loan.postponed is None:
                loan.check_unseen_statement()
            if not driver.pgconn.pipeline_status:
                borrower = loan.postponed or loan.plain
                loan.postponed = None
                borrower.queries = None
                loan.use(borrower)
        return type(driver)._start_query(driver)  # noqa: SLF001 - psycopg has no public hook

    def _end(self, end: Callable[[Borrower], None]) -> None:
        loan = self._loan
        if loan.plain is None or self._blocks:
            raise UnsupportedCodeError(f"an atomic block {MUST_NOT_END}")
        with loan.link.exclusive():
            loan.current().claim_step(loan.plain)
            try:
                end(loan.plain)
            finally:
                self._is_idle = True
                # The next statement may come from a cursor that is not watched.
                loan.use(loan.plain, Effect.NONE)


@cache
def watched(kind: Any) -> Any:
    """Return a class of psycopg cursors whose statements pass through the `PlainConnection`."""

    def through_loan(name: str) -> Callable[..., Any]:
        def method(cursor: Any, /, *values: Any, **options: Any) -> Any:
            own = MethodType(getattr(kind, name), cursor)
            send = getattr(cursor.connection, "raytx_send", None)
            return send(own, *values, **options) if send else own(*values, **options)

        return method

    names = ("execute", "executemany", "copy", "stream")
    return type(kind.__name__, (kind,), {name: through_loan(name) for name in names})
