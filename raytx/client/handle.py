"""Handles of pending requests, and the outcome of a transaction."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
import threading
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from numbers import Real
from typing import Any, Protocol, Self, cast

from pydantic import BaseModel, ValidationError

from raytx.app_code.user_code import describe_failure, fresh_context
from raytx.definitions.definition import decode_plain
from raytx.errors import (
    DefiniteError,
    ErrorCode,
    IndefiniteError,
    MissingResultsError,
    OverloadedError,
    RaytxError,
    RefusedForNowError,
    wrong_type,
)
from raytx.lending.concurrency.forks import after_silent_fork
from raytx.orchestrator.core.flows.progress import results_so_far
from raytx.telemetry.event_log import tell_program
from raytx.values.boxes import unboxed
from raytx.values.codec import codec_of
from raytx.values.notes import decode_with_types
from raytx.values.plain import decode_for_caller
from raytx.values.readers import describe
from raytx.values.redaction import redact
from raytx.wire.messages import FlowWait, OutcomeMessage, OutcomeStatus, StepResult
from raytx.wire.reasons import Reason
from raytx.wire.records import StoredTransaction

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SHOWN = ("status", "key", "transaction", "results", "results_missing")
_SHOWN_OF_ABORT = ("code", "message", "service", "step", "attempts", "redrive_of", "not_found")


class OutcomeKind(StrEnum):
    """How a transaction ended.

    OPEN means that the transaction has not ended. It appears only in replies to operator actions.
    """

    COMMITTED = "COMMITTED"
    ABORTED = "ABORTED"
    OPEN = "OPEN"


@dataclass(frozen=True, slots=True)
class Outcome[ValueT = Any]:
    """How a transaction ended. An outcome is durable before it is returned.

    A result is missing if its step is parked, its service was removed, the retention period is
    over, or `raytx forget` has erased it.

    Attributes:
        transaction: the transaction's id.
        key: the transaction key, empty if the caller asked by id.
        status: COMMITTED or ABORTED.
        code: why the transaction aborted, as a stable code.
        message: why the transaction aborted, as human-readable text.
        service: the service whose step caused the abort, if a step caused it.
        step: the name of that step.
        attempts: how often that step was tried.
        results_missing: whether the result of a committed step is unavailable, for example because
            it has expired.
        applied: whether every service has applied the decision, so that later queries, transactions
            and SQL statements see its effects. If that takes longer than the setting
            `apply_wait_ms`, this is false, but the outcome is still final. See `Handle.applied`.
        forgotten: whether `raytx forget` has erased the results and the value of a commit.
        redrive_of: the id of the aborted transaction that this one has replaced, if an operator has
            redriven the key.
        not_found: whether a cancel has found no transaction with the key, and so has undone
            nothing. The status is ABORTED, and the code is E_CANCELLED.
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
    applied: bool = field(default=True, compare=False)
    # The flow's encoded return value, and the type annotation used to decode it.
    encoded_value: bytes = field(default=b"", repr=False)
    value_type: Any = field(default=Any, repr=False, compare=False)
    forgotten: bool = field(default=False, repr=False, compare=False)
    redrive_of: str = ""
    not_found: bool = field(default=False, compare=False)

    def __repr__(self) -> str:
        """Show the results and every field that has a value. Secrets are redacted."""
        names = [name for name in _SHOWN + _SHOWN_OF_ABORT if name != "results" or self.has_results]
        shown = {name: getattr(self, name) for name in names} | {"status": str(self.status)}
        shown = redact(shown) | {"key": self.key}
        fields = ", ".join(f"{name}={value!r}" for name, value in shown.items() if value)
        if self.encoded_value:
            fields += f", value={redact(decode_plain(self.encoded_value))!r}"
        return f"Outcome({fields}{'' if self.applied else ', applied=False'})"

    @property
    def committed(self) -> bool:
        """Whether the transaction committed, so that every service will apply its step."""
        return self.status is OutcomeKind.COMMITTED

    @property
    def has_results(self) -> bool:
        """Whether `results` can be read.

        This is false only if the transaction has committed and all of its results are missing.
        """
        return bool(self.encoded) or not self.results_missing

    @property
    def results(self) -> dict[str, Any]:
        """The result of each step as plain data, by step name. Empty after an abort.

        Reading `results` raises `MissingResultsError` unless `has_results` is true.

        Raises:
            MissingResultsError: the transaction has committed, but all of its results are missing.
        """
        if not self.has_results:
            raise MissingResultsError(
                f"transaction {self.transaction} has committed, but its results are not available: "
                "check `outcome.has_results` first, and query the services for their state"
            )
        return {item.step: decode_for_caller(item.result) for item in self.encoded}

    @property
    def value(self) -> ValueT:
        """What the flow returned.

        If you submitted the `Flow` object, the value has the flow's return type. Otherwise it is
        plain data. Reading `value` after an abort raises `MissingResultsError`.

        Raises:
            MissingResultsError: the transaction was aborted or erased, or another version of the
                flow returned a value that does not fit the annotation.
        """
        if not self.committed:
            raise MissingResultsError(
                f"transaction {self.transaction} has no value, since it did not commit "
                f"({self.code}): check `outcome.committed` first"
            )
        if self.forgotten:
            raise MissingResultsError(
                f"transaction {self.transaction} has committed, but its value has been erased"
            )
        try:
            value: ValueT = _read_value(self.value_type, self.encoded_value)
        except Exception as error:  # noqa: BLE001 - a user's validator may raise anything
            raise MissingResultsError(
                f"transaction {self.transaction} has committed, but its value does not fit this "
                f"version of the flow ({_problem(error)}): `client.lookup` returns the value as "
                "plain data"
            ) from None
        return value


