"""Lends a step's PostgreSQL connection to Django, which then behaves as it does inside `atomic()`.

The app's backend, such as that of GeoDjango or django-tenants, runs its usual connection setup for
each step.

This module also gives the app's outermost `atomic()` blocks the meaning of transactions within a
step. Such a block may be `durable`, and its `SET LOCAL` ends with it. Its end checks the deferred
foreign keys, unless it has `savepoint=False`.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from types import SimpleNamespace
from typing import Any, SupportsIndex

import psycopg
from django.db import connections
from django.db.backends.postgresql.base import DatabaseWrapper
from django.db.backends.signals import connection_created
from django.db.transaction import TransactionManagementError, atomic
from psycopg import IntegrityError
from psycopg.adapt import AdaptersMap
from psycopg.pq import TransactionStatus

from raytx.actors.runtime.databases.adapters import django_adapter
from raytx.actors.runtime.databases.adapters.django_adapter import CLOSES_IN_BLOCK, CallbackBlock
from raytx.actors.runtime.databases.port import Handler
from raytx.actors.runtime.databases.postgres.connection import LIBPQ_OPTIONS
from raytx.actors.runtime.databases.postgres.django_options import settings_for_step
from raytx.actors.runtime.databases.postgres.plain_connection import watched
from raytx.actors.runtime.handlers.operation import Refused
from raytx.lending.app_links import connect_limit
from raytx.lending.lender import KeyChecks
from raytx.lending.loan import LOAN, Loan
from raytx.lending.orms.django_caches import without_query_cache
from raytx.lending.savepoints.app_savepoints import Borrower
from raytx.lending.settings.session_state import statement_for, without_own
from raytx.lending.silence.login_limit import LOGIN_S_MAX
from raytx.lending.statements import Effect
from raytx.storage.postgres.connection import watched_link


@contextmanager
def django_on(db: psycopg.Connection[Any], alias: str = "default") -> Iterator[None]:
    """Make Django use the connection of a `SqlService`'s handler, as if inside `atomic()`.

    Args:
        db: the connection that the handler has received.
        alias: the key in Django's `DATABASES` whose queries are to use that connection.

    Raises:
        TransactionManagementError: the block has used `on_commit`, or has caught a database error
            without an `atomic()` of its own.
    """
    with _attached(alias, db) as wrapper:
        yield
        if wrapper.needs_rollback:
            raise TransactionManagementError(django_adapter.CAUGHT)
        if wrapper.run_on_commit:
            raise TransactionManagementError(
                "a step of a SqlService cannot use on_commit: use an after-commit step instead"
            )


def lend_to_django(service: Any, db: psycopg.Connection[Any], handler: Handler) -> Any:
    loan = LOAN.get()
    with (
        loan.for_orm() if loan else nullcontext(),
        without_query_cache(loan, service.alias) if loan else nullcontext(),
        django_adapter.without_other_aliases(service),
        _attached(service.alias, db, applies_options=loan is not None) as wrapper,
    ):
        callbacks = _Callbacks(service, wrapper, loan) if loan else None
        result = django_adapter.checked_call(wrapper, loan, partial(handler, db))
        if callbacks and not isinstance(result, Refused):
            callbacks.keep()
        return result


class _Callbacks:
    """Notes the tenant of each `on_commit` callback when plain Django would run it."""

    def __init__(self, service: Any, wrapper: Any, loan: Loan) -> None:
        self._service = service
        self._wrapper = wrapper
        self._loan = loan
        # A rollback rebuilds the entries of `run_on_commit`, but each keeps its set of savepoints.
        # The id of that set is the key, and stays unique while the entry is kept here.
        self._due: dict[int, tuple[object, Callable[[], None]]] = {}
        self._blocks = OutermostBlocks(wrapper, loan, self._note)
        wrapper.on_commit = partial(self._on_commit, wrapper.on_commit)

    def keep(self) -> None:
        self._note()
        self._wrapper.inc_thread_sharing()
        entries = self._wrapper.run_on_commit
        due = (self._due[id(savepoints)] for savepoints, *_ in entries)
        self._loan.callbacks.extend(callback for _, callback in due)

    def _on_commit(self, method: Callable[..., None], /, *values: Any, **options: Any) -> None:
        method(*values, **options)
        if self._blocks.is_outside and not (self._loan.has_ended or self._wrapper.needs_rollback):
            self._note()

    def _note(self) -> None:
        """Note the callbacks of one of the app's transactions."""
        new = [entry for entry in self._wrapper.run_on_commit if id(entry[0]) not in self._due]
        if not new:
            return
        block = CallbackBlock(_caller_as_of_now(self._service, self._wrapper, self._loan))
        for entry in new:
            savepoints, callback, is_robust = entry
            self._due[id(savepoints)] = entry, partial(block.run, callback, is_robust=is_robust)


