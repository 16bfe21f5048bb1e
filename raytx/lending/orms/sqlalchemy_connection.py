"""What SQLAlchemy, or Django in a request, gets when it asks for a new connection of its driver."""

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any, Final, Self

from ..concurrency.mutex import TransactionMutex
from ..drivers.proxies import AsyncDriver, CursorProxy, DriverBlock, Proxy
from ..drivers.psycopg_names import TransactionStatus
from ..loan import Loan
from ..savepoints.app_savepoints import Borrower
from ..savepoints.own_sql import ISOLATION_LEVELS, MUST_NOT_END
from ..statements import Effect, effects_of, statement_in, text_of

# The properties of a transaction, which the drivers set by an attribute or by a `set_` method.
_PROPERTIES: Final = ("autocommit", "isolation_level", "read_only", "readonly", "deferrable")
_PSYCOPG2_LEVELS: Final = {0: "autocommit", 2: "repeatable read", 3: "serializable"}
_NESTING: Final = re.compile(r"(RELEASE |ROLLBACK TO |)SAVEPOINT (sa_savepoint_\d+)")
_CREATING: Final = threading.Lock()
_OTHER_DATABASE: Final = (
    "the app writes through an engine or alias whose database has another name than the first one "
    "that Join has received: give Join only the primary, followed by its replicas"
)
_SESSIONS_COMMIT: Final = "commit of a bound session"


class LentConnection(Proxy):
    """The step's connection, with a transaction of its own that consists of savepoints.

    `only_reads` says that it stands for a database with another name, which may be no replica.
    """

    loan: Loan
    borrower: Borrower

    def __init__(
        self, loan: Loan, real: Any, *, autocommit: bool = False, only_reads: bool = False
    ) -> None:
        loan.current()
        super().__init__(real, loan=loan, borrower=Borrower(), autocommit=autocommit)
        vars(self).update(_level="", _mutex=mutex_of(loan), _blocks=0, _is_in_session=bool)
        vars(self).update(_only_reads=only_reads)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("set_") and name[4:] in _PROPERTIES:
            return lambda value: setattr(self, name[4:], value)
        found = getattr(self._real, name)
        if name in ("pipeline", "run_async"):
            self._use()
        if name == "run_async":
            return lambda function: found(lambda real: function(AsyncDriver(real, lent=self)))
        if name in ("_connection", "driver_connection"):
            return AsyncDriver(found, lent=self)
        if name == "tpc_begin":
            return self.loan.refuse_two_phase
        if name == "set_session":
            return self._set_session
        return partial(DriverBlock, self) if name == "transaction" else found

    def __setattr__(self, name: str, value: Any) -> None:
        if name not in _PROPERTIES:
            setattr(self._real, name, value)
            return
        vars(self)[name] = value
        if name == "isolation_level" and value is not None:
            level = getattr(value, "name", None) or _PSYCOPG2_LEVELS.get(value, str(value))
            level = level.lower().replace("_", " ")
            vars(self).update(_level=level, autocommit=level == "autocommit")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_class: object, *_: object) -> None:
        if error_class:
            self.rollback()
        else:
            self.commit()

    def cursor(self, *values: Any, **options: Any) -> CursorProxy:
        self.loan.current()
        cursor = self._real.cursor(*values, **options)
        if getattr(cursor, "name", None) or getattr(cursor, "server_side", False):
            return _ServerCursor(cursor, connection=self)
        return CursorProxy(cursor, send=self.send, connection=self)

    def execute(self, *values: Any, **options: Any) -> CursorProxy:
        cursor = self.cursor()
        cursor.execute(*values, **options)
        return cursor

    def commit(self) -> None:
        loan = self.loan
        with self._ending():
            if loan.lender.rolls_back_failed_commits and loan.current().has_failed(self.borrower):
                loan.rollback(self.borrower)
            else:
                loan.commit(self.borrower, self._execute)

    def rollback(self) -> None:
        if self.loan.has_ended:
            return
        with self._ending():
            if _SESSIONS_COMMIT in self.borrower.nested and self._is_in_session():
                self.loan.rollback(self.borrower, _SESSIONS_COMMIT)
                self.loan.commit(self.borrower, self._execute)
            else:
                self.loan.rollback(self.borrower)

    def close(self) -> None:
        """Send nothing, because the garbage collector may call this during another statement."""
        self.loan.savepoints.abandon(self.borrower)
        self.loan.closed.append(self.borrower)
        self._mutex.forget(self.borrower)

    terminate = close

    def note_commit(self, is_in_session: Callable[[], bool]) -> None:
        """Keep the writes so far from any rollback that happens while `is_in_session` holds."""
        vars(self).update(_is_in_session=is_in_session)
        with self.loan.link.exclusive():
            self.borrower.nested.pop(_SESSIONS_COMMIT, None)
            self.loan.current().begin_nested(self.borrower, _SESSIONS_COMMIT)

    def send(self, method: Callable[..., Any], /, *values: Any, **options: Any) -> Any:
        commits = self.autocommit and not self._blocks
        return self._send(commits, method, *values, **options)

    def send_alone(self, method: Callable[..., Any], /, *values: Any, **options: Any) -> Any:
        """Send a statement that commits by itself, unless a transaction is open."""
        return self._send(not self.borrower.is_open, method, *values, **options)

    def begin_block(
        self, nested: str | None, *, isolation: str = "", readonly: bool = False, **_: object
    ) -> None:
        self._mutex.take(self.borrower)
        with self.loan.link.exclusive():
            self._check((isolation or self._level).replace("_", " "))
            if nested:
                self.loan.current().begin_nested(self.borrower, nested)
            else:
                self.borrower.is_open = True
                self.borrower.is_read_only = readonly
            self.loan.use(self.borrower)
        vars(self)["_blocks"] += 1

    def end_block(self, nested: str | None, *, keeps: bool) -> None:
        vars(self)["_blocks"] -= 1
        loan = self.loan
        borrower = self.borrower
        if nested is None:
            with loan.link.exclusive():
                # PostgreSQL's COMMIT rolls a failed transaction back.
                keeps = keeps and not loan.current().has_failed(borrower)
            if keeps:
                self.commit()
            else:
                self.rollback()
        elif keeps or not loan.has_ended:
            with loan.link.exclusive():
                if keeps:
                    loan.current().commit(borrower, nested)
                else:
                    loan.rollback(borrower, nested)

    def bypass(self) -> None:
        """Prepare for statements that do not pass through `send`, without waiting."""
        loan = self.loan
        self.borrower.queries = None
        self.borrower.statements = None
        can_send = loan.link.driver is not None and not loan.is_sending
        if can_send:
            loan.use(self.borrower)
        else:
            loan.current().bypass(self.borrower)

    def _set_session(self, isolation_level: object = None, *values: Any, **options: Any) -> None:
        given = dict(zip(("readonly", "deferrable", "autocommit"), values, strict=False))
        for name, value in {"isolation_level": isolation_level, **given, **options}.items():
            if value is not None:
                setattr(self, name, value)

    def _use(self) -> None:
        self._mutex.take(self.borrower)
        with self.loan.link.exclusive():
            self.loan.use(self.borrower)

    def _send(
        self,
        commits: bool,  # noqa: FBT001 - the keywords belong to the driver
        method: Callable[..., Any],
        /,
        *values: Any,
        **options: Any,
    ) -> Any:
        loan = self.loan
        borrower = self.borrower
        text = text_of(statement_in(values, options))
        effects = loan.effects_of(text)
        if self._only_reads and Effect.WRITES in effects and Effect.NESTS not in effects:
            loan.refuse(_OTHER_DATABASE)
        self._mutex.take(borrower, locks=Effect.LOCKS in effects)
        with self._ending() if commits else loan.link.exclusive():
            savepoints = loan.current()
            self._check(self._level)
            if not commits and (vars(self).get("read_only") or vars(self).get("readonly")):
                borrower.is_read_only = True
            found = _NESTING.fullmatch(text)
            # For an unknown savepoint, the server raises the error that the app would get anyway.
            if found and (not found[1] or found[2] in borrower.nested):
                ends = {"RELEASE ": savepoints.commit, "ROLLBACK TO ": loan.rollback}
                borrower.is_open = True
                return ends.get(found[1], savepoints.begin_nested)(borrower, found[2])
            try:
                result = loan.send(borrower, method, *values, **options)
            except Exception:
                if commits:
                    loan.rollback(borrower)
                raise
            if commits:
                loan.commit(borrower, self._execute)
            return result

    @contextmanager
    def _ending(self) -> Iterator[None]:
        """Use the connection, and release the mutex if that has ended the transaction."""
        with self.loan.link.exclusive():
            try:
                yield
            finally:
                if not self.borrower.is_open:
                    self._mutex.end(self.borrower)

    def _check(self, level: str) -> None:
        if self.loan.link.status() is TransactionStatus.IDLE:
            raise self.loan.lender.misuse(MUST_NOT_END)
        actual = self.loan.isolation
        if level in ISOLATION_LEVELS[ISOLATION_LEVELS.index(actual) + 1 :]:
            wanted = level.upper()
            advice = self.loan.lender.isolation_advice.format(wanted)
            self.loan.refuse(
                f"the code asks for {wanted}, but the step's transaction is {actual.upper()}: "
                f"{advice}"
            )

    def _execute(self, statement: str) -> None:
        """Run a statement whose error the app may catch, and so must come from its own driver."""
        with closing(self._real.cursor()) as cursor:
            cursor.execute(statement)


