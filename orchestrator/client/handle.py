"""Handles of pending requests, and the outcome of a transaction."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import threading
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Generic, Self, TypeVar

from raytx.orchestrator.core.messages import OutcomeMessage, OutcomeStatus, StepResult
from raytx.orchestrator.core.saga import decode_plain
from raytx.orchestrator.errors import (
    DefiniteError,
    ErrorCode,
    IndefiniteError,
    MissingResultsError,
    OverloadedError,
    RaytxError,
    RefusedForNowError,
)
from raytx.orchestrator.values.redaction import redact

T = TypeVar("T")
_SHOWN = ("status", "key", "transaction", "results", "results_missing")
_SHOWN_OF_ABORT = ("code", "message", "service", "step", "attempts")


class OutcomeKind(StrEnum):
    """How a transaction ended."""

    COMMITTED = "COMMITTED"
    ABORTED = "ABORTED"
    # For operators only: the action is done, and the transaction continues
    OPEN = "OPEN"


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a transaction ended; it is durable before it is returned.

    Attributes:
        transaction: the id.
        key: the caller's idempotency key, empty if the caller asked by id.
        status: COMMITTED or ABORTED.
        code, message: why it aborted: a stable code and a text for a person.
        service, step, attempts: where it aborted, if a step was the reason.
        results_missing: whether the result of a committed step is unavailable, because the step is
            parked, its service was removed, or the retention period is over.
    """

    transaction: str
    key: str
    status: OutcomeKind
    code: str = ""
    message: str = ""
    service: str = ""
    step: str = ""
    attempts: int = 0
    encoded: tuple[StepResult, ...] = field(default=(), repr=False)
    results_missing: bool = False

    def __repr__(self) -> str:
        """Show every field with a value, and the results; secrets are redacted."""
        names = [name for name in _SHOWN + _SHOWN_OF_ABORT if name != "results" or self.has_results]
        shown = {name: getattr(self, name) for name in names} | {"status": str(self.status)}
        fields = ", ".join(f"{name}={redact(value)!r}" for name, value in shown.items() if value)
        return f"Outcome({fields})"

    @property
    def committed(self) -> bool:
        """Whether every service has committed its step, or will."""
        return self.status is OutcomeKind.COMMITTED

    @property
    def has_results(self) -> bool:
        """Whether `results` can be read: false only for a commit whose results are all missing."""
        return bool(self.encoded) or not self.results_missing

    @property
    def results(self) -> dict[str, Any]:
        """The result of each prepared step by its name, as plain data; empty after an abort.

        Raises:
            MissingResultsError: the transaction has committed, but all of its results are missing.
        """
        if not self.has_results:
            raise MissingResultsError(
                f"transaction {self.transaction} has committed, but its results are not available: "
                "check `outcome.has_results` first, and query the services for their state"
            )
        return {item.step: decode_plain(item.result) for item in self.encoded}


class Pending(Generic[T]):
    """A future value or error; thread-safe, and awaitable on any event loop."""

    __slots__ = ("_callbacks", "_error", "_lock", "_value")

    def __init__(self) -> None:
        self._value: T | None = None
        self._error: RaytxError | None = None
        self._callbacks: list[Callable[[Any], object]] | None = None
        self._lock = _LOCK

    def done(self) -> bool:
        """Return whether there is a value or an error."""
        return self._value is not None or self._error is not None

    def add_done_callback(self, callback: Callable[[Self], object]) -> None:
        """Call `callback(handle)` when this handle is done, or now if it is.

        It runs on the client's own thread, so it must be short.
        """
        with self._lock:
            if not self.done():
                if self._callbacks is None:
                    self._callbacks = []
                self._callbacks.append(callback)
                return
        callback(self)

    def settle(self, value: T | None, error: RaytxError | None) -> None:
        """Internal: store the value or the error, and run the callbacks."""
        with self._lock:
            self._value, self._error = value, error
            callbacks, self._callbacks = self._callbacks, None
        for callback in callbacks or ():
            try:
                callback(self)
            except Exception:
                # An error in one callback must not cost the others their values
                logging.getLogger("raytx").exception("a done-callback of %r raised", self)

    def leave_to_parent(self, error: RaytxError) -> None:
        """Internal: after a fork, fail the child's copy, which only the parent could settle."""
        if not self.done():
            self._error, self._callbacks = error, None

    def _wait(self, timeout_s: float | None) -> bool:
        """Wait in a thread; returns False after the timeout."""
        if self.done():
            return True
        event = threading.Event()
        self.add_done_callback(lambda _: event.set())
        return event.wait(timeout_s)

    def _arrive(self) -> Generator[Any, None, T]:
        """Wait on an event loop, and return the value or raise the error."""
        if not self.done():
            loop = asyncio.get_running_loop()
            future: asyncio.Future[None] = loop.create_future()
            self.add_done_callback(lambda _: _wake_on(loop, future))
            yield from future
        return self._get()

    def _get(self) -> T:
        if self._value is None:
            assert self._error is not None
            raise self._error
        return self._value