@dataclass(frozen=True, slots=True, repr=False)
class Waiting:
    """What a sleeping flow waits for.

    Attributes:
        transaction: the transaction's id.
        event: the event's name; empty if the flow waits for a timer.
        item: the item that was passed to `Tx.wait`.
        since: when the wait began, in UTC.
        until: when the wait times out, or when the timer is due.
        events: the names of all events that can end the wait; several only with `Tx.receive`.
    """

    transaction: str
    event: str
    item: str
    since: datetime
    until: datetime
    encoded: tuple[StepResult, ...] = ()
    events: tuple[str, ...] = ()

    def __repr__(self) -> str:
        return (
            f"Waiting(transaction={self.transaction!r}, event={self.event!r}, item={self.item!r}, "
            f"until={self.until.isoformat()!r}, results={redact(self.results)!r})"
        )

    @property
    def results(self) -> dict[str, Any]:
        """The result of each step so far as plain data, by step name. The flow may yet abort."""
        return {item.step: decode_for_caller(item.result) for item in self.encoded}


class Snapshot(dict[str, Any]):
    """The answers of `Client.snapshot` by label.

    An answer is a model if you passed the query's handler, and plain data if you passed its name.
    If the query refused, its answer is the `Refused`.

    Attributes:
        position: the sequence number in the transaction log at which the answers were read.
    """

    position: int
    # The answers as their services encoded them.
    _encoded: dict[str, bytes]


class Failures(Protocol):
    """Collects the errors of handles that the program has not asked for their results."""

    def failed(self, name: str, error: RaytxError) -> None: ...

    def forget(self, name: str) -> None: ...


