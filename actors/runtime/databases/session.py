"""The open transaction of one execution, in which each step has a savepoint.

As for a `SqlService`, a handler sees nothing that an earlier one has set in the session, and can
neither commit nor write outside the transaction.
"""

from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from traceback import clear_frames
from typing import Any, Final, TypeVar

import psycopg

from raytx.actors.runtime.databases.connection import DatabaseConnection, literal
from raytx.actors.runtime.databases.jobs import Began, Seal, Vote
from raytx.orchestrator.limits import LOCK_MS_MAX
from raytx.orchestrator.storage.postgres import app_transaction as app
from raytx.orchestrator.storage.postgres.app_savepoints import OUTER_LEVELS

T = TypeVar("T")

# The functions that the running handler wants to have called after the commit.
ON_COMMIT: Final[ContextVar[list[Callable[[], object]]]] = ContextVar("raytx_on_commit")
# The server frees the rows of a frozen process soon after a shard would have given up.
IDLE_MS_MAX: Final = LOCK_MS_MAX + 5_000
# The deferred constraints to check after each step, where a flow can still fall back. Constraint
# triggers wait for the seal, because they may span steps, as do constraints without a unique name.
_DEFERRED: Final = """
SELECT CASE WHEN bool_and(is_checked) THEN 'ALL'
    ELSE string_agg(name, ', ') FILTER (WHERE is_checked) END
FROM (
    SELECT format('%s.%I', connamespace::regnamespace, conname) AS name,
        has_schema_privilege(connamespace, 'USAGE')
            AND bool_and(condeferred AND contype <> 't') AS is_checked
    FROM pg_constraint WHERE NOT pg_is_other_temp_schema(connamespace)
    GROUP BY connamespace, conname HAVING bool_or(condeferrable)
) deferrables"""


def deferred_constraints(connection: DatabaseConnection) -> str:
    return connection.rows(_DEFERRED)[0][0]


class AppSession:
    """A connection that runs one transaction of the app's code after another.

    Methods may raise `psycopg.Error` and `TransactionLostError`.
    """

    def __init__(self, connection: DatabaseConnection) -> None:
        self.connection, driver = connection, connection.driver
        ((pid, isolation),) = connection.rows(
            "SELECT pg_backend_pid(), current_setting('default_transaction_isolation')"
        )
        # A pooler announces a made-up process id. Other programs may inherit its sessions.
        self._is_pooled, self._isolation = int(pid) != driver.info.backend_pid, isolation
        # A prepared statement would fail behind a pooler, and after a migration of its table.
        driver.prepare_threshold = None
        self._settings = ""
        # The callbacks of each step that has a savepoint, by position.
        self._steps: dict[int, list[Callable[[], object]]] = {}

    def begin(self, ticket: int, identity: str, timeouts: app.Timeouts, isolation: str) -> Began:
        connection, isolation = self.connection, isolation or self._isolation
        self._settings = (
            f"{_local(timeouts)}; SET LOCAL application_name = {connection.session_name(ticket)}"
        )
        self._steps = {}
        begin = self._opening(f"ISOLATION LEVEL {isolation} READ WRITE")
        if isolation != "serializable":
            return Began(*connection.look_up(identity, after=begin))
        # Inside the transaction, this read would conflict with every other seal.
        began = Began(*connection.look_up(identity))
        connection.rows(begin)
        return began

    def read(self, timeouts: app.Timeouts, query: Callable[..., T], *arguments: Any) -> T:
        """Call the app's code in a read-only transaction with one snapshot."""
        self._settings = _local(timeouts)
        try:
            self.connection.rows(self._opening(app.READ_ONLY))
            return self._lend(query, *arguments)
        finally:
            self.rollback()

    def enter(self, position: int) -> None:
        """Set the savepoint of a step. That of the first attempt exists from the beginning."""
        if self._steps or position:
            self._reset(then=f"{app.FORBID_COMMIT}; SAVEPOINT raytx_{position}")
        self._steps[position] = []

    def call(self, handler: Callable[..., T], *arguments: Any) -> T:
        """Call the handler of the latest step, in a context that belongs to that step."""
        ON_COMMIT.set(self._steps[max(self._steps)])
        OUTER_LEVELS.set(len(self._steps.keys() | {0}) + 1)
        return self._lend(handler, *arguments)

    def keep(self, deferred: str) -> None:
        """Check the latest step. If this raises `psycopg.Error`, the caller must undo the step."""
        app.check_no_error_was_caught(self.connection.driver)
        if deferred:
            with app.without_values():
                self.connection.rows(
                    f"SET CONSTRAINTS {deferred} IMMEDIATE; SET CONSTRAINTS {deferred} DEFERRED"
                )

    def undo(self, position: int) -> None:
        """Roll back the steps from this position on, and release their locks."""
        app.status_of(self.connection.driver)
        release = f"RELEASE raytx_{position}" if position else ""
        self.connection.rows(f"ROLLBACK TO raytx_{position}; {release}")
        self._steps = {at: calls for at, calls in self._steps.items() if at < position}

    def seal(self, seal: Seal) -> list[Callable[[], object]]:
        """Prepare the transaction, and return the functions to call after its commit."""
        connection, receipt = self.connection, seal.receipt
        gid = literal(connection.gid(Vote(receipt.transaction, receipt.execution)))
        # In a failed or replaced transaction, PREPARE would seem to succeed, but RELEASE fails.
        self._reset(
            first="RELEASE raytx_0; SET CONSTRAINTS ALL IMMEDIATE",
            then=f"{connection.insertion(receipt, seal.replaces)}; PREPARE TRANSACTION {gid}",
        )
        return [call for calls in self._steps.values() for call in calls]

    def rollback(self) -> None:
        """Undo everything; close the connection if its session cannot be reset."""
        try:
            self._release(app.ROLLBACK)
        except psycopg.Error:
            self.connection.close()

    def _lend(self, function: Callable[..., T], *arguments: Any) -> T:
        with app.without_values(), app.guarded(self.connection.driver) as driver:
            if self._is_pooled:
                # After a handler's own ROLLBACK, psycopg then begins a transaction that never ends.
                vars(driver)["_autocommit"] = False
            try:
                return function(driver, *arguments)
            except BaseException as error:
                _drop_locals(error)
                raise

    def _opening(self, mode: str) -> str:
        begin = f"BEGIN {mode}" if self._is_pooled else app.BEGIN.format(mode=mode)
        return f"{begin}; {self._settings}; {app.FORBID_COMMIT}; SAVEPOINT raytx_0"

    def _reset(self, *, first: str = "", then: str) -> None:
        self._release(f"{first}; {app.RESET}; {self._settings}; {then}")

    def _release(self, after: str) -> None:
        ((_, remaining),) = self.connection.rows(f"{after}; {app.RELEASE}")
        if remaining:
            # Behind a pooler, another session may run this.
            with suppress(psycopg.errors.InvalidSqlStatementName):
                self.connection.rows(remaining)


def _drop_locals(error: BaseException | None) -> None:
    """Close a failed handler's generators now, or they would close their cursors in later steps."""
    while error is not None:
        clear_frames(error.__traceback__)
        error = error.__context__


def _local(timeouts: app.Timeouts) -> str:
    idle_ms = IDLE_MS_MAX if timeouts.statement_ms else 0
    statements = f"{timeouts.statements}; SET idle_in_transaction_session_timeout = {idle_ms}"
    return statements.replace("SET ", "SET LOCAL ")