class Handle(Pending[Outcome]):
    """One transaction that was submitted or looked up; thread-safe, awaitable on any event loop.

    `await handle` and `outcome()` return the `Outcome`, or raise the errors that `submit`
    documents.
    """

    __slots__ = ("_cancel", "key", "number")

    def __init__(self, key: str, number: int, cancel: Callable[[Handle], Handle]) -> None:
        super().__init__()
        self.key = key
        self.number = number
        self._cancel = cancel

    def __repr__(self) -> str:
        state = self._value.status if self._value else self._error or "pending"
        return f"Handle(key={self.key!r}, {state})"

    @property
    def transaction(self) -> str | None:
        """The transaction's id, once the outcome is known."""
        return self._value.transaction if self._value else None

    def outcome(self, timeout_s: float | None = None) -> Outcome:
        """Wait for the outcome; on an event loop, use `await handle` instead.

        Raises:
            DefiniteError: the request was rejected and started nothing (E_KEY_CONFLICT,
                E_OVERLOADED, E_UNAVAILABLE, E_INVALID_INPUT...). A `RefusedForNowError` says when
                to retry.
            IndefiniteError: E_PENDING after `timeout_s` seconds, while the transaction continues;
                E_UNREACHABLE if the result is unknown, for example because the client was closed.
        """
        if not self._wait(timeout_s):
            raise IndefiniteError(
                ErrorCode.PENDING, f"no outcome within {timeout_s} s; the transaction continues"
            )
        return self._get()

    def __await__(self) -> Generator[Any, None, Outcome]:
        return self._arrive()

    def cancel(self) -> Handle:
        """Ask to abort the transaction; the returned handle has the decision that came first."""
        return self._cancel(self)


class QueryHandle(Pending[bytes]):
    """One query of a service; thread-safe, awaitable on any event loop.

    `await handle` and `answer()` return the answer as plain data, or raise the errors that
    `Client.query` documents.
    """

    __slots__ = ()

    def answer(self) -> Any:
        """Wait for the answer; on an event loop, use `await handle` instead."""
        self._wait(None)
        return decode_plain(self._get())

    def __await__(self) -> Generator[Any, None, Any]:
        return decode_plain((yield from self._arrive()))


# One lock for all handles: it is held for a few instructions only
_LOCK = threading.Lock()
os.register_at_fork(
    before=_LOCK.acquire, after_in_parent=_LOCK.release, after_in_child=_LOCK.release
)


def _wake_on(loop: asyncio.AbstractEventLoop, future: asyncio.Future[None]) -> None:
    # The event loop that waited may be closed
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(_wake, future)


def _wake(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


_KINDS = {
    OutcomeStatus.COMMITTED: OutcomeKind.COMMITTED,
    OutcomeStatus.ABORTED: OutcomeKind.ABORTED,
    OutcomeStatus.ACTED: OutcomeKind.OPEN,
}


def from_message(message: OutcomeMessage, key: str) -> tuple[Outcome | None, RaytxError | None]:
    if message.status is OutcomeStatus.REJECTED:
        if message.code == ErrorCode.OVERLOADED:
            return None, OverloadedError(message.message, message.retry_after_ms)
        if message.retry_after_ms:
            return None, RefusedForNowError(message.code, message.message, message.retry_after_ms)
        return None, DefiniteError(message.code, message.message)
    outcome = Outcome(
        message.transaction,
        key,
        _KINDS[message.status],
        message.code,
        message.message,
        message.service,
        message.step,
        message.attempts,
        tuple(message.results),
        message.incomplete,
    )
    return outcome, None