@cache
def _djangos_attributes() -> frozenset[str]:
    return frozenset(dir(DatabaseWrapper({})))


def _caller_as_of_now(service: Any, wrapper: Any, loan: Loan) -> Callable[..., None]:
    """Let callbacks use the backend's present attributes and settings, which may name a tenant."""
    backend = {name: vars(wrapper)[name] for name in vars(wrapper).keys() - _djangos_attributes()}
    backend["settings_dict"] = dict(wrapper.settings_dict)
    # Behind a pooler, settings last only for a transaction.
    is_local = loan.is_pooled
    if loan.unmanaged:
        loan.use(loan.unmanaged, Effect.NONE)
    of_alias = settings_for_step(
        wrapper.settings_dict["OPTIONS"].get("options"), wrapper.connection
    )
    own = without_own(loan.mentioned.settings_of(loan.link))
    settings = statement_for({**of_alias, **own}, is_local=is_local)

    def current_options() -> dict[str, Any]:
        defaults = {"client_encoding": "UTF8", **connect_limit("psycopg", LOGIN_S_MAX)}
        return {**defaults, **service.connection_options()}

    def open_connection(**given: Any) -> psycopg.Connection[Any]:
        others = {name: value for name, value in given.items() if name not in LIBPQ_OPTIONS}
        options = current_options()
        driver = psycopg.connect(**options, **others)
        watched_link(driver, options, current_options)
        return driver

    def connect() -> None:
        _connect_with(wrapper, open_connection)
        if not is_local:
            wrapper.connection.execute(settings)

    def call_back(callback: Callable[[], object]) -> None:
        before = connections[wrapper.alias]
        connections[wrapper.alias] = wrapper
        vars(wrapper).update(backend, connect=connect)
        # The backend forgets what it had set on the step's connection.
        wrapper.close()
        try:
            with atomic(wrapper.alias) if is_local else nullcontext():
                if is_local:
                    wrapper.connection.execute(settings)
                callback()
        finally:
            # No request ever ends in this thread, so Django would never close them.
            connections.close_all()
            connections[wrapper.alias] = before

    return call_back


@contextmanager
def _attached(
    alias: str, db: psycopg.Connection[Any], *, applies_options: bool = False
) -> Iterator[Any]:
    """Let the backend set `db` up as a new connection. The service restores it afterwards."""

    def lend(
        *, context: Any, cursor_factory: Any, options: str = "", **_: Any
    ) -> psycopg.Connection[Any]:
        vars(db).update(_adapters=AdaptersMap(context), cursor_factory=watched(cursor_factory))
        if applies_options and options and (missing := settings_for_step(options, db)):
            db.execute(statement_for(missing, is_local=False))
        return db

    before = connections[alias]
    wrapper = connections.create_connection(alias)
    # The transaction has its isolation level already, and its connection comes from no pool.
    options = dict(wrapper.settings_dict["OPTIONS"], pool=None)
    options.pop("isolation_level", None)
    wrapper.settings_dict = wrapper.settings_dict | {"OPTIONS": options, "AUTOCOMMIT": True}
    # Code such as `close_old_connections` must not end the step's transaction.
    disabled = dict.fromkeys(("close", "_set_autocommit", "_commit", "_rollback"), lambda *_: None)
    vars(wrapper).update(disabled, connect=django_adapter.refuse_after_return)
    connections[alias] = wrapper
    try:
        _connect_with(wrapper, lend)
        if wrapper.connection is not db:
            # This backend takes its connections from a pool of its own.
            type(wrapper).close(wrapper)
            wrapper.connection = lend(**wrapper.get_connection_params())
            wrapper.init_connection_state()
            connection_created.send(type(wrapper), connection=wrapper)
        wrapper.autocommit = False
        wrapper.create_cursor = partial(_without_hold, wrapper.create_cursor)
        with atomic(alias, savepoint=False):
            yield wrapper
    finally:
        connections[alias] = before
        wrapper.connection = None
        for name in (*disabled, "create_cursor", "close_if_unusable_or_obsolete"):
            vars(wrapper).pop(name, None)
        # The backend forgets what it has set on the connection.
        wrapper.close()


