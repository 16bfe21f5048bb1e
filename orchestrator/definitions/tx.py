"""The API of a flow's function: `Tx`, its events and its exceptions.

Awaiting a step or a wait suspends the flow's function with an `Ask`. `FlowRun` gets the answers
from the services or from the log, stores each answer in its `FlowStep` or `WaitFor`, and resumes
the function.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Collection, Coroutine, Generator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from operator import call
from types import CoroutineType
from typing import Any, Concatenate, Generic, NamedTuple, NoReturn, TypeVar, overload

import msgspec
from pydantic import BaseModel, ValidationError

from raytx.orchestrator.coroutines import (
    ASYNCIO_IN_A_FLOW,
    CallSite,
    caller_site,
    interrupt,
    unfinished,
)
from raytx.orchestrator.definitions.saga import NAME, Saga, check_key
from raytx.orchestrator.errors import DefiniteError, ErrorCode, invalid_input
from raytx.orchestrator.flow_log import FlowLogger, flow_logger
from raytx.orchestrator.limits import (
    CODE_CHARS_MAX,
    EVENT_BYTES_MAX,
    FLOW_STEPS_MAX,
    FLOW_WAIT_DAYS_MAX,
    FLOW_WAIT_MS_MAX,
    ITEM_CHARS_MAX,
    REQUEST_BYTES_MAX,
    clipped,
    escape_control_characters,
    has_control_characters,
)
from raytx.orchestrator.retry import FINISH_RETRY, PREPARE_RETRY, RetryPolicy
from raytx.orchestrator.user_code import branch_context, fresh_context
from raytx.orchestrator.values.codec import Codec, codec_of, encode_request
from raytx.orchestrator.values.plain import encode_unchecked
from raytx.orchestrator.values.readers import describe, encoded_reader
from raytx.orchestrator.values.schemas import why_unreadable
from raytx.orchestrator.wire.records import UNANSWERED, StepAnswer, encode
from raytx.orchestrator.wire.sends import OWN_SERVICE, SignalStep, StartStep

RequestT = TypeVar("RequestT", bound=BaseModel)
ResultT = TypeVar("ResultT", bound=BaseModel)
BodyT = TypeVar("BodyT", bound=BaseModel)
BodyT2 = TypeVar("BodyT2", bound=BaseModel)
BodyT3 = TypeVar("BodyT3", bound=BaseModel)
BodyT_co = TypeVar("BodyT_co", bound=BaseModel, covariant=True)
T = TypeVar("T")
T2 = TypeVar("T2")
T3 = TypeVar("T3")

# The coroutine type that `Tx` returns. It avoids `Any`, which would keep type checkers from
# inferring the result of `gather`.
Pending = Coroutine[object, None, T]

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MS = timedelta(milliseconds=1)
# A function that has caught this many `FlowError`s is assumed to be in an endless loop.
_MISUSES_MAX = 100
_DEFAULT_WAIT_MS = timedelta(days=90) // _MS


class NoResult:
    """Base of `Refused` and `NotYet`, so that type checkers leave them out of a step's result."""

    __slots__ = ()


class Abort(Exception):  # noqa: N818 - `raise Abort(...)` reads as the action that it is
    """Raise this in a flow to abort its transaction: all of its steps are rolled back.

    Args:
        code: a stable word such as REJECTED, at most 64 characters; reported in the outcome.
        message: a human-readable explanation. It is stored and shown, so leave secrets out.

    Raises:
        ValueError: the code is empty, too long or has control characters.
    """

    def __init__(self, code: str, message: str = "") -> None:
        if not 1 <= len(code) <= CODE_CHARS_MAX or has_control_characters(code):
            raise ValueError(
                f"an abort's code must be a plain word of 1 to {CODE_CHARS_MAX} characters"
            )
        # `str()` of a `(str, Enum)` member would give its name instead of its value.
        text = str.__str__(code)
        super().__init__(f"{text}: {message}" if message else text)
        self.code = code
        self.message = clipped(escape_control_characters(message))


class StepFailed(Abort):
    """A step was refused or timed out. If uncaught, this error aborts the flow with its code.

    Attributes:
        code: the code of the service's refusal, or an `ErrorCode`.
        message: a human-readable explanation.
        service: the service of the step.
        step: the step's name.
    """

    def __init__(self, code: str, message: str, service: str, step: str) -> None:
        super().__init__(code, message)
        self.service, self.step = service, step