class Pending[T]:
    """A future value or error; thread-safe, and awaitable on any event loop."""

    __slots__ = (
        "_asked",
        "_callbacks",
        "_demand",
        "_done",
        "_error",
        "_outbox",
        "_unread_as",
        "_value",
    )

    def __init__(self) -> None:
        self._value: T | None = None
        self._error: RaytxError | None = None
        self._callbacks: list[Callable[[Any], object]] | None = None
        self._done = False
        self._asked = False
        # This callback is set if the value must be polled. The callback runs when a caller starts
        # to wait.
        self._demand: Callable[[Any], None] | None = None
        self._outbox: Failures | None = None
        # The request's name in the outbox, or "" once the program has asked for the result.
        self._unread_as = ""

    def __reduce__(self) -> tuple[Any, ...]:
        raise TypeError(
            "a handle cannot be copied or sent to another process: send its outcome, or send its "
            "key and call `client.lookup` there"
        )

    def done(self) -> bool:
        """Return whether the handle has received its value or an error."""
        if self._demand is not None:
            self._ask()
        return self._done

    def add_done_callback(self, callback: Callable[[Self], object]) -> None:
        """Call `callback(handle)` when this handle is done, or at once if it is already done.

        The callback runs on the client's own thread, so it must return quickly.
        """
        self._mark_read()
        self._on_done(callback)

    def _on_done(self, callback: Callable[[Self], object]) -> None:
        with _LOCK:
            if not (is_done := self._done):
                if self._callbacks is None:
                    self._callbacks = []
                self._callbacks.append(callback)
        if is_done:
            callback(self)
        elif self._demand is not None:
            self._ask()

    def settle(self, value: T | None, error: RaytxError | None) -> None:
        """Internal: store the value or error and run the callbacks, unless the handle is done."""
        with _LOCK:
            if self._done:
                return
            self._value = value
            self._error = error
            self._demand = None
            callbacks = self._callbacks
            self._callbacks = None
            name = error and not self._is_stored() and self._unread_as
            if error and name and self._outbox is not None:
                self._outbox.failed(name, error)
            # A client that is closing ignores handles that are done, so note the failure first.
            self._done = True
        for callback in callbacks or ():
            try:
                callback(self)
            except Exception, SystemExit, asyncio.CancelledError:  # noqa: BLE001 - it is logged
                # An error in one callback must stop neither the others nor the client's thread.
                tell_program(logging.ERROR, "a done-callback of %r raised", self, exc_info=True)

    def leave_to_parent(self, error: RaytxError) -> None:
        """Internal: after a fork, fail the child's copy of this handle.

        Only the parent process receives the answer, so the copy would otherwise wait forever.
        """
        if not self._done:
            self._error = error
            self._callbacks = None
            self._done = True

    def _report_to(self, outbox: Failures, name: str) -> None:
        self._outbox = outbox
        self._unread_as = name
        if self._error is not None:
            outbox.failed(name, self._error)

    def _is_stored(self) -> bool:
        """Whether the request has been accepted, even if its result never arrives."""
        return False

    def _mark_read(self) -> None:
        name = self._unread_as
        self._unread_as = ""
        if name and self._error is not None and self._outbox is not None:
            # `settle` may be about to report the error.
            with _LOCK:
                self._outbox.forget(name)

    def _ask(self) -> None:
        demand = self._demand
        if demand is not None and not self._asked:
            self._asked = True
            demand(self)

    def _take_interest(self) -> bool:
        """Return whether a caller is waiting for the value, or has asked for it since last time."""
        asked = self._asked
        self._asked = False
        return self._demand is not None and (asked or bool(self._callbacks))

    def _remove_callback(self, callback: Callable[[Any], object]) -> None:
        with _LOCK:
            if self._callbacks:
                self._callbacks.remove(callback)

    def _result(self, timeout_s: float | None, result: str = "answer") -> T:
        if not self._done:
            if not isinstance(timeout_s, Real | None):
                raise wrong_type("timeout_s", "a number of seconds", timeout_s)
            event = threading.Event()

            def wake(_: object) -> None:
                event.set()

            self.add_done_callback(wake)
            try:
                is_done = event.wait(
                    None if timeout_s is None else float(min(timeout_s, threading.TIMEOUT_MAX / 2))
                )
            finally:
                self._remove_callback(wake)
            if not is_done:
                raise self._pending_error(f"no {result} within {timeout_s} s")
        return self._get()

    def _pending_error(self, late: str) -> IndefiniteError:
        """Promise that a transaction continues only if the deployment has confirmed it."""
        why = self._reason()
        if self._is_stored():
            fate = "the transaction continues"
        elif why:
            fate = "the request may not have been sent, and this client keeps trying"
        else:
            fate = "this client keeps waiting for it"
        because = f", because {why}" if why else ""
        # Without such a reason, the request has probably arrived, and is waiting there.
        texts = [f"{late}{because}; {fate}", "" if why else own_transactions()]
        return IndefiniteError(ErrorCode.PENDING, ". ".join(filter(None, texts)))

    def _reason(self) -> str:
        """Say what keeps the request or its answer from getting through, or return ""."""
        return ""

    def _arrive(self) -> Generator[Any, None, T]:
        if not self._done:
            loop = asyncio.get_running_loop()
            future: asyncio.Future[None] = loop.create_future()

            def wake(_: object) -> None:
                _wake_on(loop, future)

            self.add_done_callback(wake)
            try:
                yield from future
            except asyncio.CancelledError:
                self._remove_callback(wake)
                raise
        return self._get()

    def _get(self) -> T:
        if self._error is not None:
            self._mark_read()
            raise self._error
        return self._value  # type: ignore[return-value]


