"""Checks and reads the optional attributes of a `DatabaseService`.

`App` refuses a service with an invalid value. If the app allows `ignored_setting`, the attribute
counts as unset.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from inspect import isfunction
from typing import Any, Final

from raytx.actors.runtime.handlers.operation import Refused
from raytx.actors.runtime.providers.rate_limits import RateLimit
from raytx.lending.savepoints.own_sql import ISOLATION_LEVELS
from raytx.values.annotations import signature_of

QUERIES_MAX: Final = 4
WORKERS_MAX: Final = 64
# At these levels, all steps of a flow read from the snapshot that the first one has taken.
SNAPSHOT_LEVELS: Final = ("repeatable read", "serializable")


def has_engine(service: Any) -> bool:
    """Whether a service has the attribute. This does not evaluate a property."""
    given = vars(service).get("engine", getattr(type(service), "engine", None))
    return given is not None and not service.uses_django


def isolation_of(service: object) -> str:
    """Return `transaction_isolation` in lower case, or ""."""
    return _level_of(_setting(service, "transaction_isolation", ""))


def level_of(service: Any) -> str:
    """Return the level of a service's steps in lower case, or "" if its web app chooses that."""
    return isolation_of(service) or ("" if service.raytx_prepares_early else "serializable")


def settings_outlast_commits_of(service: object) -> bool | None:
    outlast: bool | None = _setting(service, "settings_outlast_commits", None)
    return outlast


def has_chosen_connections(service: object) -> bool:
    """Whether the app has set `connections_max`, for which only one base class has a default."""
    owners = (service, *type(service).__mro__)
    return sum("connections_max" in vars(one) for one in owners) > 1


def queries_max_of(service: object) -> int:
    return int(_setting(service, "queries_max", QUERIES_MAX))


def workers_of(service: object) -> int:
    return int(_setting(service, "workers", 1))


def refusal_for(service: object, error: BaseException) -> Refused | None:
    """Return the refusal that `refusals` has for the nearest class of an exception."""
    codes = _setting(service, "refusals", {})
    code = next((codes[kind] for kind in type(error).__mro__ if kind in codes), None)
    if code is not None:
        return Refused(str.__str__(code), str(error))
    if isinstance(error, BaseExceptionGroup):
        found = [refusal_for(service, member) for member in error.exceptions]
        return None if any(refusal is None for refusal in found) else found[0]
    return None


def ignored_attributes(service: object) -> Iterator[str]:
    """Describe the attributes whose values raytx cannot use."""
    for name in _CHECKS:
        if problem := _problem_with(service, name):
            yield f"`{name}` is ignored, because {problem}"
    if isinstance(getattr(type(service), "rate_limit", None), RateLimit):
        yield "`rate_limit` is ignored, because it limits calls to providers: use connections_max"


def value_of(given: Any) -> Any:
    """Return an attribute's value or, if that is a function, the function's result."""
    if not callable(given):
        return given
    # A function without parameters becomes a method if it is assigned in the class body.
    function = getattr(given, "__func__", given)
    is_plain = isfunction(getattr(function, "__wrapped__", function))
    return function() if is_plain and not signature_of(function).parameters else given()


def is_code(code: object) -> bool:
    with suppress(ValueError):
        return isinstance(code, str) and Refused(code).code == code
    return False


def _setting(service: object, name: str, default: object) -> Any:
    given = getattr(service, name, None)
    return default if given is None or _problem_with(service, name) else given


def _problem_with(service: object, name: str) -> str:
    given = getattr(service, name, None)
    return "" if given is None else _CHECKS[name](service, given)


def _level_of(given: object) -> str:
    """Take a level's name, or a member of psycopg's or Django's `IsolationLevel`."""
    return str(getattr(given, "name", given)).lower().replace("_", " ")


def _check_level(_service: object, given: object) -> str:
    if given == "" or _level_of(given) in ISOLATION_LEVELS:
        return ""
    return f"{given!r} is not one of {', '.join(ISOLATION_LEVELS[1:]).upper()}"


def _check_refusals(service: Any, given: object) -> str:
    if not isinstance(given, Mapping):
        return "it must map exception classes to codes"
    for key, code in given.items():
        is_class = isinstance(key, type) and issubclass(key, BaseException)
        is_status = service.raytx_prepares_early and isinstance(key, int)
        if not (is_class or is_status):
            return f"its key {key!r} is not an exception class"
        if not is_code(code):
            return f"{getattr(key, '__name__', key)} needs a code such as 'SOLD_OUT'"
    return ""


def _check_switch(_service: object, given: object) -> str:
    return "" if isinstance(given, bool) else "it must be True or False"


def _check_queries_max(_service: object, given: object) -> str:
    return "" if type(given) is int and given > 0 else "it must be an int of at least 1"


def _check_workers(service: Any, given: object) -> str:
    if type(given) is not int:
        return f"its type is {type(given).__name__}, not int"
    if not 1 <= given <= WORKERS_MAX:
        return f"{given} is not from 1 to {WORKERS_MAX}"
    if given > service.connections_max:
        return f"{given} workers need a `connections_max` of at least {given}"
    return ""


# Each function returns what is wrong with a value other than None, or "".
_CHECKS: Final[Mapping[str, Callable[[Any, object], str]]] = {
    "transaction_isolation": _check_level,
    "refusals": _check_refusals,
    "queries_max": _check_queries_max,
    "workers": _check_workers,
    "settings_outlast_commits": _check_switch,
    "commits_last": _check_switch,
    "frees_rows_in_outages": _check_switch,
}
