"""A connection that runs one transaction of the app's code after another.

Each step has a savepoint, and sees nothing that an earlier one has set in the session.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from copy import copy
from functools import partial
from typing import Final

from .drivers.psycopg_names import Error, TransactionStatus
from .lender import Lender
from .link import Link
from .loan import Loan
from .savepoints.app_savepoints import SharedSavepoints
from .savepoints.constraints import Deferrables, declared_timing
from .savepoints.own_sql import (
    FORBID_COMMIT,
    LIST_PREPARED,
    RESET,
    ROLLBACK,
    SYNCED_COMMIT,
    literal,
)
from .settings.session_state import (
    LOCKS_INTO_TRANSACTION,
    Mentions,
    Settings,
    statement_for,
    without_own,
)
from .settings.trigger_settings import TriggerSettings, marks_table

# Statements after a handler's own ROLLBACK would commit at once, so they must be read-only. The
# chained transaction keeps the mode that the server has given to the first one.
_READ_ONLY_OUTSIDE: Final = "SET default_transaction_read_only = on; COMMIT AND CHAIN"
_UNLOCK: Final = "SELECT pg_advisory_unlock_all()"
_CHECK_ALL: Final = "SET CONSTRAINTS ALL IMMEDIATE"
_UNKNOWN_STATEMENT: Final = "26000"


class LentSession:
    """Methods may raise `psycopg.Error`. The owner keeps `deferrables` up to date."""

    def __init__(self, link: Link, lender: Lender, warn: Callable[[str], None] | None) -> None:
        self.link = link
        self.lender = lender
        self._warn = warn
        self.deferrables = Deferrables()
        ((pid, isolation),) = link.rows(
            "SELECT pg_backend_pid(), current_setting('default_transaction_isolation')"
        )
        # A pooler announces a made-up process id. Other programs may inherit its sessions.
        self._is_pooled = int(pid) != self.link.pid
        self._default_isolation = self._isolation = isolation
        if self.link.driver is not None:
            # A prepared statement would fail behind a pooler, and after a migration of its table.
            self.link.driver.prepare_threshold = None
        self._usual_mentions = self._mentions = Mentions()
        # What each handler finds, once the connection has been set up for the app.
        self._usual_settings: Settings | None = None
        self._usual_prepared: list[list[str]] = []
        # The SQL that restores the session as it was opened.
        self._restore = ""
        # The SQL for the local settings that the owner has passed to `opening`.
        self._own_settings = ""
        # The SQL for the settings that the app has made while setting the connection up.
        self._app_settings = ""
        # The callbacks of the steps that have a savepoint, by position.
        self._steps: dict[int, list[Callable[[], object]]] = {}
        self._marks_table = ""
        self.triggers = TriggerSettings(self.link, {}, "")

    @property
    def callbacks(self) -> list[Callable[[], object]]:
        """The functions to call after the transaction's commit."""
        return [callback for step in self._steps.values() for callback in step]

    def opening(self, own_settings: str, isolation: str = "") -> str:
        """Return the statements that begin a transaction, with this SQL for local settings."""
        self._set_up()
        if self.deferrables.has_triggers and not self._marks_table:
            self._marks_table = marks_table(self.link)
        self._own_settings = own_settings
        self._isolation = isolation or self._default_isolation
        return self._opening(f"ISOLATION LEVEL {self._isolation}")

    def enter(self, position: int) -> None:
        """Set the savepoint of a step."""
        # `opening` has already set the savepoint of step 0.
        has_savepoint = position == 0 and not self._steps
        if not has_savepoint:
            is_timing_changed = self._mentions.sets_constraints
            if self.deferrables.has_triggers and self._steps:
                self._mark(self._mentions.settings_of(self.link), ends_step=True)
            timing = declared_timing(self.link) if is_timing_changed else ""
            self._run_and_clean_session(
                f"{self._reset()}; {self._app_settings}; {timing}; {FORBID_COMMIT}; "
                f"SAVEPOINT raytx_{position}"
            )
        self._steps[position] = []

    def undo(self, position: int) -> None:
        """Roll back the steps from this position on, and release their row locks."""
        release = f"RELEASE raytx_{position}" if position else ""
        self.link.rows(f"ROLLBACK TO raytx_{position}; {release}")
        self._steps = {at: step for at, step in self._steps.items() if at < position}
        self.triggers.undo(position)

    def new_loan(self, *, is_query: bool = False) -> Loan:
        """Return the loan for the latest step's handler."""
        link = self.link
        position = max(self._steps)
        # The savepoint of step 0 always exists, and the transaction itself is one more level.
        step_savepoints = len(self._steps.keys() | {0})
        levels = step_savepoints + 1
        savepoints = SharedSavepoints(link, levels, f"raytx_{position}")
        loan = Loan(
            self.lender, link, savepoints, self._mentions, self.deferrables, self._isolation
        )
        loan.is_pooled = self._is_pooled
        loan.warn = self._warn
        loan.is_query = is_query
        loan.callbacks = self._steps[position]
        loan.only_reads = is_query
        if loan.settings and self.deferrables.has_triggers and not is_query:
            loan.settings.mark = self._mark
            loan.early_check = partial(self._early_check, loan)
        return loan

    def prepare(self, gid: str, receipt: str) -> None:
        """Check all constraints, run the statements `receipt`, and prepare the transaction."""
        self._end(receipt, f"PREPARE TRANSACTION {literal(gid)}")

    def commit(self, receipt: str) -> None:
        """Like `prepare`, but commit the transaction durably."""
        self._end(receipt, SYNCED_COMMIT)

    def _end(self, receipt: str, statement: str) -> None:
        self._run_and_clean_session(f"{self._closing()}; {_UNLOCK}; {receipt}; {statement}")

    def _closing(self) -> str:
        """Return the statements that check all constraints, and take the session from the app."""
        locks = LOCKS_INTO_TRANSACTION if self._mentions.has_locks else ""
        # In a failed or replaced transaction, a COMMIT would seem to succeed, but RELEASE fails.
        return f"RELEASE raytx_0; {self._final_checks()}; {self._reset()}; {locks}"

    def rollback(self) -> None:
        """Undo everything; close the connection if its session cannot be reset."""
        try:
            self._run_and_clean_session(f"{ROLLBACK}; {_UNLOCK}")
        except Error:
            self.link.close()

    def _set_up(self) -> None:
        """Let the app set the connection up once, and turn its settings into those of each step."""
        if self._usual_settings is not None:
            return
        link = self.link
        mentions = self._usual_mentions
        mentions.note_schema(link)
        if not self.lender.names_level:
            mentions.note_indirect_locks(link)
        opened = settings = mentions.settings_of(link)
        self._restore = f"{RESET}; {statement_for(opened, is_local=False)}"
        if isolation := link.set_up(mentions.note):
            settings = mentions.settings_of(link)
            self._default_isolation = isolation
            added = {name: value for name, value in settings.items() if opened.get(name) != value}
            # The service finds its sessions by their names.
            added.pop("application_name", None)
            self._app_settings = statement_for(added, is_local=True)
            self._usual_prepared = link.rows(f"{self._restore}; {LIST_PREPARED}")
        self._usual_settings = without_own(settings)

    def _mark(self, settings: Settings, *, ends_step: bool = False) -> None:
        self.triggers.mark(max(self._steps), settings, ends_step=ends_step)

    def _early_check(self, loan: Loan) -> AbstractContextManager[None]:
        self.triggers.firing.add(max(self._steps))
        if not (self.triggers.has_marks and self.link.status() is TransactionStatus.INTRANS):
            return nullcontext()
        settings = self._mentions.settings_of(self.link)
        if not self._mentions.fired:
            return self.triggers.checked_early(settings)
        if objection := self.triggers.objection(self._mentions.fired, settings):
            loan.refuse(objection)
        if "all" in self._mentions.fired:
            self.triggers.drop_marks(settings)
        return nullcontext()

    def _final_checks(self) -> str:
        if not self.triggers.has_marks:
            return _CHECK_ALL
        return self.triggers.checks(self._mentions.settings_of(self.link), self._reset())

    def _opening(self, mode: str) -> str:
        """Forget the previous transaction, and return the statements that begin the next one."""
        self._mentions = copy(self._usual_mentions)
        self._steps = {}
        self.triggers = TriggerSettings(self.link, self._usual_settings or {}, self._marks_table)
        return (
            f"BEGIN {mode}; {'' if self._is_pooled else _READ_ONLY_OUTSIDE}; {self._own_settings}; "
            f"{self._app_settings}; {FORBID_COMMIT}; SAVEPOINT raytx_0"
        )

    def _reset(self) -> str:
        return f"{self._restore}; {self._own_settings}"

    def _run_and_clean_session(self, statements: str) -> None:
        """Run statements, and then drop the session state that would survive a rollback."""
        self._deallocate(self.link.rows(f"{statements}; DISCARD SEQUENCES; {LIST_PREPARED}"))

    def _deallocate(self, statements: list[list[str]]) -> None:
        for (statement,) in (row for row in statements if row not in self._usual_prepared):
            try:
                self.link.rows(statement)
            except Error as error:
                # Behind a pooler, another session may have run this.
                if error.sqlstate != _UNKNOWN_STATEMENT:
                    raise
