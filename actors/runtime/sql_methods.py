"""Checks and adapts the definition of a service whose methods receive a database connection."""

# ruff: noqa: PLC0415 - SQLAlchemy is an extra

import inspect
import sys
from collections.abc import Callable, Iterator
from types import MethodType
from typing import Any, Final

from raytx.actors.runtime.operation import definition_error
from raytx.orchestrator.extras import from_extra
from raytx.orchestrator.values.annotations import resolved, without_aliases

TIMEOUT_MS_MAX: Final = 3_600_000
_COMPENSATING: Final = ("prepare_", "commit_", "rollback_", "perform_", "query_")


def methods_with_connection(service: Any) -> Iterator[tuple[str, Callable[..., Any]]]:
    cls = type(service)
    prefixes = ("transact_", "query_") if service.is_serializable else _COMPENSATING
    for name in [one for one in dir(cls) if one.startswith(prefixes) or one == "audit"]:
        if inspect.isfunction(method := inspect.getattr_static(cls, name)):
            yield name, method


def adapt_to_sqlalchemy(service: object) -> None:
    """Replace each method that asks for SQLAlchemy with one that takes a psycopg connection."""
    if "sqlalchemy" not in sys.modules:
        return
    from sqlalchemy import Connection
    from sqlalchemy.orm import Session

    for name, method in methods_with_connection(service):
        kind = class_of_connection(method)
        if issubclass(kind, Session | Connection):
            with from_extra("sqlalchemy", "a handler with SQLAlchemy"):
                from raytx.actors.runtime.sqlalchemy_adapter import with_sqlalchemy

            vars(service)[name] = MethodType(with_sqlalchemy(method, kind), service)
        elif kind.__module__.startswith("sqlalchemy."):
            problem = f"cannot receive a {kind.__name__}: use SQLAlchemy's Session or Connection"
            raise definition_error(type(service), name, problem)


def class_of_connection(method: Callable[..., Any]) -> type:
    """Return the class that annotates a method's first parameter after `self`, or `object`."""
    for parameter in list(inspect.signature(method).parameters.values())[1:2]:
        try:
            kind = without_aliases(
                resolved(parameter.annotation, inspect.unwrap(method).__globals__)
            )
        except (NameError, TypeError, AttributeError):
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
