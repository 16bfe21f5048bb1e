"""Finds out whether a query on another connection has missed writes of the lent transaction.

The transaction's locks show which tables it has written. The query's plan shows which tables it has
read, also through views and partitions. Of a stored function, only the text can be searched.
"""

# ruff: noqa: S608 - the statements contain only quoted literals and the app's own query

import json
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing
from contextvars import Context
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, Final
from weakref import WeakSet

from ...hazards.rules import Hazard
from ..drivers.driver_errors import database_error, may_pass
from ..drivers.psycopg_names import TransactionStatus
from ..loan import Loan
from ..savepoints.own_sql import literal
from ..settings.session_state import only_reads
from ..statements import Effect, calls_in, is_one_query

# A schema and a name.
_Table = tuple[str, str]

_TABLES: Final = """SELECT current_database()::text, c.oid::text, nspname::text, relname::text
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE relkind IN ('r', 'p') AND"""
_WRITTEN: Final = f"""{_TABLES} txid_current_if_assigned() IS NOT NULL AND c.oid = ANY(ARRAY(
    SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock'))"""
_SUBSCRIBED: Final = f"{_TABLES} c.oid IN (SELECT srrelid FROM pg_subscription_rel)"
_IN_FUNCTIONS: Final = """
SELECT regexp_split_to_table(lower(pg_get_functiondef(oid)), '[^[:alnum:]_]+')
FROM pg_proc WHERE oid >= 16384 AND prokind = 'f' AND lower(proname) IN ({})"""
_DIGEST: Final = """SELECT sum(hash)::text FROM (
    SELECT hashtextextended(raytx_row::text, {seed}) AS hash FROM ({query}\n) raytx_row) hashes"""
_READS_SETTINGS: Final = """SELECT 1 FROM pg_proc WHERE CASE
WHEN oid >= 16384 AND prokind = 'f' AND prorettype <> 'trigger'::regtype
THEN pg_get_functiondef(oid) ~* 'current_setting' END LIMIT 1"""
_STALE: Final = (
    "a handler reads the table {} on a connection that cannot see the flow's writes to it: read "
    "through `db` or the service's `engine`, and in the handler's own thread"
)
_VOLATILE: Final = "SELECT 1 FROM pg_proc WHERE provolatile = 'v' AND lower(proname) IN ({})"
_BUSY_S_MAX: Final = 1.0
_LOCK_MS_MAX: Final = 100
# The loans and links whose threads are no longer checked, because one has waited in vain.
_BLOCKED: Final[WeakSet[object]] = WeakSet()
_READ_ONLY_TRANSACTION: Final = "25006"
_ORDER_BY: Final = re.compile(r"\border\s+by\b", re.IGNORECASE)


@dataclass(frozen=True)
class OutsideRead:
    """A statement that has succeeded on `connection`, a DB-API connection to PostgreSQL."""

    loan: Loan
    connection: Any
    text: str
    parameters: Any

    @cached_property
    def plan(self) -> object:
        ((plan,),) = self.rows(f"EXPLAIN (VERBOSE, FORMAT JSON) {self.text}", self.parameters)
        return json.loads(plan) if isinstance(plan, str) else plan

    @cached_property
    def written_tables(self) -> list[str]:
        """The names of the tables that it has read and the flow has written."""
        if not is_one_query(self.text):
            return []
        written = self.in_flow(lambda: self.loan.link.rows(_WRITTEN))
        if not (written and (tables := self._copies_of(written))):
            return []
        read = self._tables_read()
        calls = ", ".join(map(literal, calls_in(self.text)))
        words = self.rows(_IN_FUNCTIONS.format(calls)) if calls else []
        return sorted(one[1] for one in tables if one in read or [one[1].lower()] in words)

    @cached_property
    def may_read_settings(self) -> bool:
        """Custom settings, such as a tenant's id, cannot be listed, and so cannot be copied."""
        return "current_setting" in str(self.plan) or bool(self.rows(_READS_SETTINGS))

    @cached_property
    def has_same_rows(self) -> bool | None:
        """Whether the loan's connection gives the same rows; None if it cannot run the query."""
        # A write may change nothing but the order of the rows.
        seed = "row_number() OVER ()" if _ORDER_BY.search(self.text) else "0"
        digest = _DIGEST.format(seed=seed, query=self.text.rstrip("; \n"))
        loan = self.loan
        if loan.effects_of(self.text) & (Effect.WRITES | Effect.LOCKS):
            return None
        if self.in_flow(lambda: only_reads(loan.link, {self.text})) is False:
            return None
        repeat = partial(_rows, text=digest, parameters=self.parameters)
        ours = self.in_flow(lambda: self.try_on_lent(repeat) or [])
        return None if ours == [] else ours in (None, self.rows(digest, self.parameters))

    def rows(self, text: str, parameters: Any = None) -> list[list[Any]]:
        return _rows(self.connection, text, parameters)

    def in_flow[T](self, ask: Callable[[], T]) -> T | None:
        """Call a function that uses the lent connection, unless that is unusable."""
        link = self.loan.link

        def exclusively() -> T | None:
            with link.exclusive():
                is_usable = not self.loan.has_ended and link.status() is TransactionStatus.INTRANS
                return ask() if is_usable else None

        return link.call(exclusively) if link.can_call() else None

    def try_on_lent[T](self, query: Callable[[Any], T]) -> T | None:
        """Within `in_flow`, run a query that may fail, and leave the transaction as it was."""
        loan = self.loan
        link = self.loan.link
        link.rows("SAVEPOINT raytx_repeat; SET TRANSACTION READ ONLY")
        # The statement is raytx's own, and belongs to no borrower.
        loan.is_sending = True
        try:
            return query(getattr(link, "real", link.driver))
        except Exception as raised:
            error = database_error(raised)
            if error and may_pass(error) and error.sqlstate != _READ_ONLY_TRANSACTION:
                raise
            # The query writes, or needs the other connection's driver, role or schema.
            return None
        finally:
            loan.is_sending = False
            link.rows("ROLLBACK TO raytx_repeat; RELEASE raytx_repeat")

    def _tables_read(self) -> set[_Table]:
        return set(_tables_in(self.plan))

    def _copies_of(self, written: list[list[str]]) -> set[_Table]:
        """Return those that the other connection has too. An equal name alone proves nothing."""
        names = ", ".join(literal(row[-1]) for row in written)
        theirs = self.rows(f"{_TABLES} relname IN ({names})")
        same = [row for row in theirs if row in written]
        if theirs and not same:
            same = self.rows(_SUBSCRIBED)
        copied = {(schema, name) for _, _, schema, name in same}
        return copied & {(schema, name) for _, _, schema, name in written}


