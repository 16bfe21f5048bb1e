"""One handler's use of its step's connection, in which commits and rollbacks act on savepoints."""

from __future__ import annotations

import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from string.templatelib import Template
from typing import Any, Final, NoReturn

from ..hazards.rules import Hazard, tagged
from .app_errors import HazardError, UnsupportedCodeError, quick_stack, whole_stack
from .concurrency.app_tasks import Lineage
from .drivers.driver_errors import IN_FAILED_TRANSACTION, database_error, is_permanent, unwrapped
from .drivers.psycopg_names import DatabaseError, Error, TransactionStatus
from .lender import KeyChecks, Lender
from .link import Link
from .savepoints.app_savepoints import Borrower, SharedSavepoints
from .savepoints.constraints import Deferrables
from .settings.session_state import KEEP_LOCKS, Mentions, only_reads
from .settings.shared_settings import SharedSettings
from .statements import Effect, statement_in, text_of

LOAN: Final[ContextVar[Loan | None]] = ContextVar("raytx_loan", default=None)
HAS_RETURNED: Final = (
    "the handler that received this connection has returned: do not keep a session, a connection "
    "or their engine, and await the tasks that use them"
)
ABANDONED: Final = "the flow has given this request up, and has rolled its writes back"
# A thread that outlives its handler for longer is probably working for other requests.
ABANDONED_S_MAX: Final = 600
_QUERIES_MAX: Final = 1_000
# The end of a savepoint also ends the read-only mode that was set in it.
_READ_ONLY: Final = "SAVEPOINT raytx_read_only; SET TRANSACTION READ ONLY"
_CAUGHT: Final = (
    "the handler caught a database error and continued: put the statement that may fail in a "
    "nested transaction, such as `with db.transaction():` or `with db.begin_nested():`"
)
_TWO_PHASE: Final = (
    "a step cannot run a two-phase commit of its own: use an ordinary transaction, and give each "
    "database a service of its own"
)
_BORROWED_SETTING: Final = (
    "a session runs with the {} of the handler's `db`, which it would not have outside a step: set "
    "what the session needs in the session itself"
)
_ENDED_SETTING: Final = (
    "a statement runs without the local setting {}, which a commit has ended: set the service's "
    "settings_outlast_commits to True to keep it until the handler returns, or to False if this is "
    "intended"
)
_OF_TENANTS: Final = ("search_path", "role", "session_authorization")
_LATE_LOCK: Final = (
    "LOCK TABLE cannot protect a step at {}, because raytx's own queries have already fixed the "
    "snapshot: {}"
)
_UNNAMED_LEVEL: Final = (
    "a statement takes a lock, itself or through a function or trigger, or raytx cannot read its "
    "text. At the default level, a step reads the data from before its locks. Set the service's "
    'transaction_isolation to "READ COMMITTED" if other programs write these rows, and otherwise '
    'to "SERIALIZABLE". At "READ COMMITTED", all its handlers must lock each row on which they '
    "base a decision"
)


@dataclass(frozen=True, slots=True)
class SentStatement:
    """One of the app's statements."""

    text: str
    effects: Effect