class _ServerCursor(CursorProxy):
    """A cursor whose fetches are statements too."""

    def __getattr__(self, name: str) -> Any:
        found = super().__getattr__(name)
        return partial(self._fetch, name) if name.startswith("fetch") or name == "close" else found

    def send(self, method: Callable[..., Any], /, *values: Any, **options: Any) -> Any:
        lent = self.connection
        cursor = self._real
        if lent.loan.link.driver is None and getattr(cursor, "name", None):
            # psycopg2 does not know of the transaction, so it allows only a cursor WITH HOLD. Such
            # a cursor cannot lock rows.
            cursor.withhold = True
            if values and Effect.LOCKS in effects_of(text_of(values[0])):
                real = vars(self)["_real"] = cursor.connection.cursor(cursor_factory=type(cursor))
                method = getattr(real, method.__name__)
        return lent.send(method, *values, **options)

    def _fetch(self, name: str, /, *values: Any, **options: Any) -> Any:
        loan = self.connection.loan
        with loan.link.exclusive():
            if loan.settings and name != "close" and not loan.has_ended:
                loan.settings.enter(self.connection.borrower)
            return getattr(self._real, name)(*values, **options)


def mutex_of(loan: Loan) -> TransactionMutex:
    with _CREATING:
        mutex: TransactionMutex = loan.mutex or TransactionMutex(loan)
        loan.mutex = mutex
    return mutex
