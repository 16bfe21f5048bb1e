"""Checks and adapts the definition of a service whose methods receive a database connection."""

import inspect
import re
import sys
from collections.abc import Callable, Iterator
from functools import wraps
from types import MethodType
from typing import Any, Final

from raytx.actors.runtime.databases.dialect import dialect_of
from raytx.actors.runtime.handlers.binding import HANDLER, definition_error
from raytx.definitions.service_kind import ServiceKind
from raytx.values.annotations import resolved, signature_of, without_aliases

TIMEOUT_MS_MAX: Final = 3_600_000
_UNSPECIFIED: Final = (object, Any, inspect.Parameter.empty)
_COMPENSATING: Final = ("prepare_", "commit_", "rollback_", "perform_", "query_")


def methods_with_connection(service: Any) -> Iterator[tuple[str, Callable[..., Any]]]:
    cls = type(service)
    prefixes = ("transact_", "query_") if service.raytx_kind.locks else _COMPENSATING
    for name in dir(cls):
        is_lent = name.startswith(prefixes) or name == "audit" or _is_direct(service, name)
        if not is_lent:
            continue
        method = inspect.getattr_static(cls, name)
        if inspect.isfunction(method):
            yield name, method


def is_step_handler(name: str) -> bool:
    """Whether one of the `methods_with_connection` may write."""
    return not name.startswith("query_") and name != "audit"


def _is_direct(service: Any, name: str) -> bool:
    """A `DatabaseService` may have a helper such as `prepare_Row`, whose name no handler has."""
    return service.raytx_kind is ServiceKind.DATABASE and HANDLER.fullmatch(name) is not None


def adapt_to_sqlalchemy(service: Any) -> None:
    """Replace each method that asks for SQLAlchemy with one that takes the step's connection."""
    cls = type(service)
    for name, method in methods_with_connection(service):
        kind = class_of_connection(method)
        awaits = service.raytx_kind is ServiceKind.DATABASE and is_async(cls, name)
        allowed = ("AsyncSession", "AsyncConnection") if awaits else ("Session", "Connection")
        bases = {
            base.__name__ for base in kind.__mro__ if base.__module__.startswith("sqlalchemy.")
        }
        if bases.intersection(allowed):
            check_sqlalchemy(service, name)
            vars(service)[name] = MethodType(_with_sqlalchemy(method, kind), service)
        elif kind.__module__.startswith("sqlalchemy."):
            problem = f"cannot receive a {kind.__name__}: use SQLAlchemy's {' or '.join(allowed)}"
            raise definition_error(cls, name, problem)
        elif awaits and is_step_handler(name):
            problem = (
                "is `async def`, so annotate `db` as SQLAlchemy's AsyncSession, or write `def`"
            )
            raise definition_error(cls, name, problem)
        elif service.raytx_kind is ServiceKind.DATABASE and kind in _UNSPECIFIED and not awaits:
            vars(service)[name] = MethodType(_with_sqlalchemy(method, None), service)


def check_sqlalchemy(service: object, member: str) -> None:
    version = sys.modules["sqlalchemy"].__version__
    if tuple(map(int, re.findall(r"\d+", version)[:3])) < (2, 0, 22):
        problem = f"needs SQLAlchemy 2.0.22 or later, but {version} is installed"
        raise definition_error(type(service), member, problem)


def is_async(cls: type, name: str) -> bool:
    method = inspect.unwrap(inspect.getattr_static(cls, name), stop=inspect.iscoroutinefunction)
    return inspect.iscoroutinefunction(method)


def _with_sqlalchemy(method: Callable[..., Any], kind: type | None) -> Callable[..., Any]:
    @wraps(method)
    def call(service: object, /, *arguments: Any, **options: Any) -> Any:
        if not arguments:
            return method(service, **options)
        # One handler may call another, and pass on what it has received.
        db, *rest = arguments
        return dialect_of(db).with_sqlalchemy(
            kind, db, lambda lent: method(service, lent, *rest, **options)
        )

    return call


def class_of_connection(method: Callable[..., Any]) -> type:
    """Return the class that annotates a method's first parameter after `self`, or `object`."""
    for parameter in list(signature_of(method).parameters.values())[1:2]:
        try:
            kind = without_aliases(
                resolved(parameter.annotation, inspect.unwrap(method).__globals__)
            )
        except NameError, TypeError, AttributeError:
            # If the method is a handler, the service's own checks report the annotation.
            return object
        if isinstance(kind, type):
            return kind
    return object


def check_limit(service: object, name: str, highest: int) -> None:
    value: object = getattr(service, name)
    if type(value) is not int or not 1 <= value <= highest:
        problem = f"must be a whole number from 1 to {highest}; got {value!r}"
        raise definition_error(type(service), name, problem)


def check_timeouts(service: Any) -> None:
    for name in ("statement_timeout", "lock_timeout"):
        if hasattr(service, name):
            raise definition_error(type(service), name, f"has no unit: write {name}_ms")
        check_limit(service, f"{name}_ms", TIMEOUT_MS_MAX)
    if service.lock_timeout_ms >= service.statement_timeout_ms:
        problem = f"must be below statement_timeout_ms; got {service.lock_timeout_ms}"
        raise definition_error(type(service), "lock_timeout_ms", problem)