@dataclass(eq=False)
class Loan:
    """What the adapters of the drivers and ORMs share while a handler runs.

    Attributes:
        mentioned: what the transaction's statements may have done to the session.
        isolation: the level of the transaction, in lower case.
        plain: the borrower behind a psycopg connection; None while an ORM is using that connection.
        callbacks: the functions to call after the flow's commit.
        failure: an error that fails the step, even if the handler has caught it.
        postponed: the borrower whose `copy` or `stream` has not sent its statement yet.
        orm: the handler's `JoinedSessions`, once it has used SQLAlchemy.
        mutex: the handler's `TransactionMutex`, once it has used SQLAlchemy.
        early_check: surrounds a statement that fires the deferred triggers.
        settings: None unless the lender separates settings.
        unmanaged: stands for the transaction of an ORM that sets its own savepoints.
        has_violated_key: whether a transaction of that ORM has failed its check of deferred keys.
        only_reads: whether the handler is a query, or a request that is not meant to write.
        line: the task of a request to an ASGI app, whose threads all work for some task.
        closed: the borrowers that have been closed since the last statement.
        last_error: the error of the latest statement that has failed, and its stack.
        observers: each gets the loan, a `SentStatement`, and the function that sends it.
    """

    lender: Lender
    link: Link
    savepoints: SharedSavepoints
    mentioned: Mentions = field(default_factory=Mentions)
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
    only_reads: bool = False
    has_ended: bool = False
    has_violated_key: bool = False
    abandoned_until_s: float = 0.0
    is_used: bool = False
    line: Lineage = ()
    is_sending: bool = False
    mutex: Any = None
    early_check: Callable[[], AbstractContextManager[None]] = nullcontext
    settings: SharedSettings | None = None
    unmanaged: Borrower | None = None
    closed: list[Borrower] = field(default_factory=list)
    last_error: tuple[Error, traceback.StackSummary] | None = None
    observers: list[Callable[..., Any]] = field(default_factory=list)
    thread: threading.Thread = field(default_factory=threading.current_thread)

    def __post_init__(self) -> None:
        if self.lender.separates_settings:
            outlast = self.lender.settings_outlast_commits
            self.settings = SharedSettings(
                self.link, self.savepoints, self.mentioned, outlast_commits=outlast
            )
        if self.lender.keeps_locks:
            self.savepoints.only_reads = partial(only_reads, self.link)

    @property
    def mentions(self) -> bool:
        """Whether this thread's callbacks are held. raytx-web asks raytx's loans by this name."""
        return self.lender.holds_callbacks and (self.owns_threads or LOAN.get() is self)

    @property
    def owns_threads(self) -> bool:
        """Whether the handler's threads count as its work. Otherwise they are only observed."""
        return self.lender.confines_handler or self.unmanaged is not None

    @property
    def is_abandoned(self) -> bool:
        """Whether the handler's threads may commit nothing, although the loan has ended."""
        # `raytx test` would blame a handler for a needless look at the clock.
        return bool(self.abandoned_until_s) and time.monotonic() < self.abandoned_until_s

    def run[T](self, handler: Callable[[], T], keeps: Callable[[T], bool]) -> T:
        """Call the handler. Afterwards, the caller must keep or undo the step."""
        token = LOAN.set(self)
        is_strict = self.lender.refuses_caught_errors
        try:
            result = handler()
            if self.orm and not self.failure and keeps(result):
                self.link.call(partial(self.orm.finish, result))
            if is_strict and not self.failure and keeps(result) and self._has_failed():
                self.fail_after_error(_CAUGHT)
        except Exception as error:
            if self.lender.confines_handler:
                self.abandon()
            is_caught = getattr(unwrapped(error), "sqlstate", None) == IN_FAILED_TRANSACTION
            if is_caught and is_strict and not self.failure:
                self.fail_after_error(_CAUGHT)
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

    def abandon(self, failure: Exception | None = None) -> None:
        """End the loan without a result, although the handler's threads may still be running."""
        self.abandoned_until_s = time.monotonic() + ABANDONED_S_MAX
        self.failure = self.failure or failure
        self.has_ended = True

    def current(self) -> SharedSavepoints:
        if self.is_abandoned:
            raise RuntimeError(ABANDONED)
        if self.has_ended:
            self._warn(HAS_RETURNED)
            raise RuntimeError(HAS_RETURNED)
        return self.savepoints

    def refuse(self, message: str) -> NoReturn:
        """Fail the step for good, even if the app's code catches the error."""
        error = UnsupportedCodeError(message)
        self.failure = self.failure or error
        raise error

    def meet(self, hazard: Hazard, text: str, stack: traceback.StackSummary | None = None) -> None:
        """Fail the step, unless the app allows the hazard. `stack` leads to the app's line.

        Once the handler has returned, it is too late to fail, so this only warns.
        """
        rules = self.lender.rules
        if rules.refuses(hazard) and not self.has_ended:
            error = HazardError(text, stack)
            error.ending = rules.how_to_allow(hazard)
            self.failure = self.failure or error
            raise error
        if self.warn and hazard not in rules.allowed:
            self.warn(tagged(hazard, text + self.lender.locate(stack or whole_stack())))

    def refuse_two_phase(self, *_: object, **__: object) -> NoReturn:
        self.refuse(_TWO_PHASE)

    def fail_after_error(self, message: str) -> None:
        """Fail a step that has gone on after an error: for good, unless that error may pass."""
        error, stack = self.last_error or (None, None)
        is_passing = error and error.sqlstate and not is_permanent(error)
        self.failure = self.failure or (
            error if is_passing else UnsupportedCodeError(message, stack)
        )

    def add_db(self, borrower: Borrower) -> Borrower:
        """Note that a borrower is behind the handler's `db`."""
        if self.settings:
            self.settings.of_step.append(borrower)
        return borrower

    def effects_of(self, text: str) -> Effect:
        return self.mentioned.effects_of(text)

    def use(self, borrower: Borrower, effects: Effect = Effect.QUERIES) -> None:
        """Give the connection to a borrower, for statements with these effects."""
        savepoints = self.current()
        settings = self.settings
        self.is_used = True
        while self.closed:
            if (closed := self.closed.pop(0)) and settings:
                settings.close(closed)
        if borrower is not self.unmanaged:
            savepoints.use(
                borrower, partial(settings.enter, borrower, effects) if settings else None
            )
        elif settings:
            settings.enter(borrower, effects)

    def send[T](
        self, borrower: Borrower | None, method: Callable[..., T], /, *values: Any, **options: Any
    ) -> T:
        """Call a cursor's method that sends one of the app's statements."""
        statement = statement_in(values, options)
        text = text_of(statement)
        parameters = statement.values if isinstance(statement, Template) else values[1:]
        effects = self.mentioned.note(statement, parameters)
        if Effect.PREPARES in effects:
            self.refuse_two_phase()
        sender = borrower or self.unmanaged or Borrower()
        if borrower or self.unmanaged:
            self.use(sender, effects)
            self._note(sender, effects, text)
            sender.remember(statement)
        self.postponed = borrower if getattr(method, "__name__", "") in ("copy", "stream") else None
        is_read_only = sender.is_read_only and values and not self.postponed
        send: Callable[[], T] = partial(self._call, partial(method, *values, **options))
        for observe in self.observers:
            send = partial(observe, self, SentStatement(text, effects), send)
        with (
            self.early_check() if Effect.FIRES_TRIGGERS in effects else nullcontext(),
            self._read_only() if is_read_only and Effect.NESTS not in effects else nullcontext(),
        ):
            result = send()
        if self.lender.keeps_locks and Effect.LOCKS_ADVISORY in effects and not self.postponed:
            self.link.rows(KEEP_LOCKS)
        if self.settings and (borrower or self.unmanaged) and not self.postponed:
            self.settings.note(sender, effects, text, parameters)
        return result

    def check_unseen_statement(self) -> None:
        """A statement whose text raytx does not get counts as taking a lock."""
        if not (self.is_query or self.lender.names_level or self.isolation.startswith("read ")):
            self.meet(Hazard.LATE_LOCK, _UNNAMED_LEVEL)

    def commit(self, borrower: Borrower, execute: Callable[[str], object]) -> None:
        """End a borrower's transaction. As at a real commit, a violated key rolls it back."""
        savepoints = self.current()
        if savepoints.can_check_keys(borrower) and self._needs_key_check(borrower):
            try:
                # The borrower's driver may accept only one statement at a time.
                for check in self._key_checks():
                    self._call(partial(execute, check))
            except Exception:
                self.rollback(borrower)
                raise
        savepoints.commit(borrower)
        if self.settings:
            self.settings.commit(borrower)

    def rollback(self, borrower: Borrower, name: str | None = None) -> None:
        """End a borrower's transaction, or the nested one with this name."""
        if self.settings:
            self.settings.rollback(borrower, borrower.nested[name] if name else 0)
        self.savepoints.rollback(borrower, name)

    def check_keys(self) -> None:
        if checks := self._key_checks():
            self._call(partial(self.link.rows, "; ".join(checks)))

    def has_sound_keys(self) -> bool:
        """Whether deferred keys are known to hold. Unlike `check_keys`, this changes nothing."""
        if self.link.status() is not TransactionStatus.INTRANS:
            return False
        if not (checks := self._key_checks()):
            return True
        try:
            self.link.rows("; ".join(["SAVEPOINT raytx_keys", *checks]))
        except DatabaseError as error:
            if not (error.sqlstate or "").startswith("23"):
                raise
            return False
        finally:
            self.link.rows("ROLLBACK TO raytx_keys; RELEASE raytx_keys")
        return True

    @contextmanager
    def for_orm(self) -> Iterator[None]:
        """Leave the transactions on the psycopg connection to an ORM."""
        plain = self.plain
        self.plain = None
        try:
            yield
        finally:
            self.plain = plain

    def _note(self, borrower: Borrower, effects: Effect, text: str) -> None:
        """Record a statement that is about to be sent, or refuse it."""
        if not (self.is_query or self.isolation.startswith("read ")):
            self._check_locks(borrower, effects, text)
        borrower.is_open = True
        borrower.has_snapshot |= Effect.QUERIES in effects
        borrower.is_read_only |= Effect.SETS_READ_ONLY in effects
        is_first_write = Effect.WRITES in effects and borrower.queries is not None
        if is_first_write and self.orm:
            borrower.origin = quick_stack()
        checks_keys = self.lender.key_checks is not KeyChecks.NONE
        if is_first_write and checks_keys and self.savepoints.has_other_writers(borrower):
            borrower.has_sound_keys = self.has_sound_keys()
        if Effect.WRITES in effects or len(borrower.queries or ()) >= _QUERIES_MAX:
            borrower.queries = None
        elif borrower.queries is not None:
            borrower.queries.add(text)
        borrower.only_inserts &= Effect.WRITES not in effects or Effect.ONLY_INSERTS in effects
        if self.settings and not effects & Effect.SETS:
            self._check_settings(self.settings, borrower, effects)

    def _check_locks(self, borrower: Borrower, effects: Effect, text: str) -> None:
        """The snapshot is older than any lock, and so lacks the writes of the previous holder."""
        if Effect.LOCKS_OUT_WRITERS in effects and not borrower.has_snapshot:
            advice = self.lender.isolation_advice.format("READ COMMITTED")
            self.meet(Hazard.LATE_LOCK, _LATE_LOCK.format(self.isolation.upper(), advice))
        if not self.lender.names_level and self.mentioned.may_lock(text, effects):
            self.meet(Hazard.LATE_LOCK, _UNNAMED_LEVEL)

    def _check_settings(
        self, settings: SharedSettings, borrower: Borrower, effects: Effect
    ) -> None:
        if not borrower.is_bound and (names := settings.borrowed_names(borrower)):
            self._warn(_BORROWED_SETTING.format(", ".join(names)))
        is_query = Effect.QUERIES in effects and Effect.NESTS not in effects
        if is_query and (names := settings.take_ended_names(borrower)):
            text = _ENDED_SETTING.format(", ".join(names))
            # Ordinary code lets a timeout end, which does not choose whose rows a statement uses.
            if any("." in name or name in _OF_TENANTS for name in names):
                self.meet(Hazard.ENDED_SETTING, text)
            else:
                self._warn(text)

    def _needs_key_check(self, borrower: Borrower) -> bool:
        policy = self.lender.key_checks
        queries = borrower.queries
        if policy is KeyChecks.AFTER_WRITES and self.deferrables.has_deferred_keys:
            return queries is None or not self.mentioned.only_reads(self.link, queries)
        return policy is not KeyChecks.NONE

    def _key_checks(self) -> list[str]:
        is_changed = self.mentioned.sets_constraints
        return self.deferrables.key_checks(self.link, is_timing_changed=is_changed)

    def _call[T](self, send: Callable[[], T]) -> T:
        self.is_sending = True
        try:
            return send()
        except BaseException as error:
            self.link.may_have_failed = True
            if cause := database_error(error):
                if cause.sqlstate != IN_FAILED_TRANSACTION:
                    self.last_error = cause, whole_stack()
                # The app's own retry would stay in the same transaction, where it cannot succeed.
                self.failure = cause if cause.sqlstate in self.lender.rerun_states else self.failure
            raise
        finally:
            self.is_sending = False

    @contextmanager
    def _read_only(self) -> Iterator[None]:
        if not self._has_failed():
            self.link.rows(_READ_ONLY)
        try:
            yield
        finally:
            # After an error, the borrower's rollback removes the savepoint.
            if self.link.status() is TransactionStatus.INTRANS:
                self.link.rows("RELEASE raytx_read_only")

    def _has_failed(self) -> bool:
        return self.link.status() is TransactionStatus.INERROR

    def _warn(self, text: str) -> None:
        if self.warn:
            self.warn(text + self.lender.locate(whole_stack()))
