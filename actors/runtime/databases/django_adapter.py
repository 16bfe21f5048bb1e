"""Lends a step's connection to Django, which then behaves as it does inside `atomic()`.

The app's backend, such as that of GeoDjango or django-tenants, runs its usual connection setup for
each step. An `on_commit` callback that raises stops the later callbacks of its block, unless it is
`robust`. A query cache that is invalidated at the end of an `atomic()` block can be refilled with
old rows before the flow commits, so the app should invalidate it in a callback too.
"""

import traceback
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from copy import copy
from dataclasses import fields, is_dataclass
from functools import cache, partial, wraps
from types import MethodType, SimpleNamespace
from typing import Any, Final, NoReturn

import psycopg
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.db.backends.postgresql.base import DatabaseWrapper
from django.db.backends.signals import connection_created
from django.db.models.query import QuerySet, RawQuerySet
from django.db.transaction import TransactionManagementError, atomic
from psycopg.adapt import AdaptersMap

from raytx.actors.runtime.databases.connection import LIBPQ_OPTIONS
from raytx.actors.runtime.databases.django_blocks import OutermostBlocks
from raytx.actors.runtime.databases.plain_connection import watched
from raytx.actors.runtime.handlers.binding import definition_error
from raytx.actors.runtime.handlers.operation import Refused
from raytx.actors.runtime.sql.sql_methods import (
    class_of_connection,
    is_async,
    methods_with_connection,
)
from raytx.lending.app_errors import UnsupportedCodeError
from raytx.lending.django_caches import without_query_cache
from raytx.lending.django_escapes import watch_other_connections
from raytx.lending.loan import LOAN, Loan
from raytx.lending.session_state import statement_for, without_own
from raytx.lending.statements import Effect
from raytx.lending.watched_threads import watching
from raytx.orchestrator.errors import config_error

_LAZY: Final = (QuerySet, RawQuerySet, Iterator)
_IS_LENT: Final = ContextVar("raytx_django", default=False)
_MANUAL: Final = (
    "this is forbidden in a step, which is always in a transaction: use `with "
    "transaction.atomic():` instead of set_autocommit(), commit() and rollback()"
)
_CAUGHT: Final = (
    "the handler caught a database error and continued, or called set_rollback: put the "
    "statement that may fail in `with transaction.atomic():`, or return Refused"
)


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
            raise TransactionManagementError(_CAUGHT)
        if wrapper.run_on_commit:
            raise TransactionManagementError(
                "a step of a SqlService cannot use on_commit: use an after-commit step instead"
            )


def adapt_to_django(service: Any) -> None:
    watch_other_connections()
    for name, method in methods_with_connection(service):
        kind = class_of_connection(method)
        # Each ORM would undo the savepoints of the other, and Django changes how JSON is read.
        if any(base.__module__.startswith("sqlalchemy.") for base in kind.__mro__):
            problem = (
                f"cannot receive a {kind.__name__}, because a DjangoService lends its connection "
                "to Django: annotate `db` as a psycopg Connection, or derive from DatabaseService"
            )
            raise definition_error(type(service), name, problem)
        if name.startswith("transact_") and is_async(type(service), name):
            problem = (
                "is `async def`, but Django has no asynchronous transactions: write `def`, and "
                "call asynchronous code with asgiref's async_to_sync"
            )
            raise definition_error(type(service), name, problem)
        vars(service)[name] = MethodType(_with_django(method), service)


def options_of_alias(service: str, alias: str) -> dict[str, Any]:
    """Return libpq's options from Django's settings, or raise E_CONFIG."""
    try:
        if alias not in connections:
            problem = f"is not in Django's DATABASES: choose one of {', '.join(connections)}"
        elif (wrapper := connections.create_connection(alias)).vendor != "postgresql":
            problem = f"is a {wrapper.display_name} database, but only PostgreSQL can take part"
        else:
            given = wrapper.get_connection_params()
            return {name: value for name, value in given.items() if name in LIBPQ_OPTIONS}
    except ImproperlyConfigured as error:
        problem = f"cannot be used: {error}"
    raise config_error(f"service {service!r}: its alias {alias!r} {problem}", "alias")


def isolation_of_alias(alias: str) -> str:
    level = connections.settings[alias]["OPTIONS"].get("isolation_level")
    return psycopg.IsolationLevel(level).name.lower().replace("_", " ") if level else ""


