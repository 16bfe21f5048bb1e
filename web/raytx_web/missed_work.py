"""Notices a request that reads a table before an earlier request's postponed work has changed it.

Without raytx, deferred triggers and `on_commit` callbacks run before the next request. In a flow,
they wait for the flow's end. A callback's statements are therefore seen only after the commit, when
it is too late to refuse. If the text of a trigger suggests a write, firing it on trial decides.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple

from .database import Connection
from .envelope import Request
from .footprint import table_counts, tables_changed
from .hazards.rules import Hazard
from .lending.drivers.psycopg_names import DatabaseError, TransactionStatus
from .lending.watched_threads import LISTENER
from .reports import RequestHazards

# The deferred triggers of the written tables, each with the code that it may run.
_PENDING: Final = """
WITH RECURSIVE code(name, oid) AS (
    SELECT tgname, tgfoid FROM pg_trigger JOIN pg_locks ON relation = tgrelid
    WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock'
        AND tginitdeferred AND NOT tgisinternal AND tgenabled <> 'D' AND tgname !~ '^raytx'
    UNION SELECT name, callee.oid FROM code JOIN pg_proc caller USING (oid) JOIN pg_proc callee
        ON callee.oid >= 16384 AND strpos(lower(caller.prosrc), lower(callee.proname) || '(') > 0
) SELECT name, prosrc FROM code JOIN pg_proc USING (oid)"""
_WRITTEN_TABLE: Final = re.compile(
    r'\b(?:insert\s+into|update|delete\s+from|merge\s+into)\s+(?:only\s+)?(?:[\w"]+\.)?"?(\w+)'
)
_MISSED: Final = (
    "{} has read the table {} without the changes of an earlier request's {}, which runs only when "
    "the flow commits: do that work in the request itself, or read the table after the commit"
)


class _LaterRequest(NamedTuple):
    """`callbacks` counts those that were being held when it read the `tables`."""

    request: str
    callbacks: int
    tables: set[str]


class MissedWork:
    """The requests of one transaction. It costs nothing unless some work is being postponed."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._warnings = connection.warnings
        self._later: list[_LaterRequest] = []

    @contextmanager
    def checking(self, request: Request, hazards: RequestHazards) -> Iterator[None]:
        """Surround a request that is not the transaction's first."""
        connection = self._connection
        link = self._connection.link
        callbacks = len(connection.callbacks)
        triggers = link.rows(_PENDING) if connection.postpones_triggers else []
        before = table_counts(link) if callbacks or triggers else None
        yield
        if before is None or link.status() is not TransactionStatus.INTRANS:
            return
        read = tables_changed(before.reads, table_counts(link).reads)
        self._later.append(_LaterRequest(str(request), callbacks, read))
        for name, code in triggers:
            if suspects := read.intersection(_WRITTEN_TABLE.findall(code.lower())):
                self._try_triggers(f"deferred trigger {name}", suspects, hazards)

    def note_undo(self) -> None:
        """Forget dropped callbacks, but keep the reads: the flow has seen their answers."""
        held = len(self._connection.callbacks)
        self._later = [one._replace(callbacks=min(one.callbacks, held)) for one in self._later]

    def callbacks(self) -> list[Callable[[], object]]:
        """Return the transaction's callbacks, of which some now report their writes."""
        return [
            partial(self._listen, later, callback)
            if (later := [one for one in self._later if one.callbacks > at])
            else callback
            for at, callback in enumerate(self._connection.callbacks)
        ]

    def _try_triggers(self, work: str, suspects: set[str], hazards: RequestHazards) -> None:
        link = self._connection.link
        before = table_counts(link)
        link.rows("SAVEPOINT raytx_trial")
        try:
            link.rows("SET CONSTRAINTS ALL IMMEDIATE")
            missed = suspects & tables_changed(before.writes, table_counts(link).writes)
            report: Callable[[Hazard, str, str], None] = hazards.meet
        except DatabaseError:
            # A later request may still satisfy the constraints, so the suspicion stays unproven.
            missed = suspects
            report = self._warnings.add_hazard
        link.rows("ROLLBACK TO raytx_trial; RELEASE raytx_trial")
        for table in sorted(missed):
            text = _MISSED.format(self._later[-1].request, table, work)
            report(Hazard.MISSED_WORK, f"{work} {table}", text)

    def _listen(self, later: list[_LaterRequest], callback: Callable[[], object]) -> None:
        token = LISTENER.set(partial(self._compare, "callback", later))
        try:
            callback()
        finally:
            LISTENER.reset(token)

    def _compare(self, work: str, later: list[_LaterRequest], sql: str) -> None:
        for table in _WRITTEN_TABLE.findall(sql.lower()):
            for request in (one.request for one in later if table in one.tables):
                text = _MISSED.format(request, table, work)
                self._warnings.add_hazard(Hazard.MISSED_WORK, f"{work} {table}", text)
