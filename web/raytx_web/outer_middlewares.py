"""Finds the middlewares that a flow's requests skip, and the writes that are left to them."""

import sys
from collections.abc import Iterable
from inspect import getattr_static
from typing import Any, Final

from .lending.loan import Loan

SKIPPED: Final = (
    "a flow's requests skip the middlewares around Join ({}): pass `whole_app=True` to Join to "
    "run them, or `whole_app=False` to keep skipping them"
)


def names_around(join: type, app: Any) -> list[str]:
    """Name the middlewares that a Starlette app has outside Join, from the outermost."""
    entries = getattr(app, "user_middleware", [])
    kinds = [getattr(entry.cls, "func", entry.cls) for entry in entries]
    # The app may have added a function that returns Join.
    factories = (at for at, kind in enumerate(kinds) if not isinstance(kind, type))
    position = kinds.index(join) if join in kinds else max(factories, default=0)
    return list(map(_name, entries[:position]))


class OuterSessions:
    """`inherited` has the values that code around Join is about to pass to a request."""

    def __init__(self, inherited: Iterable[object], *, skips_middlewares: bool = False) -> None:
        self._skips_middlewares = skips_middlewares
        self._changes_before = {one: _changes(one) for one in _sessions_among(inherited)}

    def take_uncommitted(self, loan: Loan) -> bool:
        """Withdraw changes that the request has left for outer code to commit; True if any."""
        left, has_changes = loan.orm.uncommitted() if loan.orm else [], False
        for session, before in self._changes_before.items():
            has_changes |= session in left
            # The loan cannot close a session that began before it and has sent nothing since.
            for changed in _changes(session) - before:
                has_changes = True
                if changed in session:
                    session.expunge(changed)
        # A skipped middleware may reach any open session, as through a `scoped_session`.
        return has_changes or bool(self._skips_middlewares and left)


def _name(entry: Any) -> str:
    # Starlette called them `options` before 0.35.
    options = getattr(entry, "kwargs", None) or getattr(entry, "options", {})
    named = options.get("dispatch") or entry.cls
    named = getattr(named, "func", named)
    return getattr(named, "__name__", type(named).__name__)


def _sessions_among(values: Iterable[object]) -> list[Any]:
    kind = getattr(sys.modules.get("sqlalchemy.orm"), "Session", ())
    found = (getattr_static(value, "sync_session", value) for value in values)
    # `isinstance` would evaluate a lazy proxy.
    return [one for one in found if issubclass(type(one), kind)]


def _changes(session: Any) -> Any:
    return (session.new | session.deleted).union(filter(session.is_modified, session.dirty))