class WaitTimeout(Abort):
    """An event did not arrive in time. If uncaught, this error aborts the flow.

    Attributes:
        event: the event's name; after `Tx.receive`, the name of the first event.
        item: as given to `Tx.wait`.
    """

    def __init__(self, event: str, item: str = "", *others: str) -> None:
        which = f"{event!r} for {item!r}" if item else " or ".join(map(repr, (event, *others)))
        super().__init__(ErrorCode.WAIT_TIMEOUT, f"the event {which} did not arrive in time")
        self.event, self.item = event, item


class FlowError(BaseException):
    """The flow's function broke a rule of flows. The flow fails even if the error is caught.

    This class does not derive from `Exception`, so that a retry loop cannot keep catching the error
    without ever yielding.
    """


@dataclass(frozen=True, slots=True)
class Event(Generic[BodyT]):
    """A kind of message that a flow can wait for, such as an approval or a provider's webhook.

    Args:
        name: lower-case letters, digits and _.
        model: pydantic model of its body.

    Raises:
        DefiniteError: E_SAGA_DEFINITION.
    """

    name: str
    model: type[BodyT]

    def __post_init__(self) -> None:
        if not isinstance(self.name, str) or not NAME.fullmatch(self.name):
            problem = (
                "`name` must be 1 to 64 lower-case letters, digits and _, beginning with a letter"
            )
        elif not isinstance(self.model, type) or not issubclass(self.model, BaseModel):
            problem = (
                f"`model` must be a pydantic model, `class ...(BaseModel)`; got {self.model!r}"
            )
        else:
            problem = why_unreadable(self.model, "its body cannot be stored and read back: ")
        if problem:
            raise DefiniteError(ErrorCode.SAGA_DEFINITION, f"event {self.name!r}: {problem}")

    def encode(self, body: Any) -> bytes:
        """Validate a body, given as the model or as plain data, and encode it.

        Raises:
            DefiniteError: E_INVALID_INPUT, naming the field; E_TOO_LARGE.
        """
        return self._encoded(encoded_reader(self.model), body)

    def read(self, payload: bytes) -> BodyT:
        """Decode a body that `encode` has accepted."""
        body: BodyT = codec_of(self.model).decode(payload)
        return body

    def _encoded(self, validate: Callable[[Any], BaseModel], given: Any) -> bytes:
        run = fresh_context().run
        try:
            payload, _ = run(codec_of(self.model).encode, run(validate, given), sorts_numbers=True)
        except Exception as error:  # noqa: BLE001 - a user's validator may raise anything
            problem = describe(error) if isinstance(error, ValidationError) else clipped(str(error))
            raise invalid_input(f"event {self.name}: {problem}") from None
        if len(payload) > EVENT_BYTES_MAX:
            raise DefiniteError(
                ErrorCode.TOO_LARGE,
                f"event {self.name}: the body has {len(payload)} bytes, but the limit is "
                f"{EVENT_BYTES_MAX}: send a reference to the data instead",
            )
        return payload


@dataclass(frozen=True, slots=True)
class ReceivedEvent(Generic[BodyT_co]):
    """An event that `Tx.receive` has taken.

    Attributes:
        event: the event's name.
        item: the item with which the event was sent.
        body: the event's body.
    """

    event: str
    item: str
    body: BodyT_co


def encode_again(event: Event[Any], payload: bytes) -> bytes:
    """Like `Event.encode`, but for a body that the sender has already encoded."""
    validate = partial(codec_of(event.model).decode, is_new=True)
    return event._encoded(validate, payload)  # noqa: SLF001 - a class of this module


class Target(NamedTuple):
    """An operation that a flow may call."""

    service: str
    operation: str
    # The kind of handler: "prepare", "transact" or "perform".
    part: str
    read_result: Callable[[bytes], BaseModel]
    request: Codec


class FlowStep(msgspec.Struct, eq=False, gc=False):
    """A step that a flow has asked for."""

    name: str
    service: str
    operation: str
    request: bytes
    locking: bool
    site: CallSite
    finish_retry: RetryPolicy
    prepare_retry: RetryPolicy = PREPARE_RETRY
    # 0 means that the step has no timeout of its own.
    timeout_ms: int = 0
    answer: StepAnswer | None = None
    # Whether the step belongs to a `gather` that raised.
    abandoned: bool = False
    # The request before encoding, kept only during replay.
    given: Any = None


