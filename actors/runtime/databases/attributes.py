"""Reads the optional attributes of a `DatabaseService`.

A subclass may use the same names for purposes of its own, so a value of another form is left alone.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from inspect import isfunction, signature
from typing import Any, Final

from raytx.actors.runtime.handlers.operation import Refused
from raytx.actors.runtime.providers.rate_limits import RateLimit
from raytx.lending.savepoints.own_sql import ISOLATION_LEVELS

QUERIES_MAX: Final = 4
WORKERS_MAX: Final = 64


def has_engine(service: Any) -> bool:
    """Whether a service has the attribute. This does not evaluate a property."""
    given = vars(service).get("engine", getattr(type(service), "engine", None))
    return given is not None and not service.uses_django


def isolation_of(service: object) -> str:
    """Return `transaction_isolation` in lower case, or ""."""
    given = getattr(service, "transaction_isolation", "")
    level = str(getattr(given, "name", given)).lower().replace("_", " ")
    return level if level in ISOLATION_LEVELS else ""


def settings_outlast_commits_of(service: object) -> bool | None:
    given = getattr(service, "settings_outlast_commits", None)
    return given if isinstance(given, bool) else None


def has_chosen_connections(service: object) -> bool:
    """Whether the app has set `connections_max`, for which only one base class has a default."""
    owners = (service, *type(service).__mro__)
    return sum("connections_max" in vars(one) for one in owners) > 1


def queries_max_of(service: object) -> int:
    given = getattr(service, "queries_max", None)
    return given if type(given) is int and given > 0 else QUERIES_MAX


def workers_of(service: object) -> int:
    """Return `workers`, or 1 if its value is unusable."""
    return _read_workers(service)[0]


def refusal_for(service: object, error: BaseException) -> Refused | None:
    """Return the refusal that `refusals` has for the nearest class of an exception."""
    codes = _refusals_of(service)
    code = next((codes[kind] for kind in type(error).__mro__ if kind in codes), None)
    if is_code(code):
        return Refused(str.__str__(code), str(error))
    if isinstance(error, BaseExceptionGroup):
        found = [refusal_for(service, member) for member in error.exceptions]
        return None if any(refusal is None for refusal in found) else found[0]
    return None


def ignored_attributes(service: object) -> Iterator[str]:
    """Describe the values that look like settings for raytx, but are not valid."""
    level = getattr(service, "transaction_isolation", None)
    if level and isinstance(level, str) and not isolation_of(service):
        levels = ", ".join(ISOLATION_LEVELS[1:]).upper()
        yield f"`transaction_isolation` is ignored, because {level!r} is not one of {levels}"
    for kind, code in _refusals_of(service).items():
        if isinstance(kind, type) and not is_code(code):
            yield f"`refusals` ignores {kind.__name__}: give it a code such as 'SOLD_OUT'"
    count = getattr(service, "queries_max", None)
    if type(count) is int and count < 1:
        yield "`queries_max` is ignored, because it must be at least 1"
    if not isinstance(getattr(service, "settings_outlast_commits", None), bool | None):
        yield "`settings_outlast_commits` is ignored, because it must be True or False"
    for name in ("commits_last", "frees_rows_in_outages"):
        if not isinstance(getattr(service, name, None), bool | None):
            yield f"`{name}` is ignored, because it must be True or False"
    if isinstance(getattr(type(service), "rate_limit", None), RateLimit):
        yield "`rate_limit` is ignored, because it limits calls to providers: use connections_max"
    _, problem = _read_workers(service)
    if problem:
        yield f"`workers` is ignored, because {problem}; rename it if it has another purpose"


def value_of(given: Any) -> Any:
    """Return an attribute's value or, if that is a function, the function's result."""
    if not callable(given):
        return given
    # A function without parameters becomes a method if it is assigned in the class body.
    function = getattr(given, "__func__", given)
    is_plain = isfunction(getattr(function, "__wrapped__", function))
    return function() if is_plain and not signature(function).parameters else given()


def _read_workers(service: Any) -> tuple[int, str]:
    """Return the number of workers, and why the attribute is unusable, or ""."""
    try:
        given = getattr(service, "workers", None)
    except Exception as error:  # noqa: BLE001 - a subclass's own property may raise anything
        return 1, f"reading it raised {type(error).__name__}"
    if given is None:
        return 1, ""
    if type(given) is not int:
        return 1, f"its type is {type(given).__name__}, not int"
    if not 1 <= given <= WORKERS_MAX:
        return 1, f"{given} is not from 1 to {WORKERS_MAX}"
    if given > service.connections_max:
        return 1, f"{given} workers need a `connections_max` of at least {given}"
    return given, ""


def _refusals_of(service: object) -> Mapping[Any, Any]:
    given = getattr(service, "refusals", None)
    return given if isinstance(given, Mapping) else {}


def is_code(code: object) -> bool:
    with suppress(ValueError):
        return isinstance(code, str) and Refused(code).code == code
    return False