class AnswerHandle[T](Pending[T]):
    """An answer that arrives later; thread-safe, awaitable on any event loop.

    `await handle` and `answer()` return the answer, or raise the errors that are documented for the
    method that made the handle.
    """

    # The client, or a handle of it, which must not be freed while this handle is in use.
    __slots__ = ("_source", "_why_waiting")
    _source: object
    _why_waiting: Callable[[], str]

    def answer(self, timeout_s: float | None = None) -> T:
        """Wait for the answer; on an event loop, use `await handle` instead.

        Raises:
            IndefiniteError: E_PENDING after `timeout_s` seconds. The client keeps trying.
        """
        return self._result(timeout_s)

    def __await__(self) -> Generator[Any, None, T]:
        return self._arrive()

    def _reason(self) -> str:
        return getattr(self, "_why_waiting", str)()


class Progress(Protocol):
    """Tracks a transaction's progress on behalf of its handle."""

    def accepted(self, handle: Handle[Any]) -> AnswerHandle[str]: ...

    def waiting(self, handle: Handle[Any]) -> AnswerHandle[Waiting | None]: ...

    def poll_until_applied(self, answer: AnswerHandle[Any], outcome: Outcome[Any]) -> None: ...

    def why_waiting(self, number: int = 0) -> str: ...


class Handle[ValueT = Any](Pending[Outcome[ValueT]]):
    """One transaction that was submitted or looked up; thread-safe, awaitable on any event loop.

    `await handle` and `outcome()` return the `Outcome`, or raise the errors that `submit`
    documents. While a flow sleeps, its handle polls every 0.25 to 5 s. The handle polls only while
    a caller awaits it, calls `done()`, or has registered a callback.
    """

    __slots__ = (
        "_cancel",
        "_has_no_caller",
        "_id",
        "_progress",
        "_value_type",
        "_waiting",
        "key",
        "number",
    )

    def __init__(
        self,
        key: str,
        number: int,
        cancel: Callable[[Handle[Any]], Handle[Any]],
        progress: Progress | None = None,
        value_type: Any = Any,
    ) -> None:
        # A direct call is faster than `super()`, and this constructor runs for every transaction.
        Pending.__init__(self)
        self.key = key
        self.number = number
        self._cancel = cancel
        self._progress = progress
        self._value_type = value_type
        self._id: str | None = None
        self._has_no_caller = False
        # The last wait that a shard has reported.
        self._waiting: Waiting | None = None

    def __repr__(self) -> str:
        pending = "waiting" if self._waiting else "pending"
        state = self._value.status if self._value else self._error or pending
        return f"Handle(key={self.key!r}, {state})"

    @property
    def transaction(self) -> str | None:
        """The transaction's id; None until `accepted()`, `waiting()` or `outcome()` answers."""
        return self._value.transaction if self._value else self._id

    @property
    def last_wait(self) -> Waiting | None:
        """The last wait that raytx reported to this handle, or None once the handle is done.

        The wait may already be over, so call `waiting()` for the current one.
        """
        return None if self._done else self._waiting

    def outcome(self, timeout_s: float | None = None) -> Outcome[ValueT]:
        """Wait for the outcome; on an event loop, use `await handle` instead.

        Raises:
            DefiniteError: the request was rejected and started nothing (E_KEY_CONFLICT,
                E_OVERLOADED, E_UNAVAILABLE, E_INVALID_INPUT...). A `RefusedForNowError` says when
                to retry.
            IndefiniteError: E_PENDING after `timeout_s` seconds, with the reason if the deployment
                is out of reach; the client keeps trying. E_UNREACHABLE if the outcome is unknown,
                for example because the client was closed.

        Note:
            The IndefiniteError has the code E_UNKNOWN if the log no longer has a flow that was
            sleeping: the flow ended longer ago than the retention period, or was lost in a
            failover.
        """
        return self._result(timeout_s, "outcome")

    def __await__(self) -> Generator[Any, None, Outcome[ValueT]]:
        return self._arrive()

    def accepted(self) -> AnswerHandle[str]:
        """Wait until the transaction is durable. It then finishes even if this program exits.

        Returns:
            A handle whose answer is the transaction's id: await it, or call its `answer()`. If the
            submit is refused, the handle raises the same error as `outcome`.
        """
        self._mark_read()
        if self.transaction is not None:
            known: AnswerHandle[str] = AnswerHandle()
            known.settle(self.transaction, None)
            return known
        if self._progress is None or self._done:
            return self._then(lambda answer, outcome: answer.settle(outcome.transaction, None))
        return self._progress.accepted(self)

    def waiting(self) -> AnswerHandle[Waiting | None]:
        """Wait until the flow sleeps or is decided.

        Returns:
            A handle. If the flow is asleep, its answer is a `Waiting` with the results so far, such
            as a payment page's URL. If the transaction is decided, its answer is None. The handle
            raises the same errors as `outcome`.
        """
        self._mark_read()
        if self._progress is None or self._done:
            return self._then(lambda answer, _: answer.settle(None, None))
        return self._progress.waiting(self)

    def applied(self) -> AnswerHandle[Outcome[ValueT]]:
        """Wait until every service has applied the decision, however long that takes.

        Returns:
            A handle for the outcome, in which `applied` is true. The handle raises the same errors
            as `outcome`.
        """

        def check(answer: AnswerHandle[Outcome[ValueT]], outcome: Outcome[ValueT]) -> None:
            if outcome.applied or self._progress is None:
                answer.settle(outcome, None)
            else:
                self._progress.poll_until_applied(answer, outcome)

        return self._then(check)

    def cancel(self) -> Handle[ValueT]:
        """Ask to abort the transaction; the returned handle says if it aborted or committed."""
        return self._cancel(self)

    def _is_stored(self) -> bool:
        return self._id is not None

    def _reason(self) -> str:
        return self._progress.why_waiting(self.number) if self._progress else ""

    def _then[T](
        self, proceed: Callable[[AnswerHandle[T], Outcome[ValueT]], None]
    ) -> AnswerHandle[T]:
        """Return a new handle that depends on this handle.

        If this handle fails, the new handle fails too. Otherwise `proceed` settles the new handle.
        """
        answer: AnswerHandle[T] = AnswerHandle()
        answer._source = self  # noqa: SLF001 - a class of this module
        answer._why_waiting = self._reason  # noqa: SLF001 - a class of this module

        def finish(_: object) -> None:
            if self._value is None:
                answer.settle(None, self._error)
            else:
                proceed(answer, self._value)

        self.add_done_callback(finish)
        return answer


