"""Runs the transactions of several borrowers in one handler's database transaction.

An ORM believes that each of its connections has a transaction of its own. Here they share one
stack of savepoints, and a rollback to a savepoint undoes everything above it. Each savepoint
therefore holds the statements of only one borrower. A rollback that would undo another borrower's
writes fails the handler instead.

A borrower that has called a volatile function counts as a writer, because a query may write there.
"""

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from ..app_errors import QuickStack, UnsupportedCodeError
from ..drivers.psycopg_names import DatabaseError, TransactionStatus
from ..link import Link

# A transaction or savepoint gets an id when it or a savepoint in it first writes, and locks that id
# until it ends. The innermost savepoint has therefore written if every level holds such a lock.
_LEVELS_WITH_WRITES: Final = (
    "SELECT count(*) FROM pg_locks WHERE locktype = 'transactionid' AND pid = pg_backend_pid()"
)
_ONE_TRANSACTION: Final = (
    "All sessions and connections of a handler share one database transaction: commit or close "
    "each one before another one writes"
)
_DIVISION_BY_ZERO: Final = "22012"
_STATEMENTS_MAX: Final = 1_000
_numbers: Final = itertools.count(1)


@dataclass(slots=True, eq=False)
class Borrower:
    """One connection of an ORM.

    Attributes:
        nested: the borrower's own savepoints by name, oldest first. Each has a number that is
            higher than the numbers of all real savepoints from before it.
        has_failed: whether a statement has failed, and was undone so that others can go on.
        is_open: whether the app's code has begun a transaction.
        is_bound: whether it would share the connection of the handler's `db` without raytx.
        has_snapshot: whether the transaction would have a snapshot without raytx.
        has_sound_keys: whether no deferred key was violated before the transaction's first write.
        only_inserts: whether the transaction has changed no existing row.
        is_overtaken: whether it has given up the mutex, although it has writes or a snapshot.
        queries: the transaction's statements, or None if any of them is more than a query.
        statements: all of its statements, or None if they are unknown or too many.
        origin: the stack of the first statement that was more than a query.
    """

    nested: dict[str, int] = field(default_factory=dict)
    has_failed: bool = False
    is_open: bool = False
    is_read_only: bool = False
    is_bound: bool = False
    has_snapshot: bool = False
    has_sound_keys: bool = False
    only_inserts: bool = True
    is_overtaken: bool = False
    queries: set[str] | None = field(default_factory=set)
    statements: set[str] | None = field(default_factory=set)
    origin: QuickStack = field(default_factory=list)

    def remember(self, statement: object) -> None:
        known = self.statements
        if isinstance(statement, str) and known is not None and len(known) < _STATEMENTS_MAX:
            known.add(statement)
        else:
            self.statements = None

    def end(self) -> None:
        self.is_open = False
        self.is_read_only = False
        self.has_snapshot = False
        self.has_sound_keys = False
        self.queries = set()
        self.only_inserts = True
        self.is_overtaken = False
        self.statements = set()


@dataclass(slots=True)
class _Savepoint:
    number: int
    # None once the borrower has committed.
    owner: Borrower | None
    # The name of the step's own savepoint, which the first borrower shares. It is never released.
    of_step: str = ""
    # Whether it may also hold statements of another borrower.
    is_mixed: bool = False

    def __str__(self) -> str:
        return self.of_step or f"raytx_orm_{self.number}"


