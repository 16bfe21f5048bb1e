"""Correct the names of flows, services and codes that a user typed, and refuse unknown ones.

Letter case does not matter, except to `pause`, `resume`, `pin` and `unpin`, which do not correct a
name. The error for an unknown name lists the existing names, or suggests the name that was probably
meant.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

import msgspec

from raytx.application.app import App
from raytx.errors import DefiniteError, config_error, invalid_input
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader

_LISTED_MAX = 20


class Names(NamedTuple):
    """The names that an app defines; None if the app cannot be imported."""

    saga: Collection[str] | None
    service: Collection[str] | None


def names_of(app: App) -> Names:
    return Names(app.saga_names, list(app.by_service))


def correct_names(
    query: TransactionQuery, log: LogReader, names: Callable[[], Names]
) -> TransactionQuery:
    """Replace the names in a query with their spelling in the log or the app.

    `names` is called only for a name that the log does not have. Raises E_INVALID_INPUT for an
    unknown flow or service.
    """
    found = {}
    for name, kind in (("flow", "saga"), ("service", "service"), ("code", "code")):
        typed = getattr(query, name)
        if not typed:
            continue
        seen = log.names(kind)
        if typed in seen:
            continue
        known = None if kind == "code" else getattr(names(), kind)
        same = {one.casefold(): one for one in (*(known or ()), *seen)}.get(
            typed.strip().casefold()
        )
        if same is None and known is not None:
            raise unknown_name(name, typed, {*known, *seen})
        found[name] = same or typed
    return msgspec.structs.replace(query, **found)


def unknown_code_hint(code: str | None, log: LogReader) -> str:
    """Return a hint if no abort or parked step has this code; otherwise return ""."""
    seen = log.names("code") if code else []
    if not code or code in seen:
        return ""
    return f"no transaction has the code {code!r}{did_you_mean(code, seen) or listed(seen)}"


def unknown_name(kind: str, name: str, known: Iterable[str]) -> DefiniteError:
    """The error for an unknown flow or service, with the name that was probably meant."""
    names = sorted(known)
    return invalid_input(
        f"{kind}: there is no {name!r} in this app{did_you_mean(name, names) or listed(names)}",
        kind,
        is_missing=True,
    )


def check_faults(services: Iterable[str], app: App) -> None:
    """Raise E_CONFIG for simulated failures of a service that does not exist."""
    for name in services:
        if name not in app.by_service:
            raise config_error(f"faults: {unknown_name('service', name, app.by_service).message}")


def did_you_mean(name: str, known: Iterable[str]) -> str:
    """Return `; did you mean ...?` with the most similar names, or "" if none is similar."""
    plain = {candidate.casefold(): candidate for candidate in known}
    found = difflib.get_close_matches(name.casefold(), plain, n=3)
    return (
        f"; did you mean {' or '.join(plain[candidate] for candidate in found)}?" if found else ""
    )


def listed(known: Collection[str]) -> str:
    """Return `; there are ...` with the first names, or "" if there are none."""
    more = ", ..." if len(known) > _LISTED_MAX else ""
    return f"; there are {', '.join(list(known)[:_LISTED_MAX])}{more}" if known else ""