class WaitFor(msgspec.Struct, eq=False):
    """A wait that a flow has asked for: an event with a timeout, or a time."""

    site: CallSite
    event: str = ""
    item: str = ""
    timeout_ms: int = 0
    until_ms: int = 0
    # The events of a `receive`. Once one is taken, `event` and `item` identify that event.
    any_of: tuple[str, ...] = ()
    # None if the wait timed out.
    body: bytes | None = None


class Ask(msgspec.Struct):
    """The steps or the wait on which a function is suspended."""

    steps: list[FlowStep]
    wait: WaitFor | None = None

    def __await__(self) -> Generator[Ask, None, None]:
        yield self


class Asked:
    """The steps and waits that one run of a flow requested, and the run's first broken rule."""

    __slots__ = (
        "_counts",
        "_misuses",
        "abandoned",
        "awaitables",
        "events",
        "failed_gather",
        "fatal",
        "gathers",
        "has_branch_contexts",
        "has_log",
        "has_waited",
        "is_closing_branches",
        "is_replaying",
        "is_running",
        "key",
        "now_ms",
        "performs",
        "sagas",
        "steps",
        "targets",
    )

    def __init__(
        self,
        targets: Mapping[str, Target],
        events: Mapping[str, Event[Any]],
        sagas: Mapping[str, Saga],
        key: str,
    ) -> None:
        self.targets, self.events, self.sagas, self.key = targets, events, sagas, key
        # Only a shard writes log lines; the tools that rerun a flow do not.
        self.has_log = False
        self.now_ms = 0
        self.steps: list[FlowStep] = []
        self.performs: list[FlowStep] = []
        # Every coroutine that `Tx` has returned or must close, mapped to its call site or step.
        self.awaitables: dict[Coroutine[Any, Any, Any], CallSite | FlowStep] = {}
        # For each `gather` that is currently running a branch, the steps that the `gather` has
        # started.
        self.gathers: list[list[FlowStep]] = []
        # The names of the compensating steps that were sent but cannot commit, in order.
        self.abandoned: list[str] = []
        # The first rule that the function has broken, which ends the flow.
        self.fatal: FlowError | None = None
        # The call site of a `gather` that raised after its locking steps had run. Such a failure
        # forces the flow to abort.
        self.failed_gather: CallSite | None = None
        # Whether the function is running now, and is not being closed.
        self.is_running = False
        # Whether a `gather` that has raised is closing its other branches.
        self.is_closing_branches = False
        # Whether the log has stages that the function has not reached yet.
        self.is_replaying = False
        self.has_waited = False
        self.has_branch_contexts = True
        self._counts: dict[str, int] = {}
        self._misuses = 0

    def checked(self) -> Asked:
        """Return self, after checking that the caller is this flow's running function.

        Any other caller gets a `FlowError`, which does not affect this flow.
        """
        if not self.is_running:
            self._count_misuse()
            raise FlowError(
                "this tx has ended or belongs to another flow: pass `tx` as an argument instead "
                "of keeping it in shared state, and do not use it in a `finally` block"
            )
        return self

    def awaiting(self) -> Asked:
        """Like `checked`, for a caller that is about to be suspended."""
        # An earlier release allowed this await, so it must be tolerated on replay.
        if self.checked().is_closing_branches and not self.is_replaying:
            self.refuse(
                "a branch cannot await anything after another branch of its tx.gather has "
                "failed: move this await out of the `finally` or bare `except:`"
            )
        return self

    def close_branches(
        self,
        branches: Collection[tuple[Coroutine[Any, Any, Any], Callable[..., Any]]],
        site: CallSite,
    ) -> None:
        """Close each branch of a `gather` in the branch's own context.

        If closing a branch raises, the remaining branches are closed later, together with the
        flow's function.
        """
        for branch, _ in branches:
            self.awaitables.setdefault(branch, site)
        was_closing, self.is_closing_branches = self.is_closing_branches, True
        try:
            for branch, run in branches:
                run(branch.close)
        finally:
            self.is_closing_branches = was_closing

    def refuse(self, message: str) -> NoReturn:
        error = FlowError(message)
        self.fatal = self.fatal or error
        self._count_misuse()
        raise error

    def abandon(self, steps: list[FlowStep], site: CallSite) -> None:
        """Give up the steps that the branches of a failed `gather` have begun."""
        for step in steps:
            if step.answer is not None and not step.abandoned:
                if step.locking:
                    self.failed_gather = self.failed_gather or site
                else:
                    self.abandoned.append(step.name)
            step.abandoned = True

    def target_of(self, handler: Any) -> Target:
        key = handler
        if not isinstance(handler, str):
            service = getattr(getattr(handler, "__self__", None), "name", None)
            if not isinstance(service, str):
                self.refuse(
                    "`handler` must be a method of a service instance, such as stock.prepare_take, "
                    f'or "service.operation"; got {getattr(handler, "__qualname__", handler)!r}'
                )
            key = f"{service}.{handler.__name__}"
        target = self.targets.get(key)
        if target is None:
            self.refuse(
                f"{key} is not a prepare_, transact_ or perform_ operation of the flow's "
                "services=[...]"
            )
        return target

    def new_step(
        self, target: Target, request: Any, name: str | None, retry: RetryPolicy, site: CallSite
    ) -> FlowStep:
        step = self._numbered(target[:3], self._encoded(target, request), name, retry, site)
        if self.is_replaying:
            step.given = request
        return step

    def send(self, request: StartStep | SignalStep, site: CallSite) -> None:
        """Add a step that raytx itself performs after the commit."""
        operation = "start" if isinstance(request, StartStep) else "signal"
        target = OWN_SERVICE, operation, "perform"
        self.performs.append(self._numbered(target, encode(request), None, FINISH_RETRY, site))

    def _numbered(
        self,
        target: tuple[str, str, str],
        payload: bytes,
        name: str | None,
        retry: RetryPolicy,
        site: CallSite,
    ) -> FlowStep:
        if len(payload) > REQUEST_BYTES_MAX:
            self.refuse(
                f"the request has {len(payload)} bytes, but the limit is {REQUEST_BYTES_MAX}"
            )
        if len(self.steps) + len(self.performs) >= FLOW_STEPS_MAX:
            self.refuse(
                f"a flow has at most {FLOW_STEPS_MAX} steps: batch more items into each request, "
                "or leave the rest to another transaction with tx.start"
            )
        service, operation, part = target
        name = operation if name is None else self._name(name)
        self._counts[name] = count = self._counts.get(name, 0) + 1
        step = FlowStep(
            name if count == 1 else f"{name}.{count}",
            service,
            operation,
            payload,
            part == "transact",
            site,
            retry if retry is FINISH_RETRY else self.policy("finish_retry", retry),
        )
        for begun in self.gathers:
            begun.append(step)
        return step

    def policy(self, name: str, policy: RetryPolicy) -> RetryPolicy:
        if not isinstance(policy, RetryPolicy):
            self.refuse(f"`{name}` must be a RetryPolicy; got {policy!r}")
        return policy

    def duration_ms(self, timeout: timedelta, name: str = "timeout") -> int:
        if not isinstance(timeout, timedelta) or timeout > FLOW_WAIT_MS_MAX * _MS:
            self.refuse(
                f"`{name}` must be a timedelta of at most {FLOW_WAIT_DAYS_MAX} days; "
                f"got {timeout!r}"
            )
        # Use at least 1 ms, because the time left until a date may be negative.
        return max(timeout // _MS, 1)

    def time_ms(self, when: datetime, name: str) -> int:
        if not isinstance(when, datetime) or when.utcoffset() is None:
            self.refuse(
                f"`{name}` must be a datetime with a time zone, such as tx.now + "
                f"timedelta(days=1); got {when!r}"
            )
        at_ms = -((_EPOCH - when) // _MS)
        if at_ms - self.now_ms > FLOW_WAIT_MS_MAX:
            self.refuse(
                f"`{name}` is {when}, which is more than {FLOW_WAIT_DAYS_MAX} days away; tx.now "
                f"is {_EPOCH + self.now_ms * _MS:%Y-%m-%d}. Use an earlier time, or sleep for "
                "part of the time first"
            )
        return at_ms

    def own_event(self, event: object) -> str:
        if isinstance(event, str):
            self.refuse(f"pass the Event object instead of its name {event!r}")
        if isinstance(event, list | tuple | set):
            self.refuse("pass each event as a separate argument, as in tx.receive(first, second)")
        if not isinstance(event, Event) or self.events.get(event.name) != event:
            self.refuse(f"{getattr(event, 'name', event)!r} is not in the flow's events=[...]")
        return event.name

    def newest(self, saga: Saga | str) -> Saga:
        name = saga.name if isinstance(saga, Saga) else saga
        if not isinstance(name, str):
            self.refuse(f"`saga` must be a Flow, a Saga or the name of one; got {saga!r}")
        if name not in self.sagas:
            self.refuse(f"{name!r} is not in the app's sagas=[...]: {', '.join(self.sagas)}")
        return self.sagas[name]

    def other_key(self, key: str) -> str:
        if problem := check_key(key):
            self.refuse(problem)
        if key == self.key:
            self.refuse(f"key: {key!r} is this transaction's own key; use the key of another one")
        return str.__str__(key)

    def payload(self, encode: Callable[[Any], bytes], given: Any) -> bytes:
        try:
            return encode(given)
        except DefiniteError as error:
            problem = error.message
        # Refuse outside of the handler, so that the traceback has only the caller's error.
        return self.refuse(problem)

    def is_silent(self) -> bool:
        return self.is_replaying or not self.is_running or not self.has_log

    def track(self, coroutine: Coroutine[Any, Any, T], origin: CallSite | FlowStep) -> Pending[T]:
        self.awaitables[coroutine] = origin
        return coroutine

    def never_awaited(self) -> CallSite | None:
        for coroutine in unfinished(self.awaitables):
            origin = self.awaitables[coroutine]
            if _is_new(coroutine):
                if isinstance(origin, CallSite):
                    return origin
                if not origin.abandoned:
                    return origin.site
        return None

    def _count_misuse(self) -> None:
        self._misuses += 1
        if self._misuses > _MISUSES_MAX:
            interrupt()

    def _encoded(self, target: Target, request: Any) -> bytes:
        try:
            payload = encode_request(request, (target.request,))
            if self.has_waited and not self.is_replaying:
                # Validate the request here. A refusal by the service would abort the flow, whereas
                # a bad release must only park the flow.
                target.request.decode(payload)
        except ValidationError as error:
            problem = f"the request does not fit {_spelled(target)}: {describe(error)}"
        except ValueError as error:
            problem = f"the request cannot be sent: {error}"
        else:
            return payload
        # An earlier release may have sent this invalid request, so it must still replay.
        return (self.is_replaying and encode_unchecked(request)) or self.refuse(problem)

    def _name(self, name: str) -> str:
        if not isinstance(name, str) or not NAME.fullmatch(name):
            self.refuse(f"`name` must be 1 to 64 lower-case letters, digits and _; got {name!r}")
        return str.__str__(name)


class Tx:
    """The first argument of a flow's function: runs steps and waits on behalf of the transaction.

    The function must be deterministic, because it is replayed from the log after a crash or a wait.
    Use `now` instead of the clock, and get anything else that varies from a step.

    Attributes:
        transaction: the transaction id, 32 hexadecimal digits.
    """

    def __init__(self, transaction: str, asked: Asked) -> None:
        self.transaction = transaction
        self._asked = asked

    @property
    def now(self) -> datetime:
        """When the transaction began or, after a wait, when it woke up; in UTC."""
        return _EPOCH + self._asked.now_ms * _MS

    @property
    def log(self) -> FlowLogger:
        """A loguru logger whose lines carry the transaction id. It is silent during replay."""
        return flow_logger(self.transaction, self._asked.is_silent)

    @overload
    def step(
        self,
        handler: Callable[
            Concatenate[Any, RequestT, ...], ResultT | NoResult | Awaitable[ResultT | NoResult]
        ],
        request: RequestT,
        *,
        name: str | None = None,
        timeout: timedelta | None = None,
        prepare_retry: RetryPolicy = ...,
        finish_retry: RetryPolicy = ...,
    ) -> Pending[ResultT]: ...

    @overload
    def step(
        self,
        handler: str,
        request: Any,
        *,
        name: str | None = None,
        timeout: timedelta | None = None,
        prepare_retry: RetryPolicy = ...,
        finish_retry: RetryPolicy = ...,
    ) -> Pending[Any]: ...

    def step(
        self,
        handler: Any,
        request: Any,
        *,
        name: str | None = None,
        timeout: timedelta | None = None,
        prepare_retry: RetryPolicy = PREPARE_RETRY,
        finish_retry: RetryPolicy = FINISH_RETRY,
    ) -> Pending[Any]:
        """Run a step, which commits if the function returns and rolls back if it aborts.

        Args:
            handler: a service's `prepare_x` or `transact_x` method, or "service.operation".
            request: the handler's request model.
            name: defaults to the operation. Repeated names are numbered: `reserve`, `reserve.2`.
            timeout: how long to wait for the service; by default, until the flow's deadline.
            prepare_retry: how the prepare is retried.
            finish_retry: how the commit or rollback is retried.

        Returns:
            An awaitable of the handler's result.

        Raises:
            StepFailed: the step was refused or timed out, and is rolled back. The failure of a step
                at a `SerializableService` cannot be caught: it aborts the flow.
        """
        asked = self._asked.checked()
        target = asked.target_of(handler)
        if target.part == "perform":
            asked.refuse(f"{_spelled(target)} cannot be undone: call it with tx.after_commit")
        step = asked.new_step(target, request, name, finish_retry, caller_site())
        if prepare_retry is not PREPARE_RETRY:
            step.prepare_retry = asked.policy("prepare_retry", prepare_retry)
        if timeout is not None:
            step.timeout_ms = asked.duration_ms(timeout)
        asked.steps.append(step)
        return asked.track(self._run_step(step, target), step)

    @overload
    def gather(
        self, first: Awaitable[T], second: Awaitable[T2], /, *, limit: int | None = None
    ) -> Pending[tuple[T, T2]]: ...

    @overload
    def gather(
        self,
        first: Awaitable[T],
        second: Awaitable[T2],
        third: Awaitable[T3],
        /,
        *,
        limit: int | None = None,
    ) -> Pending[tuple[T, T2, T3]]: ...

    @overload
    def gather(
        self, *branches: Awaitable[T], limit: int | None = None
    ) -> Pending[tuple[T, ...]]: ...

    def gather(self, *branches: Any, limit: int | None = None) -> Pending[tuple[Any, ...]]:
        """Run steps, or coroutines that await steps, in parallel.

        Branches advance in lockstep: no branch sends its next step until the current steps of all
        branches have been answered. Each branch has its own context variables and decimal context.

        If a branch raises, `gather` raises the same exception, and the steps of all branches are
        rolled back at once. If any of those steps was a locking step, the flow must abort.

        Args:
            branches: steps or coroutines.
            limit: how many branches run at a time; by default, all. They begin in order.

        Returns:
            An awaitable of the branches' results, in the order of the arguments.
        """
        asked, site = self._asked.checked(), caller_site()
        for branch in branches:
            if not isinstance(branch, CoroutineType):
                asked.refuse(
                    f"tx.gather takes steps or coroutines, not a {type(branch).__name__}: unpack "
                    "a list or generator with *"
                )
        if limit is not None and (type(limit) is not int or limit < 1):
            # Close the branches, or Python would warn that they were never awaited.
            asked.close_branches([(branch, call) for branch in branches], site)
            asked.refuse(f"`limit` must be a whole number, at least 1; got {limit!r}")
        return asked.track(self._run_branches(branches, site, limit), site)

    @overload
    def after_commit(
        self,
        handler: Callable[Concatenate[Any, RequestT, ...], Any],
        request: RequestT,
        *,
        name: str | None = None,
        finish_retry: RetryPolicy = ...,
    ) -> None: ...

    @overload
    def after_commit(
        self,
        handler: str,
        request: Any,
        *,
        name: str | None = None,
        finish_retry: RetryPolicy = ...,
    ) -> None: ...

    def after_commit(
        self,
        handler: Any,
        request: Any,
        *,
        name: str | None = None,
        finish_retry: RetryPolicy = FINISH_RETRY,
    ) -> None:
        """Perform a step once the transaction has committed, such as sending an email.

        Args:
            handler: a service's `perform_x` method, or "service.operation".
            request: the handler's request model.
            name: as for `step`.
            finish_retry: how the step is retried.
        """
        asked = self._asked.checked()
        target = asked.target_of(handler)
        if target.part != "perform":
            asked.refuse(
                f"{_spelled(target)} is not a perform_ handler: call it with await tx.step"
            )
        asked.performs.append(asked.new_step(target, request, name, finish_retry, caller_site()))

    def start(
        self,
        saga: Saga | str,
        input: Any,  # noqa: A002 - as in `Client.submit`
        *,
        key: str,
        at: datetime | None = None,
    ) -> None:
        """Start another transaction, exactly once, if and only if this transaction commits.

        Args:
            saga: a `Flow` or `Saga` of the app, or its name. The newest version runs.
            input: the saga's input, as a model or plain data.
            key: the new transaction's key. If the key is in use with the same input, nothing new is
                started. With another input, the step is parked with E_KEY_CONFLICT.
            at: when to run the first step, at most 400 days after `now`. Until then the new
                transaction sleeps, and can be cancelled.
        """
        asked = self._asked.checked()
        child, key = asked.newest(saga), asked.other_key(key)
        at_ms = 0 if at is None else max(asked.time_ms(at, "at"), 1)
        payload = asked.payload(child.encode_input, input)
        asked.send(StartStep(key, child.name, payload, at_ms), caller_site())

    def signal(self, event: Event[Any], body: Any, *, key: str, item: str = "") -> None:
        """Send an event to another flow, exactly once, if and only if this transaction commits.

        If that flow refuses the event, for example because the flow has ended, the step is parked.

        Args:
            event: an event of the other flow.
            body: the event's body, as a model or plain data.
            key: the key of the other flow.
            item: distinguishes events with the same name.
        """
        asked = self._asked.checked()
        if not isinstance(event, Event):
            asked.refuse(f"`event` must be an Event; got {event!r}")
        if problem := check_item(item):
            asked.refuse(problem)
        key, payload = asked.other_key(key), asked.payload(event.encode, body)
        asked.send(SignalStep(key, event.name, str.__str__(item), payload), caller_site())

    def wait(
        self, event: Event[BodyT], *, timeout: timedelta | None = None, item: str = ""
    ) -> Pending[BodyT]:
        """Sleep until an event arrives. Earlier steps keep their holds meanwhile.

        An event that was sent before the wait began is not lost. Each event satisfies one wait, so
        give each wait for the same kind of event its own `item`.

        Args:
            event: one of the flow's `events`.
            timeout: at most 400 days; by default, 90 days.
            item: distinguishes events with the same name, such as one approval for each seller.

        Returns:
            An awaitable of the event's body.

        Raises:
            WaitTimeout: the event did not arrive in time.
        """
        asked, site = self._asked.checked(), caller_site()
        name = asked.own_event(event)
        if problem := check_item(item):
            asked.refuse(problem)
        timeout_ms = _DEFAULT_WAIT_MS if timeout is None else asked.duration_ms(timeout)
        wait = WaitFor(site, name, str.__str__(item), timeout_ms)
        return asked.track(self._run_wait(wait, event), site)

    @overload
    def receive(
        self, first: Event[BodyT], second: Event[BodyT2], /, *, timeout: timedelta | None = None
    ) -> Pending[ReceivedEvent[BodyT | BodyT2]]: ...

    @overload
    def receive(
        self,
        first: Event[BodyT],
        second: Event[BodyT2],
        third: Event[BodyT3],
        /,
        *,
        timeout: timedelta | None = None,
    ) -> Pending[ReceivedEvent[BodyT | BodyT2 | BodyT3]]: ...

    @overload
    def receive(
        self, *events: Event[BodyT], timeout: timedelta | None = None
    ) -> Pending[ReceivedEvent[BodyT]]: ...

    @overload
    def receive(
        self, *events: Event[Any], timeout: timedelta | None = None
    ) -> Pending[ReceivedEvent[Any]]: ...

    def receive(
        self, *events: Event[Any], timeout: timedelta | None = None
    ) -> Pending[ReceivedEvent[Any]]:
        """Take the oldest of these events that the flow has not taken yet, whatever its item.

        The flow sleeps if there is no such event. An event that arrives after the timeout is kept
        for the next call.

        Args:
            events: some of the flow's `events`.
            timeout: at most 400 days; by default, 90 days. With a timeout of zero, only an event
                that has already arrived is taken.

        Returns:
            An awaitable of the event, with its name, item and body.

        Raises:
            WaitTimeout: none of the events arrived in time.
        """
        asked, site = self._asked.checked(), caller_site()
        if not events:
            asked.refuse("tx.receive needs at least one event")
        names = tuple(dict.fromkeys(map(asked.own_event, events)))
        timeout_ms = _DEFAULT_WAIT_MS if timeout is None else asked.duration_ms(timeout)
        wait = WaitFor(site, names[0], "", timeout_ms, any_of=names)
        return asked.track(self._run_receive(wait), site)

    def sleep(self, duration: timedelta) -> Pending[None]:
        """Sleep for a while, counted from this call rather than from `now`.

        Args:
            duration: at most 400 days.
        """
        asked, site = self._asked.checked(), caller_site()
        wait = WaitFor(site, timeout_ms=asked.duration_ms(duration, "duration"))
        return asked.track(self._sleep(wait), site)

    def sleep_until(self, when: datetime) -> Pending[None]:
        """Sleep until a time, such as `tx.now + timedelta(days=1)`.

        Args:
            when: the time to wake. It must have a time zone and be at most 400 days after `now`.
        """
        asked, site = self._asked.checked(), caller_site()
        until_ms = max(asked.time_ms(when, "when"), 0)
        return asked.track(self._sleep(WaitFor(site, until_ms=until_ms)), site)

    async def _run_step(self, step: FlowStep, target: Target) -> BaseModel:
        for begun in self._asked.awaiting().gathers:
            begun.append(step)
        # An unanswered branch stays suspended until another branch fails the `gather`.
        while (answer := step.answer) is None or answer.code == UNANSWERED:
            await Ask([step])
        if answer.code:
            raise StepFailed(answer.code, answer.message, step.service, step.name)
        return target.read_result(answer.result)

    async def _sleep(self, wait: WaitFor) -> None:
        if self._asked.awaiting().gathers:
            self._asked.refuse(
                "a flow cannot wait inside tx.gather: wait before or after the gather"
            )
        await Ask([], wait)

    async def _run_wait(self, wait: WaitFor, event: Event[BodyT]) -> BodyT:
        await self._sleep(wait)
        if wait.body is None:
            raise WaitTimeout(wait.event, wait.item)
        return event.read(wait.body)

    async def _run_receive(self, wait: WaitFor) -> ReceivedEvent[Any]:
        await self._sleep(wait)
        if wait.body is None:
            raise WaitTimeout(wait.event, "", *wait.any_of[1:])
        return ReceivedEvent(wait.event, wait.item, self._asked.events[wait.event].read(wait.body))

    async def _run_branches(
        self, branches: tuple[Coroutine[Any, Any, Any], ...], site: CallSite, limit: int | None
    ) -> tuple[Any, ...]:
        """Advance the branches in lockstep, so that the order of the replies does not matter."""
        begun: list[FlowStep] = []
        has_contexts = self._asked.has_branch_contexts
        running = {
            index: (branch, branch_context().run if has_contexts else call)
            for index, branch in enumerate(branches)
        }
        results: list[Any] = [None] * len(branches)
        try:
            while steps := self._resume_all(running, results, begun, limit):
                await Ask(steps)
        except Exception:
            self._asked.abandon(begun, site)
            raise
        finally:
            if running:
                self._asked.close_branches(running.values(), site)
        return tuple(results)

    def _resume_all(
        self,
        running: dict[int, tuple[Coroutine[Any, Any, Any], Callable[..., Any]]],
        results: list[Any],
        begun: list[FlowStep],
        limit: int | None,
    ) -> list[FlowStep]:
        """Resume each branch once. Returns the steps that they await, or raises the first error.

        With a limit, a further branch begins only if there is room and no branch has failed.
        """
        suspended = 0
        steps: list[FlowStep] = []
        failure: Exception | None = None
        gathers = self._asked.checked().gathers
        gathers.append(begun)
        try:
            for index, (branch, run) in list(running.items()):
                if limit and (suspended == limit or (failure is not None and _is_new(branch))):
                    break
                try:
                    ask = run(branch.send, None)
                    if not isinstance(ask, Ask):
                        self._asked.refuse(ASYNCIO_IN_A_FLOW)
                    steps += ask.steps
                    suspended += 1
                except StopIteration as stop:
                    results[index] = stop.value
                    del running[index]
                except Exception as error:  # noqa: BLE001 - raised below
                    # An abort in one branch must not hide a bug in another.
                    if failure is None or (
                        isinstance(cause_of(failure), Abort)
                        and not isinstance(cause_of(error), Abort)
                    ):
                        failure = error
        finally:
            gathers.pop()
        if failure is not None:
            raise failure
        return steps


def cause_of(error: BaseException) -> BaseException:
    """Return the errors in an exception group that are bugs, or else the group's first `Abort`."""
    if not isinstance(error, BaseExceptionGroup):
        return error
    return error.split(Abort)[1] or cause_of(error.exceptions[0])


def check_item(item: object) -> str:
    """Return an error message if the value is not a valid event item, or "" if it is."""
    if isinstance(item, str) and len(item) <= ITEM_CHARS_MAX and not has_control_characters(item):
        return ""
    return (
        f"item must be text of at most {ITEM_CHARS_MAX} characters, without control characters; "
        f"got {clipped(repr(item), 80)}"
    )


def _is_new(coroutine: Coroutine[Any, Any, Any]) -> bool:
    return inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED


def _spelled(target: Target) -> str:
    return f"{target.service}.{target.part}_{target.operation}"
