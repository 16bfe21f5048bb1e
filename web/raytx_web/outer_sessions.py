"""Notices the changes that a request leaves in a session which a middleware around Join has begun.

A loan knows only the sessions that begin or send something during its request. The outer
middleware would commit these changes on its own connection, even if the flow aborts.
"""

import sys
from collections.abc import Callable, Collection, Iterable
from contextvars import ContextVar
from inspect import getattr_static
from typing import Any, Final

from .envelope import Request, Response
from .hazards.rules import Hazard
from .inner_requests import Budget
from .lending.loan import LOAN, Loan

_LEFT: Final = (
    "a request has left changes in a session that a middleware around Join has begun, where they "
    "are outside the flow: put Join around that middleware, or add it to the outermost FastAPI app "
    "with `whole_app=True`"
)
# For each outer session that the running request may change, the objects that had changed before.
_BEFORE: Final[ContextVar[dict[Any, Any] | None]] = ContextVar("raytx_outer", default=None)


def sessions_among(values: Iterable[object]) -> set[Any]:
    return {session_of(value) for value in values if type(value) is not str} - {None}


def session_of(value: object) -> Any:
    kind = getattr(sys.modules.get("sqlalchemy.orm"), "Session", ())
    found = getattr_static(value, "sync_session", value)
    # `isinstance` would evaluate a lazy proxy.
    return found if issubclass(type(found), kind) else None


def without_outer_changes(
    inherited: Collection[Any],
    call: Callable[..., Response],
    request: Request,
    budget: Budget,
    loan: Loan,
) -> Response:
    """Run a request. `inherited` has the sessions that the code around Join passes to it."""
    rules = loan.lender.rules
    if (
        request.is_read
        or Hazard.DROPPED_WRITE in rules.allowed
        or "sqlalchemy.orm" not in sys.modules
    ):
        return call(request, budget, loan)
    from .lending.orms.sqlalchemy_sessions import unflushed, uses_loan  # noqa: PLC0415 - an extra

    before = {one: unflushed(one) for one in inherited if uses_loan(one, loan)}
    token = _BEFORE.set(before)
    try:
        response = call(request, budget, loan)
    finally:
        _BEFORE.reset(token)
    left = [
        (one, changed) for one, earlier in before.items() for changed in unflushed(one) - earlier
    ]
    for session, changed in left:
        if changed in session:
            session.expunge(changed)
    if left and response.is_success:
        loan.meet(Hazard.DROPPED_WRITE, _LEFT)
    return response


def note_attachment(session: Any, _instance: object) -> None:
    """Listen to the event `before_attach`, to find the outer sessions that were not passed in."""
    before = _BEFORE.get()
    loan = LOAN.get()
    if (
        before is None
        or loan is None
        or session in before
        or (loan.orm and loan.orm.knows(session))
    ):
        return
    from .lending.orms.sqlalchemy_sessions import unflushed, uses_loan  # noqa: PLC0415 - an extra

    if uses_loan(session, loan):
        before[session] = unflushed(session)