class QueryHandle[AnswerT = Any](Pending[bytes]):
    """One query of a service; thread-safe, awaitable on any event loop.

    `await handle` and `answer()` return the answer, or raise the errors that `Client.query`
    documents. The answer is a model if the query was given as a handler, and otherwise plain data.
    """

    __slots__ = ("_model",)

    def __init__(self, model: type[BaseModel] | None = None) -> None:
        Pending.__init__(self)
        self._model = model

    def answer(self, timeout_s: float | None = None) -> AnswerT:
        """Wait for the answer; on an event loop, use `await handle` instead.

        Raises:
            IndefiniteError: E_PENDING after `timeout_s` seconds. The client keeps trying.
        """
        return cast("AnswerT", _read_answer(self._model, self._result(timeout_s)))

    def __await__(self) -> Generator[Any, None, AnswerT]:
        return cast("AnswerT", _read_answer(self._model, (yield from self._arrive())))


def encoded_answer(handle: QueryHandle) -> bytes:
    """Return the answer of a completed handle, exactly as its service encoded it."""
    return handle._get()  # noqa: SLF001 - a class of this module


def snapshot_of(
    position: int, answers: Mapping[str, Any], models: Mapping[str, type[BaseModel] | None] = {}
) -> Snapshot:
    """Make a snapshot of encoded answers and refusals, by the names of their queries."""
    encoded = {label: answer for label, answer in answers.items() if isinstance(answer, bytes)}
    decoded = {label: _read_answer(models.get(label), answer) for label, answer in encoded.items()}
    snapshot = Snapshot({**answers, **decoded})
    snapshot.position = position
    snapshot._encoded = encoded  # noqa: SLF001 - a class of this module
    return snapshot


def encoded_answers(snapshot: Snapshot) -> Mapping[str, bytes]:
    return snapshot._encoded  # noqa: SLF001 - a class of this module


# All handles share one lock, because the lock is held for only a few instructions.
_LOCK = threading.Lock()
os.register_at_fork(
    before=_LOCK.acquire, after_in_parent=_LOCK.release, after_in_child=_LOCK.release
)
after_silent_fork(lambda: _LOCK.release() if _LOCK.locked() else None)


def _read_value(annotation: Any, payload: bytes) -> Any:
    if annotation is Any:
        return decode_with_types(payload, decode_for_caller)
    return fresh_context().run(codec_of(annotation).decode, payload)


