"""Notices a middleware around Join that commits a request's session after Join has rolled it back.

A request may leave writes in its session for a middleware to commit, or for it to discard. Only the
middleware's next move tells which. Its first such commit therefore fails the envelope, which raytx
rolls back and repeats. From then on, Join refuses the requests that leave writes.
"""

import asyncio
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

from raytx_web.callbacks import USED_SESSIONS
from raytx_web.editions.hazards import Hazard
from raytx_web.envelope import CannotJoinError, Envelope, Request, Response
from raytx_web.inner_requests import AsgiApp, Budget, Message, Receive, Send
from raytx_web.lending.loan import LOAN, Loan
from raytx_web.outer_sessions import session_of

from .write_counter import WriteCounter

_TOO_LATE: Final = (
    "a middleware around Join would commit the request's session too late: put Join around that "
    "middleware, or add it to the outermost FastAPI app with `whole_app=True`"
)
# The key in an ASGI scope under which `hold_response` learns of the envelope's sessions.
_HELD: Final = "raytx.left_sessions"
# The keys are the sessions' transactions, so that a rollback ends the watch.
_WATCHED: Final[WeakKeyDictionary[Any, "LeftSessions"]] = WeakKeyDictionary()


@dataclass(slots=True)
class OuterCode:
    """What one Join knows about the code around it."""

    has_skipped_middlewares: bool = False
    commits_late: bool = False


class LeftSessions:
    """The sessions in which the requests of one envelope leave uncommitted writes.

    `inherited` has the sessions that the code around Join passes to those requests.
    """

    def __init__(self, outer: OuterCode, envelope: Envelope, inherited: Iterable[Any]) -> None:
        self.outer = outer
        self.is_committed = False
        self.is_held = False
        self._is_streamed = envelope.open is not None
        # `_WATCHED` refers to this object, which must not keep its keys alive.
        self._inherited = WeakSet(inherited)
        self._left = WeakSet[Any]()
        self._begun = WeakSet[Any]()

    def checked(
        self, call: Callable[..., Response], request: Request, budget: Budget, loan: Loan
    ) -> Response:
        """Run a request, and refuse it if the writes that it leaves are sure to be missed."""
        is_exposed = self._inherited or self.outer.has_skipped_middlewares
        is_guessing = is_exposed and loan.lender.rules.warns_of(Hazard.DROPPED_WRITE)
        if request.is_read or not (is_guessing and "sqlalchemy.orm" in sys.modules):
            return call(request, budget, loan)
        from raytx_web.lending.orms.sqlalchemy_sessions import unflushed, uses_loan  # noqa: PLC0415 - an extra

        counter = WriteCounter()
        loan.observers.append(counter.note_first_write)
        before = {one: unflushed(one) for one in self._inherited if uses_loan(one, loan)}
        in_blocks = {one for one in self._inherited if getattr(one, "_trans_context_manager", None)}
        response = call(request, budget, loan)
        if not response.is_success:
            return response
        with loan.link.turn():
            counter.settle(loan)
        left = set(loan.orm.uncommitted() if loan.orm else ())
        # A skipped middleware may reach any session, as through a `scoped_session`.
        if not self.outer.has_skipped_middlewares:
            left.intersection_update(self._inherited)
        # The loan cannot close a session that began before it and has sent nothing since.
        for session, earlier in before.items():
            for changed in unflushed(session) - earlier:
                left.add(session)
                if changed in session:
                    session.expunge(changed)
        # A `with session.begin()` always commits, and a streamed answer cannot wait to find out.
        if left and (self.outer.commits_late or left & in_blocks or self._is_streamed):
            raise CannotJoinError(_TOO_LATE)
        self._left |= left
        return response

    def watch(self) -> None:
        """Once the requests have ended, make the next commit of those sessions fail."""
        for session in self._left:
            # A session that may not be used after `close` refuses to commit by itself.
            with suppress(sys.modules["sqlalchemy.exc"].InvalidRequestError):
                if not session.in_transaction():
                    self._begun.add(session.begin())
                _WATCHED[session.get_transaction()] = self

    def release(self) -> None:
        """End the watch, because a session may go on to serve other requests."""
        for session in self._left:
            if (transaction := session.get_transaction()) is None:
                continue
            _WATCHED.pop(transaction, None)
            is_used = transaction._connections or session.new or session.dirty or session.deleted  # noqa: SLF001 - nothing public tells
            if transaction in self._begun and not is_used:
                transaction.close()

    def hand_over(self, inner_scopes: Iterable[Message], scope: Message) -> None:
        """Let ASGI middlewares find the sessions where a plain request would have left them."""
        if not self._left:
            return
        for inner in inner_scopes:
            for name, value in inner.get("state", {}).items():
                if session_of(value) in self._left:
                    scope.setdefault("state", {})[name] = value
        if _HELD in scope:
            self.is_held = True
            scope[_HELD].append(self)


def refuse_late_commit(session: Any) -> None:
    """Listen to the event `before_commit` of all sessions."""
    if not _WATCHED or LOAN.get() or USED_SESSIONS.get() is not None:
        return
    if not session.in_nested_transaction() and (
        left := _WATCHED.pop(session.get_transaction(), None)
    ):
        left.is_committed = True
        left.outer.commits_late = True
        if not left.is_held:
            # No loan would notice a session that is still in this transaction at the next envelope.
            with suppress(RuntimeError):
                asyncio.get_running_loop().call_soon(left.release)
        raise CannotJoinError(_TOO_LATE)


async def hold_response(app: AsgiApp, scope: Message, receive: Receive, send: Send) -> None:
    """Pass an envelope through the middlewares, which may commit after sending its response."""
    watched: list[LeftSessions] = scope.setdefault(_HELD, [])
    held: list[Message] = []

    async def send_or_hold(message: Message) -> None:
        if watched:
            held.append(message)
        else:
            await send(message)

    try:
        await app(scope, receive, send_or_hold)
    finally:
        for left in watched:
            left.release()
        # A plain request keeps its response too if a middleware fails after sending it.
        if not (is_lost := any(left.is_committed for left in watched)):
            for message in held:
                await send(message)
    if is_lost:
        raise CannotJoinError(_TOO_LATE)
