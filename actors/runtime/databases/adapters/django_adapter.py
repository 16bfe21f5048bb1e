"""Adapts a service's handlers to Django, in the ways that all dialects share.

A query cache that is invalidated at the end of an `atomic()` block can be refilled with old rows
before the flow commits, so the app should invalidate it in a callback too.
"""

import traceback
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from copy import copy
from dataclasses import fields, is_dataclass
from functools import partial, wraps
from types import MethodType
from typing import Any, Final, NoReturn

from django.core.exceptions import ImproperlyConfigured
from django.db import connections, router
from django.db.models.query import QuerySet, RawQuerySet
from django.db.transaction import TransactionManagementError

from raytx.actors.runtime.databases.adapters import sql_methods
from raytx.actors.runtime.databases.dialect import OF_VENDOR, dialect_named, dialect_of
from raytx.actors.runtime.handlers.binding import definition_error
from raytx.actors.runtime.handlers.operation import Refused
from raytx.errors import config_error
from raytx.lending.app_errors import UnsupportedCodeError
from raytx.lending.django_escapes import watch_other_connections
from raytx.lending.loan import Loan
from raytx.lending.watched_threads import watching

_LAZY: Final = (QuerySet, RawQuerySet, Iterator)
_IS_LENT: Final = ContextVar("raytx_django", default=False)
_MANUAL: Final = (
    "this is forbidden in a step, which is always in a transaction: use `with "
    "transaction.atomic():` instead of set_autocommit(), commit() and rollback()"
)
CLOSES_IN_BLOCK: Final = (
    "connection.close() inside atomic() cannot discard that block in a step: raise an exception, "
    "or call transaction.set_rollback(True)"
)
CAUGHT: Final = (
    "the handler caught a database error and continued, or called set_rollback: put the "
    "statement that may fail in `with transaction.atomic():`, or return Refused"
)


class CallbackBlock:
    """Runs the `on_commit` callbacks of one of the app's transactions through `call_back`.

    As in Django, a callback that raises stops the later ones, unless it is `robust`.
    """

    def __init__(self, call_back: Callable[[Callable[[], object]], None]) -> None:
        self._call_back = call_back
        self._is_stopped = False

    def run(self, callback: Callable[[], object], *, is_robust: bool) -> None:
        if not self._is_stopped:
            self._is_stopped = not is_robust
            self._call_back(callback)
            self._is_stopped = False


def adapt_to_django(service: Any) -> None:
    watch_other_connections()
    for name, method in sql_methods.methods_with_connection(service):
        kind = sql_methods.class_of_connection(method)
        # Each ORM would undo the savepoints of the other, and Django changes how JSON is read.
        if any(base.__module__.startswith("sqlalchemy.") for base in kind.__mro__):
            problem = (
                f"cannot receive a {kind.__name__}, because a DjangoService lends its connection "
                "to Django: annotate `db` as the driver's Connection, or derive from "
                "DatabaseService"
            )
            raise definition_error(type(service), name, problem)
        if sql_methods.is_step_handler(name) and sql_methods.is_async(type(service), name):
            problem = (
                "is `async def`, but Django has no asynchronous transactions: write `def`, and "
                "call asynchronous code with asgiref's async_to_sync"
            )
            raise definition_error(type(service), name, problem)
        vars(service)[name] = MethodType(_with_django(method), service)


def options_of_alias(service: str, alias: str) -> dict[str, Any]:
    """Return the connection options from Django's settings, or raise E_CONFIG."""
    try:
        if alias not in connections:
            problem = f"is not in Django's DATABASES: choose one of {', '.join(connections)}"
        else:
            wrapper = connections.create_connection(alias)
            if wrapper.vendor in OF_VENDOR:
                return dialect_named(OF_VENDOR[wrapper.vendor]).options_of_django(service, wrapper)
            problem = (
                f"is a {wrapper.display_name} database, but only PostgreSQL and MySQL can take part"
            )
    except ImproperlyConfigured as error:
        problem = f"cannot be used: {error}"
    raise config_error(f"service {service!r}: its alias {alias!r} {problem}", "alias")


def option_of_alias(alias: str, name: str) -> Any:
    return connections[alias].settings_dict["OPTIONS"].get(name)


def checked_call(wrapper: Any, loan: Loan | None, call: Callable[[], Any]) -> Any:
    """Call a handler that must leave the wrapper's transaction usable."""
    with _with_permanent_misuse(wrapper, loan):
        result = _evaluated(watching(loan, call))
        if wrapper.needs_rollback and not isinstance(result, Refused):
            raise TransactionManagementError(CAUGHT)
    return result


def _with_django(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(service: Any, db: Any, *arguments: Any, **options: Any) -> Any:
        # One handler may call another, and the app's own views may call a handler too.
        if _IS_LENT.get():
            return method(service, db, *arguments, **options)
        return dialect_of(db).with_django(
            service, db, lambda lent: method(service, lent, *arguments, **options)
        )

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
            loan.fail_after_error(CAUGHT)
        elif loan and not loan.failure:
            stack = traceback.extract_tb(error.__traceback__)
            is_manual = stack[-1].name == "validate_no_atomic_block"
            loan.failure = UnsupportedCodeError(_MANUAL if is_manual else str(error), stack)
        raise


@contextmanager
def without_other_aliases(service: Any) -> Iterator[None]:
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


def refuse_after_return() -> NoReturn:
    raise TransactionManagementError("the handler that received this connection has returned")


def _refuse(service: Any, alias: str) -> NoReturn:
    own = service.alias
    problem = f"service {service.name!r} may use only the database alias {own!r}, because"
    readers = [type(one).__name__ for one in router.routers if hasattr(one, "db_for_read")]
    advice = f"pass using={own!r}, or give {alias!r} a DjangoService of its own"
    if readers:
        advice = (
            f"if the router {' or '.join(readers)} sends reads to a replica, let its db_for_read "
            f"return {own!r} while connections[{own!r}].in_atomic_block is true; otherwise {advice}"
        )
    raise TransactionManagementError(
        f"{problem} {alias!r} is outside the step's transaction: {advice}"
    )