class SharedSavepoints:
    """The savepoints of one handler's borrowers. Methods may raise `psycopg.Error`.

    `levels` counts the database transaction and the savepoints that are open already. `step` may
    name the newest of them, if nothing has happened since it was set.

    Attributes:
        conflict: set once a rollback would have undone the writes of another borrower.
        undos: counts the rollbacks, each of which may have changed the session's settings.
        only_reads: tells whether some queries are sure to write nothing.
    """

    def __init__(self, link: Link, levels: int = 2, step: str = "") -> None:
        self._link = link
        self._levels = levels
        self._step = step
        self._stack: list[_Savepoint] = []
        self._abandoned: list[Borrower] = []
        self.conflict: UnsupportedCodeError | None = None
        self.undos = 0
        self.only_reads: Callable[[set[str]], bool] = lambda _: False

    def claim_step(self, borrower: Borrower) -> None:
        """Give the step's savepoint to the first borrower, which saves two round trips."""
        if self._step:
            self._stack.append(_Savepoint(next(_numbers), borrower, self._step))
            self._step = ""

    def abandon(self, borrower: Borrower) -> None:
        """Roll a borrower back before the next statement."""
        self._abandoned.append(borrower)

    def bypass(self, borrower: Borrower) -> None:
        """Note that a borrower will send a statement before which no savepoint can be set."""
        self._step = ""
        if self._stack and self._stack[-1].owner is not borrower:
            self._stack[-1].is_mixed = True

    @contextmanager
    def inside(self, savepoint: str) -> Iterator[None]:
        """Keep all borrowers within a savepoint that the driver has just set, and will end."""
        before = self._stack, self._levels, self._step
        self._levels = self._depth() + 1
        self._stack = []
        self._step = savepoint
        try:
            yield
        finally:
            self._stack, self._levels, self._step = before

    def has_failed(self, borrower: Borrower) -> bool:
        """Set the borrower's failure aside, then return whether anything has failed."""
        self._set_failure_aside(borrower)
        return borrower.has_failed or self._has_failed()

    def has_other_writers(self, borrower: Borrower) -> bool:
        return any(savepoint.owner not in (None, borrower) for savepoint in self._stack)

    def can_check_keys(self, borrower: Borrower) -> bool:
        """Whether a borrower can commit, and any violated key would be its own fault."""
        owners = [savepoint.owner for savepoint in self._stack if savepoint.owner]
        if borrower not in owners or self._has_failed():
            return False
        return set(owners[owners.index(borrower) if borrower.has_sound_keys else 0 :]) == {borrower}

    def has_written(self, borrower: Borrower) -> bool:
        """Whether a borrower has written or locked rows that it could still commit."""
        if self._has_failed() or all(savepoint.owner is not borrower for savepoint in self._stack):
            return False
        at = [savepoint.owner for savepoint in self._stack].index(borrower)
        depth = self._depth() - len(self._stack[at + 1 :])
        return int(self._link.rows(_LEVELS_WITH_WRITES)[0][0]) >= depth

    def open_writers(self) -> set[Borrower]:
        return set(filter(self.has_written, {one.owner for one in self._stack if one.owner}))

    def has_changes(self, borrower: Borrower) -> bool:
        """Like `has_written`, but a borrower that has only locked rows has none."""
        queries = borrower.queries
        return self.has_written(borrower) and (queries is None or not self.only_reads(queries))

    def left_with_changes(self) -> list[Borrower]:
        """Return the borrowers with changes that they have neither committed nor given up."""
        self._check_conflict()
        owners = dict.fromkeys(one.owner for one in self._stack)
        return [one for one in owners if one and self.has_changes(one)]

    def leave_readers(self) -> None:
        """Prepare for a write of raytx's own, which must not make a reader look like a writer."""
        self._drop_unwritten(unless_of=None)
        self._step = ""

    def use(self, borrower: Borrower, prepare: Callable[[], None] | None = None) -> None:
        """Attribute the statements that follow to a borrower. `prepare` may send some first."""
        self._check_borrower(borrower)
        if prepare:
            prepare()
        self.claim_step(borrower)
        if self._has_failed():
            return
        self._drop_unwritten(unless_of=borrower)
        newest = next(reversed(borrower.nested.values()), 0)
        top = self._stack[-1] if self._stack else None
        if top is None or top.owner is not borrower or top.number < newest:
            savepoint = _Savepoint(next(_numbers), borrower)
            self._link.rows(f"SAVEPOINT {savepoint}")
            self._stack.append(savepoint)

    def begin_nested(self, borrower: Borrower, name: str) -> None:
        self._check_borrower(borrower)
        self._check_usable()
        borrower.nested[name] = next(_numbers)

    def commit(self, borrower: Borrower, name: str | None = None) -> None:
        """End a borrower's transaction, or the nested one with this name, and keep its writes."""
        self._check_borrower(borrower)
        self._check_usable()
        _end_nested(borrower, name)
        if name is None:
            borrower.end()
            for savepoint in self._stack:
                if savepoint.owner is borrower:
                    savepoint.owner = None
        while self._is_top_redundant():
            self._release_top()

    def rollback(self, borrower: Borrower, name: str | None = None) -> None:
        """End a borrower's transaction, or the nested one with this name, and undo its writes."""
        since = _end_nested(borrower, name)
        borrower.has_failed = False
        queries = borrower.queries
        if borrower.is_overtaken and queries is None:
            # Others may have read its rows.
            self._note_conflict()
        if name is None:
            borrower.end()
        self._set_failure_aside(borrower)
        if any(savepoint.is_mixed for savepoint in self._stack) and not self._has_failed():
            self._drop_unwritten(unless_of=None)
        own = [
            savepoint
            for savepoint in self._stack
            if savepoint.owner is borrower and savepoint.number > since
        ]
        if own and not self.conflict:
            self._undo_own(borrower, own, queries, ends=name is None)

    def discard_open(self) -> bool:
        """Roll back the borrowers that have not committed; return whether any had written."""
        self._check_usable()
        self._drop_unwritten(unless_of=None)
        owners = [savepoint.owner for savepoint in self._stack if savepoint.owner]
        if any(savepoint.owner is None for savepoint in self._stack[-len(owners) :]):
            return False
        for savepoint in self._stack[-len(owners) :]:
            savepoint.owner = owners[0]
        if owners:
            self.rollback(owners[0])
        return bool(owners)

    def finish(self) -> None:
        """Check that no write of the handler is lost, and that none is kept without a commit."""
        self._check_usable()
        self._drop_unwritten(unless_of=None)
        if any(savepoint.owner for savepoint in self._stack):
            raise UnsupportedCodeError(
                "a second session or connection has written or locked rows, but was neither "
                f"committed nor closed. {_ONE_TRANSACTION}"
            )

    def _undo_own(
        self, borrower: Borrower, own: list[_Savepoint], queries: set[str] | None, *, ends: bool
    ) -> None:
        if not self._has_failed():
            self._drop_unwritten(unless_of=borrower)
        if self._stack[-len(own) :] == own and not any(savepoint.is_mixed for savepoint in own):
            self._undo(len(own))
            return
        while self._stack[-1] in own and not self._stack[-1].is_mixed:
            self._undo(1)
        if queries is None or self._has_failed() or not self.only_reads(queries):
            self._note_conflict()
        elif ends:
            # It has only locked rows, and may keep them.
            for savepoint in own:
                savepoint.owner = None

    def _undo(self, count: int) -> None:
        first = self._stack[-count]
        self._link.rows(f"ROLLBACK TO {first}; {'' if first.of_step else f'RELEASE {first}'}")
        self._step = first.of_step
        self.undos += 1
        del self._stack[-count:]

    def _set_failure_aside(self, borrower: Borrower) -> None:
        """Undo another borrower's failed savepoint, which would fail everybody's statements."""
        top = self._stack[-1] if self._stack else None
        if top and top.owner and top.owner is not borrower and self._has_failed():
            top.owner.has_failed = True
            if top.is_mixed:
                self._note_conflict()
            self._undo(1)

    def _check_borrower(self, borrower: Borrower) -> None:
        self._set_failure_aside(borrower)
        self._check_conflict()
        if borrower.has_failed and not self._has_failed():
            # Fail the transaction again, so that the app gets the usual error from its own driver.
            borrower.has_failed = False
            self.use(borrower)
            try:
                self._link.rows("SELECT 1 / 0")
            except DatabaseError as error:
                if error.sqlstate != _DIVISION_BY_ZERO:
                    raise

    def _depth(self) -> int:
        return self._levels + sum(not savepoint.of_step for savepoint in self._stack)

    def _is_top_redundant(self) -> bool:
        """Return whether no rollback can go to the newest savepoint."""
        if len(self._stack) <= 1:
            return bool(self._stack) and self._stack[0].owner is None
        below, top = self._stack[-2:]
        nested = top.owner.nested.values() if top.owner else ()
        is_nested = any(below.number < at < top.number for at in nested)
        return below.owner is top.owner and not (is_nested or (top.owner and top.is_mixed))

    def _drop_unwritten(self, unless_of: Borrower | None) -> None:
        while self._stack and (unless_of is None or self._stack[-1].owner is not unless_of):
            if int(self._link.rows(_LEVELS_WITH_WRITES)[0][0]) >= self._depth():
                return
            self._release_top()

    def _release_top(self) -> None:
        if not self._stack[-1].of_step:
            self._link.rows(f"RELEASE {self._stack[-1]}")
        self._stack.pop()

    def _check_usable(self) -> None:
        self._check_conflict()
        if self._has_failed():
            # Any statement raises PostgreSQL's own error.
            self._link.rows("SELECT")

    def _check_conflict(self) -> None:
        while self._abandoned:
            self.rollback(self._abandoned.pop())
        if self.conflict:
            raise self.conflict

    def _note_conflict(self) -> None:
        """Report this later, because the handler may be about to fail or refuse anyway."""
        self.conflict = self.conflict or UnsupportedCodeError(
            "a session or connection was rolled back or closed, which would also undo the "
            f"later writes of another one. {_ONE_TRANSACTION}"
        )

    def _has_failed(self) -> bool:
        return self._link.status() is TransactionStatus.INERROR


def _end_nested(borrower: Borrower, name: str | None) -> int:
    """Forget a nested transaction and those in it, and return its number. None stands for all."""
    since = 0 if name is None else borrower.nested[name]
    borrower.nested = {
        savepoint: number for savepoint, number in borrower.nested.items() if number < since
    }
    return since
