"""One handler's use of its step's connection, in which commits and rollbacks act on savepoints."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any, Final, TypeVar

import psycopg
from psycopg.sql import Identifier

from raytx.actors.runtime.databases.constraints import Deferrables
from raytx.actors.runtime.databases.errors import RERUN_STATES, database_error
from raytx.actors.runtime.databases.session_state import KEEP_LOCKS, Mentions
from raytx.orchestrator.storage.postgres.app_savepoints import Borrower, SharedSavepoints
from raytx.orchestrator.storage.postgres.app_transaction import MUST_NOT_END, guarded
from raytx.orchestrator.storage.postgres.link import Link

T = TypeVar("T")

LOAN: Final[ContextVar[Loan | None]] = ContextVar("raytx_loan", default=None)
HAS_RETURNED: Final = (
    "the handler that received this connection has returned: do not keep a session, a connection "
    "or their engine, and await the tasks that use them"
)


@dataclass(eq=False)
class Loan:
    """What the adapters of the drivers and ORMs share while a handler runs.

    Attributes:
        mentions: None for a `SqlService`, whose steps leave nothing to a later decision.
        isolation: the level of the transaction, in lower case.
        plain: the borrower behind a psycopg connection; None while an ORM is using that connection.
        callbacks: the functions to call after the flow's commit.
        failure: an error that fails the step, even if the handler has caught it.
        postponed: the borrower whose `copy` or `stream` has not sent its statement yet.
        orm: the handler's `StepSessions`, once it has used SQLAlchemy.
    """

    link: Link
    savepoints: SharedSavepoints
    mentions: Mentions | None = None
    deferrables: Deferrables = field(default_factory=Deferrables)
    isolation: str = "read committed"
    is_pooled: bool = False
    warn: Callable[[str], None] | None = None
    plain: Borrower | None = None
    callbacks: list[Callable[[], object]] = field(default_factory=list)
    failure: Exception | None = None
    orm: Any = None
    postponed: Borrower | None = None
    is_query: bool = False
    has_ended: bool = False
    is_sending: bool = False

    def run(self, handler: Callable[[], T], keeps: Callable[[T], bool]) -> T:
        """Call the handler. Afterwards, the caller must keep or undo the step."""
        token = LOAN.set(self)
        try:
            result = handler()
            if self.orm and not self.failure and keeps(result):
                self.link.call(partial(self.orm.finish, result))
        except Exception:
            if self.failure is None:
                raise
        finally:
            # Closing the sessions must send nothing.
            self.has_ended = True
            if self.orm:
                self.link.call(self.orm.close)
            LOAN.reset(token)
        if self.failure is not None:
            raise self.failure
        return result

    def current(self) -> SharedSavepoints:
        if self.has_ended:
            raise RuntimeError(HAS_RETURNED)
        return self.savepoints

    def send(
        self, borrower: Borrower | None, method: Callable[..., T], /, *values: Any, **options: Any
    ) -> T:
        """Call a cursor's method that sends one of the app's statements."""
        if borrower is not None:
            self.current().use(borrower)
        self.postponed = borrower if getattr(method, "__name__", "") in ("copy", "stream") else None
        locks = self.mentions and values and self.mentions.note(*values[:2])
        self.is_sending = True
        try:
            result = method(*values, **options)
        except BaseException as error:
            self.link.may_have_failed = True
            # The app's own retry would stay in the same transaction, where it cannot succeed.
            if self.mentions and (cause := database_error(error)):
                self.failure = cause if cause.sqlstate in RERUN_STATES else self.failure
            raise
        finally:
            self.is_sending = False
        if locks:
            self.link.rows(KEEP_LOCKS)
        return result

    def commit(self, borrower: Borrower, execute: Callable[[str], object]) -> None:
        """End a borrower's transaction. As at a real commit, a violated key rolls it back."""
        savepoints = self.current()
        if self.mentions and savepoints.is_only_user(borrower):
            is_changed = self.mentions.sets_constraints
            self.is_sending = True
            try:
                for check in self.deferrables.key_checks(self.link, is_timing_changed=is_changed):
                    execute(check)
            except Exception:
                self.link.may_have_failed = True
                savepoints.rollback(borrower)
                raise
            finally:
                self.is_sending = False
        savepoints.commit(borrower)

    @contextmanager
    def for_orm(self) -> Iterator[None]:
        """Leave the transactions on the psycopg connection to an ORM."""
        plain, self.plain = self.plain, None
        try:
            yield
        finally:
            self.plain = plain


class PlainConnection:
    """The methods that a psycopg connection has in place of its own while a handler runs."""

    def __init__(self, loan: Loan, driver: psycopg.Connection[Any]) -> None:
        self._loan, self._driver = loan, driver
        # Whether the app's code believes that no transaction is open, and how many blocks are.
        self._is_idle, self._blocks = True, 0

    def lend(self, handler: Callable[[Any], T]) -> T:
        self._loan.plain = Borrower()
        with guarded(self._driver) as driver:
            vars(driver).update(
                commit=self.commit,
                rollback=self.rollback,
                close=self.rollback,
                transaction=self.transaction,
                cursor_factory=watched(vars(driver)["cursor_factory"]),
                raytx_send=self.send,
                _start_query=self._start_query,
                # After a handler's own ROLLBACK, psycopg then begins a transaction that never ends.
                _autocommit=not self._loan.is_pooled,
            )
            return handler(driver)

    def send(self, method: Callable[..., T], /, *values: Any, **options: Any) -> T:
        loan = self._loan
        with loan.link.turn():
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
        self._end(self._loan.current().rollback)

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
        if commits:
            self.commit()

    def _start_query(self) -> Any:
        """Every cursor calls this before a statement, even one that the app has built itself."""
        loan, driver = self._loan, self._driver
        if loan.plain and not (loan.is_sending or loan.has_ended or driver.pgconn.pipeline_status):
            borrower, loan.postponed = loan.postponed or loan.plain, None
            loan.savepoints.use(borrower)
        return type(driver)._start_query(driver)  # noqa: SLF001 - psycopg has no public hook

    def _end(self, end: Callable[[Borrower], None]) -> None:
        loan = self._loan
        if loan.plain is None or self._blocks:
            raise psycopg.ProgrammingError(f"an atomic block {MUST_NOT_END}")
        with loan.link.turn():
            loan.current().claim_step(loan.plain)
            try:
                end(loan.plain)
            finally:
                self._is_idle = True
                # The next statement may come from a cursor that is not watched.
                loan.savepoints.use(loan.plain)


@cache
def watched(kind: Any) -> Any:
    """Return a class of psycopg cursors whose statements pass through the `PlainConnection`."""

    def through_loan(name: str) -> Callable[..., Any]:
        def method(cursor: Any, /, *values: Any, **options: Any) -> Any:
            own = partial(getattr(kind, name), cursor, *values, **options)
            send = getattr(cursor.connection, "raytx_send", None)
            # The other two methods return before their statement has run.
            shown = values if name.startswith("execute") else ()
            return send(lambda *_: own(), *shown) if send else own()

        return method

    names = ("execute", "executemany", "copy", "stream")
    return type(kind.__name__, (kind,), {name: through_loan(name) for name in names})