def _with_django(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(service: Any, db: Any, *arguments: Any, **options: Any) -> Any:
        # One handler may call another, and the app's own views may call a handler too.
        if _IS_LENT.get() or not isinstance(db, psycopg.Connection):
            return method(service, db, *arguments, **options)
        loan = LOAN.get()
        with (
            loan.for_orm() if loan else nullcontext(),
            without_query_cache(loan, service.alias) if loan else nullcontext(),
            _without_other_aliases(service),
            _attached(service.alias, db) as wrapper,
        ):
            callbacks = _Callbacks(service, wrapper, loan) if loan else None
            with _with_permanent_misuse(wrapper, loan):
                result = _evaluated(watching(loan, method, service, db, *arguments, **options))
                if wrapper.needs_rollback and not isinstance(result, Refused):
                    raise TransactionManagementError(_CAUGHT)
            if callbacks and not isinstance(result, Refused):
                callbacks.keep()
            return result

    return call


def _evaluated(result: Any) -> Any:
    """Run a result's lazy queries, which would otherwise run outside the step's transaction."""
    if type(result) is list or isinstance(result, _LAZY):
        return list(map(_evaluated, result))
    if isinstance(result, tuple):
        return getattr(result, "_make", tuple)(map(_evaluated, result))
    if type(result) in (dict, defaultdict, OrderedDict):
        result = copy(result)
        for key, value in list(result.items()):
            result[key] = _evaluated(value)
    elif is_dataclass(type(result)):
        result = copy(result)
        for field in fields(result):
            object.__setattr__(result, field.name, _evaluated(getattr(result, field.name)))
    return result


@contextmanager
def _with_permanent_misuse(wrapper: Any, loan: Loan | None) -> Iterator[None]:
    try:
        yield
    except TransactionManagementError as error:
        if loan and wrapper.needs_rollback:
            loan.fail_after_error(_CAUGHT)
        elif loan and not loan.failure:
            stack = traceback.extract_tb(error.__traceback__)
            is_manual = stack[-1].name == "validate_no_atomic_block"
            loan.failure = UnsupportedCodeError(_MANUAL if is_manual else str(error), stack)
        raise


class _Callbacks:
    """Notes the tenant of each `on_commit` callback when plain Django would run it."""

    def __init__(self, service: Any, wrapper: Any, loan: Loan) -> None:
        self._service, self._wrapper, self._loan = service, wrapper, loan
        # A rollback rebuilds the entries of `run_on_commit`, but each keeps its set of savepoints.
        # The id of that set is the key, and stays unique while the entry is kept here.
        self._due: dict[int, tuple[object, Callable[[], None]]] = {}
        self._blocks = OutermostBlocks(wrapper, loan, self._note)
        wrapper.on_commit = partial(self._on_commit, wrapper.on_commit)

    def keep(self) -> None:
        self._note()
        self._wrapper.inc_thread_sharing()
        entries = self._wrapper.run_on_commit
        self._loan.callbacks.extend(self._due[id(entry[0])][1] for entry in entries)

    def _on_commit(self, method: Callable[..., None], /, *values: Any, **options: Any) -> None:
        method(*values, **options)
        if self._blocks.is_outside and not (self._loan.has_ended or self._wrapper.needs_rollback):
            self._note()

    def _note(self) -> None:
        """Note the callbacks of one of the app's transactions."""
        new = [entry for entry in self._wrapper.run_on_commit if id(entry[0]) not in self._due]
        if not new:
            return
        call_back, is_stopped = _caller_as_of_now(self._service, self._wrapper, self._loan), False

        def run(callback: Callable[[], object], *, is_robust: bool) -> None:
            nonlocal is_stopped
            if not is_stopped:
                is_stopped = not is_robust
                call_back(callback)
                is_stopped = False

        for entry in new:
            self._due[id(entry[0])] = entry, partial(run, entry[1], is_robust=entry[2])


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
    settings = statement_for(without_own(loan.mentioned.settings_of(loan.link)), is_local=is_local)

    def open_connection(**given: Any) -> psycopg.Connection[Any]:
        others = {name: value for name, value in given.items() if name not in LIBPQ_OPTIONS}
        return psycopg.connect(
            **{"client_encoding": "UTF8", **service.connection_options()}, **others
        )

    def connect() -> None:
        _connect_with(wrapper, open_connection)
        if not is_local:
            wrapper.connection.execute(settings)

    def call_back(callback: Callable[[], object]) -> None:
        before, connections[wrapper.alias] = connections[wrapper.alias], wrapper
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
def _without_other_aliases(service: Any) -> Iterator[None]:
    before = {alias: connections[alias] for alias in connections if alias != service.alias}
    token = _IS_LENT.set(True)
    try:
        for alias in before:
            connections[alias] = other = connections.create_connection(alias)
            other.connect = partial(_refuse, service, alias)
        yield
    finally:
        _IS_LENT.reset(token)
        for alias, own in before.items():
            connections[alias] = own


@contextmanager
def _attached(alias: str, db: psycopg.Connection[Any]) -> Iterator[Any]:
    """Let the backend set `db` up as a new connection. The service restores it afterwards."""

    def lend(*, context: Any, cursor_factory: Any, **_: Any) -> psycopg.Connection[Any]:
        vars(db).update(_adapters=AdaptersMap(context), cursor_factory=watched(cursor_factory))
        return db

    before, wrapper = connections[alias], connections.create_connection(alias)
    # The transaction has its isolation level already, and its connection comes from no pool.
    options = dict(wrapper.settings_dict["OPTIONS"], pool=None)
    options.pop("isolation_level", None)
    wrapper.settings_dict = wrapper.settings_dict | {"OPTIONS": options, "AUTOCOMMIT": True}
    # Code such as `close_old_connections` must not end the step's transaction.
    disabled = dict.fromkeys(("close", "_set_autocommit", "_commit", "_rollback"), lambda *_: None)
    vars(wrapper).update(disabled, connect=_refuse_after_return)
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
        connections[alias], wrapper.connection = before, None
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


def _refuse_after_return() -> NoReturn:
    raise TransactionManagementError("the handler that received this connection has returned")


def _refuse(service: Any, alias: str) -> NoReturn:
    raise TransactionManagementError(
        f"service {service.name!r} may use only the database alias {service.alias!r}, because "
        f"changes to {alias!r} would commit at once: pass using={service.alias!r}, or give "
        f"{alias!r} a DjangoService of its own"
    )
