"""Checks an app's `allow` and `invariants`, and the attributes of its services."""

import inspect
from collections.abc import Collection, Iterable, Mapping
from difflib import get_close_matches

from raytx.errors import DefiniteError, ErrorCode, config_error
from raytx.hazards.rules import HAZARDS, Hazard, HazardRules, HazardScope
from raytx.limits import ECHO_CHARS_MAX, clipped

# The names of an app's flows and of its services.
OwnerNames = Mapping[HazardScope, Collection[str]]


def check_allow(allow: object, names: OwnerNames) -> None:
    """Raise E_CONFIG for an unknown hazard, service or flow."""
    if isinstance(allow, str | bytes) or not isinstance(allow, Collection):
        raise config_error('allow: must be a list, as in allow=["shop.outside_write"]', "allow")
    for entry in allow:
        if problem := _problem_of(entry, names):
            raise config_error(f"allow: {_shown(entry)} {problem}", "allow")


def check_invariants(invariants: object) -> None:
    """Raise E_CONFIG for anything whose assertions would not run when it is called."""
    if not (isinstance(invariants, Collection) and all(map(callable, invariants))):
        problem = "must be a list of functions, as in invariants=[books_balance]"
        raise config_error(f"invariants: {problem}", "invariants")
    kinds = inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction
    for invariant in invariants:
        if any(is_kind(invariant) for is_kind in kinds):
            name = getattr(invariant, "__name__", "an invariant")
            problem = f"write {name} with `def` and `assert`, without `async` and `yield`"
            raise config_error(f"invariants: {problem}", "invariants")


def check_attributes(service: object, rules: HazardRules) -> None:
    """Raise E_SERVICE_DEFINITION for a setting that raytx would ignore, unless that is allowed."""
    if rules.refuses(Hazard.IGNORED_SETTING):
        for text in ignored_settings(service):
            where = f"service {rules.owner!r} ({type(service).__qualname__}): {text}"
            message = rules.refusal(Hazard.IGNORED_SETTING, where)
            raise DefiniteError(ErrorCode.SERVICE_DEFINITION, message)


def ignored_settings(service: object) -> Iterable[str]:
    """Describe the attributes that look like settings for raytx, but are not valid."""
    found: Iterable[str] = getattr(service, "_raytx_ignored_settings", tuple)()
    return found


def allowed_among(allow: Iterable[str], names: OwnerNames) -> list[str]:
    """Return the entries for a test's copy of the app, which has only these services and flows."""
    return [entry for entry in allow if not _problem_of(entry, names)]


def _problem_of(entry: object, names: OwnerNames) -> str:
    if not isinstance(entry, str):
        return 'is not text: write "HAZARD", "SERVICE.HAZARD" or "FLOW.HAZARD"'
    owner, has_owner, name = entry.rpartition(".")
    if name not in HAZARDS:
        close = get_close_matches(name, list(Hazard), 1)
        return f"names no hazard: use {close[0] if close else 'one of ' + ', '.join(Hazard)}"
    scope = HAZARDS[Hazard(name)].scope
    if has_owner and scope is HazardScope.APP:
        return f'applies to the whole app: write "{name}"'
    if has_owner and owner not in names[scope]:
        known = ", ".join(sorted(names[scope])) or "none"
        return f"must begin with the name of a {scope}; the app has {known}"
    return ""


def _shown(value: object) -> str:
    return clipped(repr(value), ECHO_CHARS_MAX)