class _ReadOfHandler(OutsideRead):
    """A read in the thread of a service's handler. Checking it must not disturb the handler."""

    @cached_property
    def has_same_rows(self) -> bool | None:
        names = ", ".join(map(literal, calls_in(self.text)))
        if names and self.rows(_VOLATILE.format(names)):
            return None
        try:
            return super().has_same_rows
        except Exception:  # noqa: BLE001 - any driver's error
            return None

    def rows(self, text: str, parameters: Any = None) -> list[list[Any]]:
        """An error in the app's query would otherwise spoil the app's transaction."""
        if self.text.rstrip("; \n") not in text or self.connection.autocommit is True:
            return super().rows(text, parameters)
        with closing(self.connection.cursor()) as cursor:
            cursor.execute("SAVEPOINT raytx_check")
            try:
                return super().rows(text, parameters)
            finally:
                cursor.execute("ROLLBACK TO raytx_check")
                cursor.execute("RELEASE raytx_check")

    def try_on_lent[T](self, query: Callable[[Any], T]) -> T | None:
        def without_waiting(connection: Any) -> T:
            # The other connection may hold the lock itself.
            self.loan.link.rows(f"SET LOCAL lock_timeout = {_LOCK_MS_MAX}")
            return query(connection)

        return super().try_on_lent(without_waiting)


class _ReadBesideHandler(_ReadOfHandler):
    """A read in another thread. The handler may wait for it while it blocks the lent connection."""

    has_same_rows = None

    def in_flow[T](self, ask: Callable[[], T]) -> T | None:
        loan = self.loan
        answer = Future[T | None]()
        has_begun = threading.Event()
        exclusively = super().in_flow

        def unless_given_up() -> T | None:
            driver = loan.link.driver
            if driver and not driver.lock.acquire(timeout=_BUSY_S_MAX):
                _BLOCKED.add(loan)
                return None
            try:
                has_begun.set()
                is_free = not (loan in _BLOCKED or (driver and driver.pgconn.pipeline_status))
                return ask() if is_free else None
            finally:
                if driver:
                    driver.lock.release()

        def wait_for_link() -> None:
            try:
                answer.set_result(exclusively(unless_given_up))
            except Exception as error:  # noqa: BLE001 - the reader raises it
                answer.set_exception(error)
            has_begun.set()

        if loan in _BLOCKED:
            return None
        Context().run(threading.Thread(target=wait_for_link, daemon=True).start)
        if not has_begun.wait(_BUSY_S_MAX):
            _BLOCKED.add(loan)
        return answer.result() if has_begun.is_set() else None


def check_read(loan: Loan, connection: Any, text: str, parameters: Any) -> None:
    """Report a query of a service's handler that may have missed the flow's writes."""
    if not loan.lender.checks_reads or Hazard.STALE_READ in loan.lender.rules.allowed:
        return
    is_beside = not (threading.current_thread() is loan.thread or loan.link.is_on_loop())
    read_class = _ReadBesideHandler if is_beside else _ReadOfHandler
    read = read_class(loan, connection, text, parameters)
    if read.written_tables and not read.has_same_rows:
        loan.meet(Hazard.STALE_READ, _STALE.format(read.written_tables[0]))


def _rows(connection: Any, text: str, parameters: Any = None) -> list[list[Any]]:
    with closing(connection.cursor()) as cursor:
        # pg8000 does not accept None.
        if parameters is None:
            cursor.execute(text)
        else:
            cursor.execute(text, parameters)
        return [list(row) for row in cursor.fetchall()]


def _tables_in(plan: object) -> Iterator[_Table]:
    if isinstance(plan, dict):
        if "Relation Name" in plan:
            yield plan["Schema"], plan["Relation Name"]
        plan = list(plan.values())
    if isinstance(plan, list):
        for part in plan:
            yield from _tables_in(part)