def _read_answer(model: type[BaseModel] | None, payload: bytes) -> Any:
    if model is None:
        return decode_for_caller(payload)
    try:
        return unboxed(_read_value(model, payload))
    except Exception as error:  # noqa: BLE001 - a user's validator may raise anything
        raise DefiniteError(
            ErrorCode.SERVICE_DEFINITION,
            f"the deployed service's answer does not fit this program's {model.__name__} "
            f"({_problem(error)}): use the deployed code, or give the query by name to get plain "
            "data",
        ) from None


def _problem(error: Exception) -> str:
    return describe(error) if isinstance(error, ValidationError) else describe_failure(error)


def _wake_on(loop: asyncio.AbstractEventLoop, future: asyncio.Future[None]) -> None:
    # The waiter's event loop may already be closed.
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(resolve, future)


def resolve(future: asyncio.Future[Any], result: Any = None) -> None:
    if not future.done():
        future.set_result(result)


_KINDS = {
    OutcomeStatus.COMMITTED: OutcomeKind.COMMITTED,
    OutcomeStatus.ABORTED: OutcomeKind.ABORTED,
    OutcomeStatus.ACTED: OutcomeKind.OPEN,
}


def from_message(
    message: OutcomeMessage, key: str, value_type: Any = Any
) -> tuple[Outcome | None, RaytxError | None]:
    if message.status is OutcomeStatus.REJECTED:
        return None, error_of(message)
    outcome: Outcome = Outcome(
        transaction=message.transaction,
        key=key,
        status=_KINDS[message.status],
        code=message.code,
        message=message.message,
        service=message.service,
        step=message.step,
        attempts=message.attempts,
        encoded=tuple(message.results),
        results_missing=message.incomplete,
        applied=message.applied or message.status is OutcomeStatus.ACTED,
        encoded_value=message.value,
        value_type=value_type,
        forgotten=message.is_forgotten,
        redrive_of=message.redrive_of,
        not_found=message.code == ErrorCode.CANCELLED
        and message.abort_reason == Reason.UNKNOWN_KEY,
    )
    return outcome, None


def error_of(message: OutcomeMessage) -> DefiniteError:
    if message.code == ErrorCode.OVERLOADED:
        return OverloadedError(message.message, message.retry_after_ms)
    if message.retry_after_ms:
        return RefusedForNowError(message.code, message.message, message.retry_after_ms)
    return DefiniteError(message.code, message.message, field=message.field)


def waiting_of(message: OutcomeMessage) -> Waiting:
    assert message.wait is not None
    return _waiting(message.transaction, message.wait, message.results)


def waiting_in(stored: StoredTransaction) -> Waiting | None:
    """Return the wait that the log has for an undecided transaction.

    Returns None if the transaction is not a sleeping flow.
    """
    flow = stored.flow
    if flow is None or flow.wait is None or flow.awaited(flow.wait):
        return None
    results = results_so_far(flow)
    return _waiting(stored.begun.transaction, flow.wait, results)


def _waiting(transaction: str, wait: FlowWait, results: list[StepResult]) -> Waiting:
    since, until = (_EPOCH + timedelta(milliseconds=ms) for ms in (wait.since_ms, wait.until_ms))
    return Waiting(transaction, wait.event, wait.item, since, until, tuple(results), wait.events)


def own_transactions() -> str:
    """Describe this thread's open Django transactions, or return "".

    The order runs on another connection. If it needs a row that the caller has written, each waits
    for the other, and no database server can see that.
    """
    django = sys.modules.get("django.db")
    if django is None or not sys.modules["django.conf"].settings.configured:
        return ""
    # Older versions cannot list the connections without loading every database's driver.
    if sys.modules["django"].VERSION < (4, 1):
        return ""
    wrappers = django.connections.all(initialized_only=True)
    holders = [_name_of(one) for one in wrappers if one.in_atomic_block and one.connection]
    if not holders:
        return ""
    return (
        f"The caller is inside a transaction on {' and '.join(holders)}, so it may itself hold a "
        "lock that the order needs: submit from a view with @transaction.non_atomic_requests, or "
        "in transaction.on_commit"
    )


def _name_of(wrapper: Any) -> str:
    process = getattr(getattr(wrapper.connection, "info", None), "backend_pid", None)
    name = f"Django's database {wrapper.alias!r}"
    return f"{name} (PostgreSQL process {process})" if process else name
