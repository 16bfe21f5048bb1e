"""Lends a step's connection to Django, which then behaves as it does inside `atomic()`."""

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from copy import copy
from dataclasses import fields, is_dataclass
from functools import partial, wraps
from types import MethodType
from typing import Any, Final, NoReturn

import psycopg
from django.core.exceptions import ImproperlyConfigured
from django.db import Error, connections
from django.db.backends.signals import connection_created
from django.db.models.query import QuerySet, RawQuerySet
from django.db.transaction import TransactionManagementError, atomic
from psycopg import pq
from psycopg.adapt import AdaptersMap

from raytx.actors.runtime.databases.session import ON_COMMIT
from raytx.actors.runtime.operation import Refused, definition_error
from raytx.actors.runtime.sql_methods import class_of_connection, methods_with_connection
from raytx.orchestrator.errors import config_error

_LIBPQ_OPTIONS: Final = {one.keyword.decode() for one in pq.Conninfo.get_defaults()}
_LAZY: Final = (QuerySet, RawQuerySet, Iterator)
_IS_LENT: Final = ContextVar("raytx_django", default=False)


def adapt_to_django(service: Any) -> None:
    for name, method in methods_with_connection(service):
        kind = class_of_connection(method)
        # Each ORM would undo the savepoints of the other, and Django changes how JSON is read.
        if any(base.__module__.startswith("sqlalchemy.") for base in kind.__mro__):
            problem = (
                f"cannot receive a {kind.__name__}, because a DjangoService lends its connection "
                "to Django: annotate `db` as a psycopg Connection, or derive from DatabaseService"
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
            return {name: value for name, value in given.items() if name in _LIBPQ_OPTIONS}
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
        try:
            with _lent(service, db) as wrapper, atomic(service.alias, savepoint=False):
                result = _evaluated(method(service, db, *arguments, **options))
                if not isinstance(result, Refused):
                    _keep(wrapper)
                return result
        except Error as error:
            # The service recognizes lock timeouts and constraints by psycopg's errors.
            if not isinstance(cause := error.__cause__, psycopg.Error):
                raise
            raise cause.with_traceback(error.__traceback__) from None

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
        for one in fields(result):
            object.__setattr__(result, one.name, _evaluated(getattr(result, one.name)))
    return result


def _keep(wrapper: Any) -> None:
    if wrapper.needs_rollback:
        raise TransactionManagementError(
            "the handler caught a database error and continued, or called set_rollback: put the "
            "statement that may fail in `with transaction.atomic():`, or return Refused"
        )
    ON_COMMIT.get([]).extend(partial(_call_back, one[1]) for one in wrapper.run_on_commit)


def _call_back(callback: Callable[[], object]) -> None:
    try:
        callback()
    finally:
        # No request ever ends in this thread, so Django would never close them.
        connections.close_all()


@contextmanager
def _lent(service: Any, db: psycopg.Connection[Any]) -> Iterator[Any]:
    """Replace this thread's connections: the service's alias gets `db`, and the others refuse."""
    before, token = {alias: connections[alias] for alias in connections}, _IS_LENT.set(True)
    try:
        for alias in before:
            connections[alias] = other = connections.create_connection(alias)
            other.connect = partial(_refuse, service, alias)
        wrapper = connections[service.alias]
        try:
            _attach(wrapper, db)
            yield wrapper
        finally:
            wrapper.connection = None
    finally:
        _IS_LENT.reset(token)
        for alias, own in before.items():
            connections[alias] = own


def _attach(wrapper: Any, db: psycopg.Connection[Any]) -> None:
    """Set the connection up as Django would. The service restores it after the handler."""
    options = wrapper.get_connection_params()
    vars(db).update(
        _adapters=AdaptersMap(options["context"]), cursor_factory=options["cursor_factory"]
    )
    role = wrapper.settings_dict["OPTIONS"].get("assume_role")
    for name, value in (("TimeZone", wrapper.timezone_name), ("role", role)):
        if value and db.info.parameter_status(name) != value:
            db.execute("SELECT set_config(%s, %s, true)", [name, value])
    wrapper.connection, wrapper.autocommit = db, False
    # Code such as `close_old_connections` must not end the step's transaction.
    wrapper.close = lambda: None
    connection_created.send(type(wrapper), connection=wrapper)


def _refuse(service: Any, alias: str) -> NoReturn:
    if alias == service.alias:
        raise TransactionManagementError("the handler that received this connection has returned")
    raise TransactionManagementError(
        f"service {service.name!r} may use only the database alias {service.alias!r}, because "
        f"changes to {alias!r} would commit at once: pass using={service.alias!r}, or give "
        f"{alias!r} a DjangoService of its own"
    )
