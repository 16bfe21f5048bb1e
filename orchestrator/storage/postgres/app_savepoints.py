"""Runs the transactions of several borrowers in one handler's database transaction.

An ORM believes that each of its connections has a transaction of its own. Here they share one
stack of savepoints, and a rollback to a savepoint undoes everything above it. Each savepoint
therefore holds the statements of only one borrower. A rollback that would undo another borrower's
writes fails the handler instead.
"""

import itertools
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final

import psycopg
from psycopg.pq import TransactionStatus

# A transaction or savepoint gets an id when it or a savepoint in it first writes, and locks that id
# until it ends. The innermost savepoint has therefore written if every level holds such a lock.
_LEVELS_WITH_WRITES: Final = (
    "SELECT count(*) FROM pg_locks WHERE locktype = 'transactionid' AND pid = pg_backend_pid()"
)
# The database transaction, the handler's own savepoint, and those of any earlier steps.
OUTER_LEVELS: Final = ContextVar("raytx_outer_levels", default=2)
_ONE_TRANSACTION: Final = (
    "All sessions and connections of a handler share one database transaction: write through the "
    "one that the handler received"
)
_numbers: Final = itertools.count(1)


@dataclass(slots=True, eq=False)
class Borrower:
    """One connection of an ORM.

    Attributes:
        nested: the borrower's own savepoints by name, oldest first. Each has a number that is
            higher than the numbers of all real savepoints from before it.
    """

    nested: dict[str, int] = field(default_factory=dict)


@dataclass(slots=True)
class _Savepoint:
    number: int
    # None once the borrower has committed.
    owner: Borrower | None

    def __str__(self) -> str:
        return f"raytx_orm_{self.number}"


class SharedSavepoints:
    """The savepoints of one handler's borrowers. Methods may raise `psycopg.Error`."""

    def __init__(self, driver: psycopg.Connection[Any]) -> None:
        self.driver = driver
        self._stack: list[_Savepoint] = []
        self._has_conflict = False

    def use(self, borrower: Borrower) -> None:
        """Attribute the statements that follow to a borrower."""
        self._check_conflict()
        if self._has_failed():
            return
        self._drop_unwritten(unless_of=borrower)
        newest = next(reversed(borrower.nested.values()), 0)
        top = self._stack[-1] if self._stack else None
        if top is None or top.owner is not borrower or top.number < newest:
            savepoint = _Savepoint(next(_numbers), borrower)
            self._run(f"SAVEPOINT {savepoint}")
            self._stack.append(savepoint)

    def begin_nested(self, borrower: Borrower, name: str) -> None:
        self._check_usable()
        borrower.nested[name] = next(_numbers)

    def commit(self, borrower: Borrower, name: str | None = None) -> None:
        """End a borrower's transaction, or the nested one with this name, and keep its writes."""
        self._check_usable()
        _end_nested(borrower, name)
        if name is None:
            for savepoint in self._stack:
                if savepoint.owner is borrower:
                    savepoint.owner = None
        while self._is_top_redundant():
            self._release_top()

    def rollback(self, borrower: Borrower, name: str | None = None) -> None:
        """End a borrower's transaction, or the nested one with this name, and undo its writes."""
        since = _end_nested(borrower, name)
        own = [one for one in self._stack if one.owner is borrower and one.number > since]
        if not own or self._has_conflict:
            return
        if not self._has_failed():
            self._drop_unwritten(unless_of=borrower)
        if self._stack[-len(own) :] != own:
            # Report this later, because the handler may be about to fail or refuse anyway.
            self._has_conflict = True
            return
        self._run(f"ROLLBACK TO {own[0]}; RELEASE {own[0]}")
        del self._stack[-len(own) :]

    def finish(self) -> None:
        """Check that no write of the handler is lost, and that none is kept without a commit."""
        self._check_usable()
        self._drop_unwritten(unless_of=None)
        if any(savepoint.owner for savepoint in self._stack):
            raise psycopg.ProgrammingError(
                "a second session or connection has written or locked rows, but was neither "
                f"committed nor closed. {_ONE_TRANSACTION}"
            )

    def _is_top_redundant(self) -> bool:
        """Return whether no rollback can go to the newest savepoint."""
        if len(self._stack) <= 1:
            return bool(self._stack) and self._stack[0].owner is None
        below, top = self._stack[-2:]
        nested = top.owner.nested.values() if top.owner else ()
        return below.owner is top.owner and not any(below.number < at < top.number for at in nested)

    def _drop_unwritten(self, unless_of: Borrower | None) -> None:
        while self._stack and (unless_of is None or self._stack[-1].owner is not unless_of):
            if int(self._run(_LEVELS_WITH_WRITES)) >= OUTER_LEVELS.get() + len(self._stack):
                return
            self._release_top()

    def _release_top(self) -> None:
        self._run(f"RELEASE {self._stack[-1]}")
        self._stack.pop()

    def _check_usable(self) -> None:
        self._check_conflict()
        if self._has_failed():
            # Any statement raises PostgreSQL's own error.
            self._run("SELECT")

    def _check_conflict(self) -> None:
        if self._has_conflict:
            raise psycopg.ProgrammingError(
                "a session or connection was rolled back or closed, which would also undo the "
                f"later writes of another one. {_ONE_TRANSACTION}"
            )

    def _has_failed(self) -> bool:
        return self.driver.pgconn.transaction_status == TransactionStatus.INERROR

    def _run(self, statements: Any) -> bytes:
        """Return the first value of the result, whatever row factory the handler has set."""
        result = psycopg.Cursor(self.driver).execute(statements, prepare=False).pgresult
        return (result.get_value(0, 0) if result and result.nfields else None) or b""


def _end_nested(borrower: Borrower, name: str | None) -> int:
    """Forget a nested transaction and those in it, and return its number. None stands for all."""
    since = 0 if name is None else borrower.nested[name]
    borrower.nested = {one: number for one, number in borrower.nested.items() if number < since}
    return since