def _without_hold(create_cursor: Callable[..., Any], name: str | None = None) -> Any:
    """Django sees autocommit mode and asks for a cursor WITH HOLD, which cannot lock rows."""
    cursor = create_cursor(name)
    if name:
        cursor._withhold = False  # noqa: SLF001 - only Django can pass the argument
    return cursor


def _connect_with(wrapper: Any, connect: Callable[..., psycopg.Connection[Any]]) -> None:
    wrapper.Database = SimpleNamespace(**vars(psycopg) | {"connect": connect})
    try:
        type(wrapper).connect(wrapper)
    finally:
        del wrapper.Database


class OutermostBlocks(list[Any]):
    """Replaces a wrapper's `atomic_blocks`, whose first entry is raytx's own block.

    `on_end` is called at the end of an outermost block, while its settings still apply.
    """

    def __init__(self, wrapper: Any, loan: Loan, on_end: Callable[[], None]) -> None:
        super().__init__(wrapper.atomic_blocks)
        self._wrapper = wrapper
        self._loan = loan
        self._on_end = on_end
        # As in Django's own tests, a durable block may then run inside this one.
        self[0]._from_testcase = True  # noqa: SLF001
        self._outside = loan.unmanaged = loan.add_db(Borrower())
        # The savepoint of the outermost block, until that block has been rolled back.
        self._unchecked: str | None = None
        self._savepoint: str | None = None
        for name, own in (("commit", self._release), ("rollback", self._undo)):
            method = getattr(wrapper, f"savepoint_{name}")
            setattr(wrapper, f"savepoint_{name}", partial(own, method))
        # Django calls `close_if_unusable_or_obsolete` between requests, also in its test client.
        vars(wrapper).update(
            atomic_blocks=self, close=self._close, close_if_unusable_or_obsolete=lambda: None
        )

    @property
    def is_outside(self) -> bool:
        return len(self) == 1

    def append(self, block: Any) -> None:
        if self.is_outside and not self._loan.has_ended:
            self._savepoint = self._unchecked = self._wrapper.savepoint_ids[-1]
            self._loan.unmanaged = Borrower(is_bound=True)
        super().append(block)

    def pop(self, at: SupportsIndex = -1, /) -> Any:
        block = super().pop(at)
        if self.is_outside and self._savepoint is None:
            self._end()
        return block

    def _release(self, release: Callable[[str], None], savepoint: str) -> None:
        if savepoint == self._unchecked and self.is_outside and not self._loan.has_ended:
            # After this error, Django rolls the block back, and calls this method again.
            with self._wrapper.wrap_database_errors:
                self._check_keys()
        release(savepoint)
        if savepoint == self._savepoint and self.is_outside:
            self._end()

    def _check_keys(self) -> None:
        loan = self._loan
        try:
            if loan.lender.key_checks is not KeyChecks.NONE:
                loan.check_keys()
        except IntegrityError:
            loan.has_violated_key = True
            raise

    def _undo(self, undo: Callable[[str], None], savepoint: str) -> None:
        undo(savepoint)
        if savepoint == self._unchecked:
            self._unchecked = None

    def _end(self) -> None:
        loan = self._loan
        block = self._loan.unmanaged
        if loan.has_ended or not (block and loan.settings):
            return
        if loan.link.status() is TransactionStatus.INTRANS:
            self._on_end()
        loan.settings.commit(block)
        loan.settings.close(block, heir=self._outside)
        loan.unmanaged = self._outside

    def _close(self) -> None:
        if len(self) > 1 and not self._loan.has_ended:
            self._loan.refuse(CLOSES_IN_BLOCK)
