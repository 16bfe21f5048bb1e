"""Lets callbacks load the attributes of ORM objects whose sessions have been closed.

Outside a flow, a callback runs at once, while its objects are still in their session. After the
flow's commit, that session may be serving another request. The objects therefore join a stand-in,
which gives them up to any session that the callback itself uses for them.
"""

from contextlib import suppress
from contextvars import ContextVar
from copy import copy
from functools import cache, wraps
from typing import Any, Final

from sqlalchemy import event, inspect
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session

from .. import patches

_STANDS_IN: Final = "raytx_stands_in"
# This is set only in the context of a callback.
_CURRENT: Final[ContextVar["CallbackObjects | None"]] = ContextVar("raytx_objects", default=None)


class CallbackObjects:
    """The objects that sessions had when a callback was registered."""

    def __init__(self) -> None:
        self.kept: dict[Session, dict[object, object]] = {}
        self._stand_ins: dict[Session, Session] = {}

    def keep(self, session: Session) -> None:
        """Call this in the context in which the callback will run."""
        _CURRENT.set(self)
        # An object may not be hashable, but its state is.
        if objects := {inspect(one): one for one in session}:
            self.kept.setdefault(session, {}).update(objects)

    def attach(self) -> None:
        for session, objects in self.kept.items():
            stand_in = self._stand_ins[session] = _stand_in_for(session)
            for one in objects.values():
                state: Any = inspect(one)
                # The object may have been deleted, or loaded a second time.
                with suppress(InvalidRequestError):
                    if state.detached:
                        stand_in.add(one)

    def give_back(self, session: Session) -> None:
        """Return its objects to a session that a callback is about to use."""
        if (stand_in := self._stand_ins.get(session)) is None:
            return
        objects = list(stand_in)
        stand_in.expunge_all()
        for one in objects:
            with suppress(InvalidRequestError):
                session.add(one)

    def release(self) -> bool:
        """Return whether a callback has changed an object that no session of its own has taken."""
        is_changed = any(stand_in.dirty for stand_in in self._stand_ins.values())
        for stand_in in self._stand_ins.values():
            stand_in.close()
        return is_changed


def _stand_in_for(session: Session) -> Session:
    """The copy keeps the class, the listeners and `info`, which may select a tenant."""
    stand_in = copy(session)
    vars(stand_in).pop("close", None)
    Session.__init__(stand_in, autoflush=False)
    vars(stand_in).update(
        {_STANDS_IN: True},
        get_bind=lambda *values, **options: session.get_bind(*values, **options).engine,
    )
    return stand_in


def _give_back(session: Session, *_: object) -> None:
    if objects := _CURRENT.get():
        objects.give_back(session)


@cache
def let_sessions_take_over() -> None:
    # Both checks of an object's owner come before any public event.
    own = Session._before_attach  # noqa: SLF001
    own_validate = Session._validate_persistent  # noqa: SLF001

    @wraps(own)
    def before_attach(session: Session, state: Any, instance: object) -> Any:
        if (owner := state.session) is not session and hasattr(owner, _STANDS_IN):
            owner.expunge(instance)
        return own(session, state, instance)

    @wraps(own_validate)
    def validate(session: Session, state: Any) -> None:
        _give_back(session)
        own_validate(session, state)

    patches.install("sqlalchemy.orm:Session._before_attach", before_attach)
    patches.install("sqlalchemy.orm:Session._validate_persistent", validate)
    event.listen(Session, "after_transaction_create", _give_back)
