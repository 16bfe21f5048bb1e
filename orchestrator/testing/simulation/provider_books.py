"""Books that the stand-in of a provider writes, so that the simulator sees what handlers did there.

A stand-in outlives a simulated run, and the next run has the same ids. So each run has the books.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from enum import StrEnum, auto


class HoldState(StrEnum):
    """What has become of a hold."""

    IGNORED = "ignored as a repeat of another request's idempotency key"
    HELD = auto()
    CAPTURED = auto()
    RELEASED = auto()


@dataclass(slots=True)
class Hold:
    """Something that a provider was to hold, and the step whose handler asked for it."""

    transaction: str
    step: str
    state: HoldState


class ProviderBooks:
    """What one service's provider has done in one run.

    A request does nothing if an earlier one, of any kind, had its `idempotency_key`.

    Attributes:
        holds: by the names that the stand-in has given them.
    """

    def __init__(self) -> None:
        self.holds: dict[str, Hold] = {}
        self._keys: set[str] = set()
        self._step = ("", "")

    def hold(self, name: str, idempotency_key: str = "") -> None:
        """Record an authorization or reservation; a name is held only once."""
        hold = self.holds.setdefault(name, Hold(*self._step, HoldState.IGNORED))
        if self._admit(idempotency_key) and hold.state is HoldState.IGNORED:
            self.holds[name] = Hold(*self._step, HoldState.HELD)

    def capture(self, name: str, idempotency_key: str = "") -> None:
        """Make final what is held under this name, if anything is."""
        hold = self.holds.get(name)
        if self._admit(idempotency_key) and hold and hold.state is HoldState.HELD:
            hold.state = HoldState.CAPTURED

    def release(self, name: str, idempotency_key: str = "") -> None:
        """Undo what is held or captured under this name, if anything is."""
        hold = self.holds.get(name)
        if self._admit(idempotency_key) and hold and hold.state is not HoldState.IGNORED:
            hold.state = HoldState.RELEASED

    @contextmanager
    def opened_for(self, transaction: str, step: str) -> Iterator[None]:
        """Let `provider_books` return these books while a handler of the step runs."""
        self._step = transaction, step
        token = _opened.set(self)
        try:
            yield
        finally:
            _opened.reset(token)

    def _admit(self, idempotency_key: str) -> bool:
        is_new = not idempotency_key or idempotency_key not in self._keys
        self._keys.add(idempotency_key)
        return is_new


def provider_books() -> ProviderBooks:
    """Return the books in which a fake provider records the current request's effect.

    Outside a simulated run, and in an `ask_x`, they are temporary and are not checked.
    """
    return _opened.get(None) or ProviderBooks()


_opened: ContextVar[ProviderBooks] = ContextVar("provider_books")
