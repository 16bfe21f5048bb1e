"""The policies in which a `DatabaseService`, a `SqlService` and the web middleware differ."""

import traceback
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

from ..hazards.rules import DEFAULT_RULES, HazardRules
from .drivers.driver_errors import RERUN_STATES


class KeyChecks(Enum):
    """Which of the app's commits check the deferred foreign keys and unique constraints."""

    NONE = auto()
    # Django commits after every query of a request, so checking them all would be slow.
    AFTER_WRITES = auto()
    ALL = auto()


@dataclass(frozen=True, slots=True)
class Lender:
    """The defaults are those of a `DatabaseService`.

    Attributes:
        locate: describes the app's last line in a stack, as a suffix for a message.
        misuse: the error for code that has ended the database transaction.
        isolation_advice: says how to choose the isolation level that takes the place of `{}`.
        rerun_states: the SQLSTATEs that fail the handler, even if it catches the error.
        key_checks: see `KeyChecks`.
        refuses_caught_errors: whether a handler fails for good if it continues in a failed
            transaction.
        separates_settings: whether each borrower has PostgreSQL settings of its own.
        settings_outlast_commits: whether a SET LOCAL on the handler's `db` lasts until the handler
            returns. With None it does not, and a statement that may rely on it is a hazard.
        overlaps_writers: whether idle writers give up the mutex when many tasks are waiting.
            The lender must run the handler again without this policy if it then fails.
        keeps_locks: whether advisory locks, and the row locks of a borrower that has not written,
            may outlast the app's unlock or rollback.
        holds_callbacks: whether the lender calls `Loan.callbacks` after the flow's commit.
        rolls_back_failed_commits: whether committing a failed transaction rolls it back, as in
            PostgreSQL, instead of raising.
        confines_handler: whether all of a handler's threads and connections must stay within the
            transaction. Otherwise, the app may allow `outside_write`, and a daemon thread that
            outlives its handler counts as the service's own background work.
        checks_reads: whether to look for queries on other connections that miss the flow's writes.
        judge_outside: replaces the checks of a statement that an ORM is about to send on another
            connection. It gets the loan, the ORM's name for the server, the database and the text.
        names_level: whether the app has chosen the isolation level, and so may take locks.
        rules: the hazards that the app allows.
    """

    locate: Callable[[traceback.StackSummary], str]
    misuse: Callable[[str], Exception]
    isolation_advice: str
    rerun_states: tuple[str, ...] = RERUN_STATES
    key_checks: KeyChecks = KeyChecks.ALL
    refuses_caught_errors: bool = True
    separates_settings: bool = True
    settings_outlast_commits: bool | None = None
    overlaps_writers: bool = True
    keeps_locks: bool = True
    holds_callbacks: bool = True
    rolls_back_failed_commits: bool = False
    confines_handler: bool = False
    checks_reads: bool = True
    judge_outside: Callable[..., None] | None = None
    names_level: bool = True
    rules: HazardRules = DEFAULT_RULES
