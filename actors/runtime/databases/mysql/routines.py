"""Notices a stored routine that has caught one of MySQL's refusals, and so has skipped a statement.

The client sees neither the statement nor its error, but the server counts both for each session.
"""

# ruff: noqa: S608 - the statements contain only constants

from contextlib import suppress
from typing import Final, NamedTuple

from raytx.actors.runtime.databases.mysql.connection import SELECT
from raytx.actors.runtime.databases.mysql.errors import (
    LATE_SET_TRANSACTION,
    NOT_IN_XA,
    READ_ONLY,
    TEMPORARY_TABLE,
    Denied,
)
from raytx.actors.runtime.databases.mysql.link import MysqlLink
from raytx.hazards.rules import Hazard, HazardRules
from raytx.lending.app_errors import HazardError

# The errors with which a flow's or a query's transaction refuses an otherwise valid statement.
_REFUSALS: Final = (NOT_IN_XA, TEMPORARY_TABLE, LATE_SET_TRANSACTION, READ_ONLY)
# An expression for the text that `Refusals.of` reads.
COUNT_REFUSALS: Final = f"""(
    SELECT concat(coalesce(sum(sum_error_raised), 0), ' ', coalesce(sum(sum_error_handled), 0))
    FROM performance_schema.events_errors_summary_by_thread_by_error
    WHERE thread_id = PS_CURRENT_THREAD_ID() AND error_number IN {_REFUSALS})"""
# One statement for each counter, because the app's `sql_select_limit` may be 1.
_COUNT_BOUNDARIES: Final = (
    "SHOW SESSION STATUS LIKE 'Com_begin'",
    "SHOW SESSION STATUS LIKE 'Com_commit'",
)
# By default, the server remembers only the last ten statements of a session.
_RECENTLY_REFUSED: Final = f"""{SELECT} object_name, sql_text
FROM performance_schema.events_statements_history
WHERE thread_id = PS_CURRENT_THREAD_ID() AND mysql_errno IN {_REFUSALS} AND object_name IS NOT NULL
ORDER BY event_id DESC LIMIT 100"""
# These totals cover all sessions and all kinds of error.
_OFTEN_FAILING: Final = f"""{SELECT} object_name
FROM performance_schema.events_statements_summary_by_program
WHERE object_schema = DATABASE() AND sum_errors > 0 ORDER BY sum_errors DESC LIMIT 3"""
_HAZARD: Final = Hazard.SWALLOWED_REFUSAL
_IN_STEP: Final = (
    "has caught the error with which MySQL refuses ROLLBACK, SET TRANSACTION, SET autocommit, DDL, "
    "a temporary table, or a START TRANSACTION or COMMIT that lacks its partner, and so has "
    "skipped that statement: use SAVEPOINT and ROLLBACK TO in the routine, and WITH instead of a "
    "temporary table"
)
_IN_QUERY: Final = (
    "has caught the error with which MySQL refuses a write, a temporary table or SET TRANSACTION "
    "in a query, and so has skipped that statement: write only in a step, and use WITH instead of "
    "a temporary table"
)


class Refusals(NamedTuple):
    """How many statements the server has refused, and how many of these errors routines caught."""

    raised: int = 0
    swallowed: int = 0

    @classmethod
    def of(cls, text: str) -> "Refusals":
        return cls(*map(int, text.split()))


class _Boundaries(NamedTuple):
    """How often a session has tried START TRANSACTION and COMMIT since its last reset."""

    begins: int = 0
    commits: int = 0


class RoutineCheck:
    """Compares a session's counters before and after each step or query.

    Reading the `_Boundaries` is expensive. XA refuses each such statement, so they can have changed
    only if the `Refusals` have.
    """

    def __init__(self, link: MysqlLink, rules: HazardRules) -> None:
        self._link = link
        self._rules = rules
        self._refusals = Refusals()
        self._boundaries = _Boundaries()
        # An `init_command` may commit, and runs again after each reset.
        self._after_reset: _Boundaries | None = None

    def begin_flow(self, refusals: Refusals) -> None:
        """The session must be new, or have been reset since its last transaction."""
        if self._after_reset is None:
            self._after_reset = self._count_boundaries()
        self._refusals = refusals
        self._boundaries = self._after_reset

    def move_on(self, refusals: Refusals) -> None:
        """Keep the statements so far from counting against the next step."""
        if refusals != self._refusals:
            self._boundaries = self._count_boundaries()
            self._refusals = refusals

    def check_step(self, refusals: Refusals) -> None:
        """Accept START TRANSACTION and COMMIT in pairs, whose writes simply join the flow's.

        A lone START TRANSACTION may mean that its error has made the routine exit.
        """
        if not self._rules.refuses(_HAZARD):
            return
        swallowed = refusals.swallowed - self._refusals.swallowed
        before = self._boundaries
        self.move_on(refusals)
        begins = self._boundaries.begins - before.begins
        commits = self._boundaries.commits - before.commits
        has_others = swallowed != begins + commits
        if swallowed and (has_others or begins != commits):
            error = HazardError(f"{self._culprit(skips_boundaries=has_others)} {_IN_STEP}")
            error.ending = self._rules.how_to_allow(_HAZARD)
            raise error from None

    def check_query(self, before: Refusals, after: Refusals) -> None:
        if after.swallowed == before.swallowed or not self._rules.refuses(_HAZARD):
            return
        text = f"{self._culprit(skips_boundaries=True)} {_IN_QUERY}"
        raise HazardError(self._rules.refusal(_HAZARD, text))

    def _count_boundaries(self) -> _Boundaries:
        found = self._link.rows_of_each(*_COUNT_BOUNDARIES)
        return _Boundaries(*(sum(int(count) for _, count in rows) for rows in found))

    def _culprit(self, *, skips_boundaries: bool) -> str:
        """Name the routine as exactly as the server allows."""
        with suppress(Denied):
            for name, statement in self._link.rows(_RECENTLY_REFUSED):
                is_boundary = statement.upper().startswith(("START", "COMMIT"))
                if not (skips_boundaries and is_boundary):
                    return f"the stored routine `{name}`"
        with suppress(Denied):
            if names := [f"`{name}`" for (name,) in self._link.rows(_OFTEN_FAILING)]:
                return f"a stored routine, perhaps {' or '.join(sorted(names))},"
        return "a stored routine"
