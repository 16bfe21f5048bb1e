"""The API of a flow's function: `Tx` and its exceptions."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager
from datetime import datetime, timedelta
from operator import call
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final, Protocol, overload

from raytx.app_code.coroutines import ASYNCIO_IN_A_FLOW, CallSite, caller_site, calling_generator
from raytx.app_code.flow_log import FlowLogger, flow_logger
from raytx.app_code.time_limit import NO_LIMIT
from raytx.app_code.user_code import branch_context
from raytx.definitions.asked import (
    EPOCH,
    MS,
    Ask,
    Asked,
    FlowStep,
    GeneratorAttempt,
    HandlerKind,
    Pending,
    Target,
    WaitFor,
    is_new,
    spelled,
)
from raytx.definitions.batch import BatchResult
from raytx.definitions.batch_start import start_of_batch
from raytx.definitions.event import Event, ReceivedEvent, check_item
from raytx.definitions.no_result import NotYet, Refused
from raytx.definitions.saga import Saga
from raytx.errors import ErrorCode
from raytx.limits import CODE_CHARS_MAX, clipped, escape_control_characters, has_control_characters
from raytx.retry import FINISH_RETRY, PREPARE_RETRY, RetryPolicy
from raytx.values.boxes import unboxed
from raytx.values.parameters import Parameters
from raytx.wire.records import UNANSWERED
from raytx.wire.replacements import plain_name
from raytx.wire.sends import SignalStep, StartStep

_DEFAULT_WAIT_MS = timedelta(days=90) // MS


class _FlowWithInput[InputT](Protocol):
    def _raytx_accepts(self, data: InputT, /) -> None: ...


# The default of an option for which None can be given too.
_OMITTED: Final[Any] = ...


class _HandlerWithAnswer[InputT, ResultT](Protocol):
    """A handler that also gets the answer of its `ask_x`."""

    def __call__(self, state: Any, request: InputT, /, answer: Any) -> ResultT: ...


class Abort(Exception):  # noqa: N818 - `raise Abort(...)` reads as the action that it is
    """Raise this in a flow to abort its transaction, which undoes its steps.

    A direct step or a subflow that has no undo keeps its changes.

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


class StepError(BaseException):
    """A step was refused or timed out. If uncaught, this error aborts the flow with its code.

    After an awaited `perform_` step, it parks the flow instead; see `Tx.step`.

    Catch it with `except StepError`, because it does not derive from `Exception`. A flow that goes
    on after a bare `except:` has caught the failure of a `transact_` step fails with E_FLOW_FAILED.

    Attributes:
        code: the code of the service's refusal, or an `ErrorCode`.
        message: a human-readable explanation.
        service: the service of the step.
        step: the step's name.
    """

    def __init__(self, code: str, message: str, service: str, step: str) -> None:
        checked = Abort(code, message)
        BaseException.__init__(self, *checked.args)
        self.code = code
        self.message = checked.message
        self.service = service
        self.step = step


class StepFailed(StepError, Abort):  # noqa: N818 - a released name
    """The `StepError` that a failed `prepare_` step raises. It also derives from `Exception`."""


class WaitTimeout(Abort):
    """An event did not arrive in time. If uncaught, this error aborts the flow.

    After an awaited `perform_` step, it parks the flow instead, until the event arrives.

    Attributes:
        event: the event's name. For `Tx.receive`, this is the name of the call's first argument.
        item: as given to `Tx.wait`.
    """

    def __init__(self, event: str, item: str = "", *others: str) -> None:
        which = f"{event!r} for {item!r}" if item else " or ".join(map(repr, (event, *others)))
        super().__init__(ErrorCode.WAIT_TIMEOUT, f"the event {which} did not arrive in time")
        self.event = event
        self.item = item


class _UnnamedError(BaseException):
    """Stands in for a `StepError`, to find a clause that catches everything."""

    __init__ = StepError.__init__


# The errors that abort a flow with their code. Any other error is a bug.
ENDINGS = (Abort, StepError, _UnnamedError)
# `except*` wraps a `StepError` in a group that is not an `Exception` either.
_CATCHABLE = (Exception, *ENDINGS, BaseExceptionGroup)


class Tx:
    """The first argument of a flow's function: runs steps and waits on behalf of the transaction.

    The function must be deterministic, because it is replayed from the log after a crash or a wait.
    Use `now` instead of the clock, and get anything else that varies from a step.

    Attributes:
        transaction: the transaction id, 32 hexadecimal digits.
    """

    def __init__(self, transaction: str, asked: Asked) -> None:
        self.transaction = transaction
        # For raytx's own purposes. After a loss, `what_if` watches the app's use of `transaction`.
        self._id = transaction
        self._asked = asked

    @property
    def now(self) -> datetime:
        """When the flow last got the answer of a step or ended a wait; in UTC, to the millisecond.

        At first, it is the time at which the flow began. It never runs backwards, and a replay gets
        the same times. A `transact_` step does not advance it. Keep it in a variable if several
        steps need the same date.
        """
        return EPOCH + self._asked.now_ms * MS

    @property
    def log(self) -> FlowLogger:
        """A loguru logger whose lines carry the transaction id. It is silent during replay."""
        return flow_logger(self._id, self._asked.drops_line)

    @overload
    def step[*Arguments, ResultT](
        self,
        handler: Callable[[Any, *Arguments], Awaitable[ResultT | Refused | NotYet]],
        /,
        *arguments: *Arguments,
        name: str | None = None,
        timeout: timedelta | None = None,
        prepare_retry: RetryPolicy = ...,
        finish_retry: RetryPolicy = ...,
        may_abort: bool = False,
    ) -> Pending[ResultT]: ...

    @overload
    def step[*Arguments, ResultT](
        self,
        handler: Callable[[Any, *Arguments], ResultT | Refused | NotYet],
        /,
        *arguments: *Arguments,
        name: str | None = None,
        timeout: timedelta | None = None,
        prepare_retry: RetryPolicy = ...,
        finish_retry: RetryPolicy = ...,
        may_abort: bool = False,
    ) -> Pending[ResultT]: ...

    @overload
    def step[RequestT, ResultT](
        self,
        handler: Callable[[Any, RequestT], Awaitable[ResultT | Refused | NotYet]],
        request: RequestT,
        *,
        name: str | None = None,
        timeout: timedelta | None = None,
        prepare_retry: RetryPolicy = ...,
        finish_retry: RetryPolicy = ...,
        may_abort: bool = False,
    ) -> Pending[ResultT]: ...

    @overload
    def step[RequestT, ResultT](
        self,
        handler: Callable[[Any, RequestT], ResultT | Refused | NotYet]
        | _HandlerWithAnswer[RequestT, ResultT | Refused | NotYet],
        request: RequestT,
        *,
        name: str | None = None,
        timeout: timedelta | None = None,
        prepare_retry: RetryPolicy = ...,
        finish_retry: RetryPolicy = ...,
        may_abort: bool = False,
    ) -> Pending[ResultT]: ...

    @overload
    def step(
        self,
        handler: str,
        request: Any = ...,
        *more: Any,
        name: str | None = None,
        timeout: timedelta | None = None,
        prepare_retry: RetryPolicy = ...,
        finish_retry: RetryPolicy = ...,
        may_abort: bool = False,
    ) -> Pending[Any]: ...

    def step(  # type: ignore[misc]
        self,
        handler: Any,
        request: Any = ...,
        *more: Any,
        name: str | None = _OMITTED,
        timeout: timedelta | None = _OMITTED,
        prepare_retry: RetryPolicy = PREPARE_RETRY,
        finish_retry: RetryPolicy = FINISH_RETRY,
        may_abort: bool = False,
    ) -> Pending[Any]:
        """Run a step, which commits if the flow returns and rolls back if the flow aborts.

        A direct step or a subflow commits at once instead, and its undo runs if the flow aborts. A
        query only reads: its result is recorded, and it has nothing to commit or undo.

        A provider's `perform_` handler runs at once, and is never undone. Unless it refuses, only
        `raise Abort` can abort the flow from then on: any other failure parks the flow, and a
        cancel is refused.

        Args:
            handler: a service's method whose name begins with `transact_`, `prepare_`, `perform_`
                or `query_`, such as `wallets.transact_debit`, or a string such as "wallets.debit".
            request: the handler's first argument after its connection, state or call, if any.
            more: its further arguments. Pass them by position, because keywords are options. An
                option must not have the name of a parameter that the call leaves out.
            name: the step's name; by default, the operation's. Repeated names are numbered:
                `reserve`, `reserve.2`.
            timeout: how long to wait for the service, over all tries; by default, until the
                flow's deadline.
            prepare_retry: how the call of `handler` is retried.
            finish_retry: how the step's commit or rollback is retried.
            may_abort: for a `perform_` handler, whether an abort after the call does no harm, as
                with a reminder. The flow can then abort as usual once the call has been answered.

        Returns:
            An awaitable of the handler's result.

        Raises:
            StepError: the step was refused or timed out, and has no effect.

        Note:
            A step that reaches its own `timeout` or `attempts_max` raises `StepError` even if the
            cause is a bug in the handler, so your fallback runs then too. An uncaught timeout
            aborts the flow, except that such a bug parks a resumed or background flow. When the
            transaction's deadline passes, there is no exception to catch: the whole flow aborts, or
            is parked if it has no caller.
        """
        asked = self._asked.checked()
        target = asked.target_of(handler)
        if target.part is HandlerKind.PERFORM:
            target = asked.pivot_of(target)
        if type(target.request) is Parameters:
            options = {
                "name": name is not _OMITTED,
                "timeout": timeout is not _OMITTED,
                "prepare_retry": prepare_retry is not PREPARE_RETRY,
                "finish_retry": finish_retry is not FINISH_RETRY,
                "may_abort": may_abort is not False,
            }
            asked.check_options(target, (request, *more), options)
        target, request = asked.request_for(target, request, more)
        step = asked.new_step(target, request, name, finish_retry, caller_site())
        if prepare_retry is not PREPARE_RETRY:
            step.prepare_retry = asked.policy("prepare_retry", prepare_retry)
        if timeout is not _OMITTED and timeout is not None:
            step.timeout_ms = asked.duration_ms(timeout)
        if may_abort is not False:
            step.may_abort = asked.checked_may_abort(may_abort, target)
        asked.steps.append(step)
        return asked.track(self._run_step(step, target), step)

    @overload
    def gather[T, T2](
        self, first: Awaitable[T], second: Awaitable[T2], /, *, limit: int | None = None
    ) -> Pending[tuple[T, T2]]: ...

    @overload
    def gather[T, T2, T3](
        self,
        first: Awaitable[T],
        second: Awaitable[T2],
        third: Awaitable[T3],
        /,
        *,
        limit: int | None = None,
    ) -> Pending[tuple[T, T2, T3]]: ...

    @overload
    def gather[T](
        self, *branches: Awaitable[T], limit: int | None = None
    ) -> Pending[tuple[T, ...]]: ...

    def gather(self, *branches: Any, limit: int | None = None) -> Pending[tuple[Any, ...]]:
        """Run steps, or coroutines that await steps, in parallel.

        Branches advance in lockstep: no branch sends its next step until the current steps of all
        branches have been answered.

        If a branch raises, `gather` raises the same exception, and the steps of all branches are
        undone. The flow can catch the exception and continue.

        Args:
            branches: steps or coroutines.
            limit: how many branches run at a time; by default, all. They begin in order.

        Returns:
            An awaitable of the branches' results, in the order of the arguments.

        Note:
            Each branch has its own context variables and decimal context.
        """
        asked = self._asked.checked()
        site = caller_site()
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

    def attempt(self) -> AbstractAsyncContextManager[None, None]:
        """Return an `async with` block whose steps are undone if it raises.

        raytx also drops the failed block's calls of `start`, `signal` and `after_commit`. The flow
        can catch the exception outside the block, and continue. Blocks can be nested and can
        contain waits.

        Note:
            In a `gather`, a block covers only its own branch. Do not `yield` inside the block,
            except in a function that is decorated with `asynccontextmanager`.

            A failed block's calls to providers are normally rolled back at once. But if the block
            made a call, waited, and then ran a `transact_` step, the rollback may be sent only when
            the flow's current part ends.
        """
        return Attempt(self._asked.checked(), caller_site())

    @overload
    def after_commit[*Arguments](
        self,
        handler: Callable[[Any, *Arguments], Any],
        /,
        *arguments: *Arguments,
        name: str | None = None,
        finish_retry: RetryPolicy = ...,
    ) -> None: ...

    @overload
    def after_commit[RequestT](
        self,
        handler: Callable[[Any, RequestT], Any] | _HandlerWithAnswer[RequestT, Any],
        request: RequestT,
        *,
        name: str | None = None,
        finish_retry: RetryPolicy = ...,
    ) -> None: ...

    @overload
    def after_commit(
        self,
        handler: str,
        request: Any = ...,
        *more: Any,
        name: str | None = None,
        finish_retry: RetryPolicy = ...,
    ) -> None: ...

    def after_commit(  # type: ignore[misc]
        self,
        handler: Any,
        request: Any = ...,
        *more: Any,
        name: str | None = _OMITTED,
        finish_retry: RetryPolicy = FINISH_RETRY,
    ) -> None:
        """Perform a step once the transaction has committed, such as sending an email.

        Args:
            handler: a service's method whose name begins with `perform_`, or a string as in `step`.
            request: the handler's first argument, as in `step`.
            more: its further arguments.
            name: the step's name, as in `step`.
            finish_retry: how the step is retried.
        """
        asked = self._asked.checked()
        target = asked.target_of(handler)
        if target.part is not HandlerKind.PERFORM:
            asked.refuse(f"{spelled(target)} is not a perform_ handler: call it with await tx.step")
        options = {"name": name is not _OMITTED, "finish_retry": finish_retry is not FINISH_RETRY}
        asked.check_options(target, (request, *more), options)
        target, request = asked.request_for(target, request, more)
        asked.performs.append(asked.new_step(target, request, name, finish_retry, caller_site()))

    @overload
    def start[T](
        self,
        flow: _FlowWithInput[T],
        input: T | dict[str, Any],
        *,
        key: str,
        at: datetime | None = None,
    ) -> None: ...

    @overload
    def start(
        self, flow: Saga | str, input: Any, *, key: str, at: datetime | None = None
    ) -> None: ...

    def start(
        self,
        flow: Any,
        input: Any,  # noqa: A002 - as in `Client.submit`
        *,
        key: str,
        at: datetime | None = None,
    ) -> None:
        """Start another transaction, exactly once, if and only if this transaction commits.

        Args:
            flow: a `Flow` of the app, or its name. The newest version runs, unless an operator has
                pinned another.
            input: the flow's input, as a model or plain data.
            key: the new transaction's key. If a transaction already has this key,
                nothing new starts.
            at: when to run the first step, at most 400 days after `now`. Until then the new
                transaction sleeps, and can be cancelled.

        Note:
            The version is chosen when the new transaction is stored, just after this one commits,
            and not at the time `at`. `input` may be an instance of another version's input model,
            if its fields are valid for the chosen version. The new transaction does not inherit
            this one's events.

            If the key belongs to a transaction with another input (E_KEY_CONFLICT), or to one that
            was cancelled or aborted (E_KEY_ABORTED), raytx parks the start for an operator. This
            transaction stays committed.
        """
        asked = self._asked.checked()
        child = asked.newest(flow)
        key = asked.other_key(key)
        at_ms = 0 if at is None else max(asked.time_ms(at, "at"), 1)
        payload = asked.payload(lambda given: child.encode_input(child.adapt_input(given)), input)
        asked.send(
            StartStep(key, child.name, payload, at_ms, asked.count_start(key)), caller_site()
        )

    @overload
    def start_all[T](
        self, flow: _FlowWithInput[T], inputs: Mapping[str, T | dict[str, Any]], *, key: str
    ) -> None: ...

    @overload
    def start_all[T, ReportT: BatchResult](
        self,
        flow: _FlowWithInput[T],
        inputs: Mapping[str, T | dict[str, Any]],
        *,
        key: str,
        then: _FlowWithInput[ReportT],
        input: ReportT | dict[str, Any] | None = None,
    ) -> None: ...

    @overload
    def start_all(
        self,
        flow: Saga | str,
        inputs: Mapping[str, Any],
        *,
        key: str,
        then: _FlowWithInput[Any] | Saga | str | None = None,
        input: Any = None,
    ) -> None: ...

    @overload
    def start_all[T](
        self,
        flow: _FlowWithInput[T],
        inputs: Mapping[str, T | dict[str, Any]],
        *,
        key: str,
        then: Saga | str,
        input: Any = None,
    ) -> None: ...

    def start_all(
        self,
        flow: Any,
        inputs: Mapping[str, Any],
        *,
        key: str,
        then: Any = None,
        input: Any = None,  # noqa: A002 - as in `start`
    ) -> None:
        """Start a batch of transactions if this one commits, and one more once all have ended.

        Args:
            flow: the flow of the batch's children, as in `start`.
            inputs: the input of each child, by the child's key. They may total 16 MiB.
            key: the key of `then`. `Client.batch` and `raytx show` find the batch by it.
            then: a flow whose input derives from `BatchResult`. It starts exactly once, after every
                child has committed or aborted, even if there are no children.
            input: the other fields of that flow's input.

        Note:
            A child that sleeps or is parked delays `then`, but no other child. If a transaction had
            a child's key before the batch began, nothing starts under that key, and the child
            counts as aborted with E_KEY_USED.
        """
        asked = self._asked.checked()
        asked.send(start_of_batch(asked, flow, inputs, key, then, input), caller_site())

    def signal(self, event: Event[Any], body: Any, *, key: str, item: str = "") -> None:
        """Send an event to another flow, exactly once, if and only if this transaction commits.

        If the other flow refuses the event, for example because it has ended, raytx parks the
        signal for an operator.

        Args:
            event: an event of the other flow.
            body: the event's body, as a model or plain data.
            key: the key of the other flow.
            item: a string that tells events of one name apart. The other flow must pass the same
                item to `wait`, or use `receive`, which takes any item. A flow refuses a second
                event with the same name and item, even if the body is equal.
        """
        asked = self._asked.checked()
        if not isinstance(event, Event):
            asked.refuse(f"`event` must be an Event; got {event!r}")
        if problem := check_item(item):
            asked.refuse(problem)
        key = asked.other_key(key)
        payload = asked.payload(event.encode, body)
        asked.send(SignalStep(key, event.name, str.__str__(item), payload), caller_site())

    def wait[BodyT](
        self, event: Event[BodyT], *, timeout: timedelta | None = None, item: str = ""
    ) -> Pending[BodyT]:
        """Sleep until an event arrives.

        Earlier changes to state in raytx stay reserved meanwhile. A flow cannot wait after a
        `transact_` step in a database or at a web service, unless that step was refused.

        An event that was sent before the wait began is not lost. Each event satisfies one wait, so
        give each wait for the same kind of event its own `item`.

        Args:
            event: one of the flow's `events`.
            timeout: how long to wait, up to 400 days; by default, 90 days.
            item: a string that tells events of one name apart, such as the approver's name. The
                sender must pass the same item.

        Returns:
            An awaitable of the event's body.

        Raises:
            WaitTimeout: the event did not arrive in time.
        """
        asked = self._asked.checked()
        site = caller_site()
        name = asked.own_event(event)
        if problem := check_item(item):
            asked.refuse(problem)
        timeout_ms = _DEFAULT_WAIT_MS if timeout is None else asked.duration_ms(timeout)
        wait = WaitFor(site, name, str.__str__(item), timeout_ms)
        return asked.track(self._run_wait(wait, event), site)

    @overload
    def receive[BodyT, BodyT2](
        self, first: Event[BodyT], second: Event[BodyT2], /, *, timeout: timedelta | None = None
    ) -> Pending[ReceivedEvent[BodyT | BodyT2]]: ...

    @overload
    def receive[BodyT, BodyT2, BodyT3](
        self,
        first: Event[BodyT],
        second: Event[BodyT2],
        third: Event[BodyT3],
        /,
        *,
        timeout: timedelta | None = None,
    ) -> Pending[ReceivedEvent[BodyT | BodyT2 | BodyT3]]: ...

    @overload
    def receive[BodyT](
        self, *events: Event[BodyT], timeout: timedelta | None = None
    ) -> Pending[ReceivedEvent[BodyT]]: ...

    @overload
    def receive(
        self, *events: Event[Any], timeout: timedelta | None = None
    ) -> Pending[ReceivedEvent[Any]]: ...

    def receive(
        self, *events: Event[Any], timeout: timedelta | None = None
    ) -> Pending[ReceivedEvent[Any]]:
        """Return the oldest unread event of any of the given kinds, whatever its `item`.

        The flow sleeps if there is no such event. An event that arrives after the timeout is kept
        for the next call.

        Args:
            events: some of the flow's `events`.
            timeout: how long to wait, up to 400 days; by default, 90 days. With zero, the call
                takes only an event that has already arrived.

        Returns:
            An awaitable of the event, with its name, item and body.

        Raises:
            WaitTimeout: none of the events arrived in time.
        """
        asked = self._asked.checked()
        site = caller_site()
        if not events:
            asked.refuse("tx.receive needs at least one event")
        names = tuple(dict.fromkeys(map(asked.own_event, events)))
        timeout_ms = _DEFAULT_WAIT_MS if timeout is None else asked.duration_ms(timeout)
        wait = WaitFor(site, names[0], timeout_ms=timeout_ms, any_of=names)
        return asked.track(self._run_receive(wait), site)

    def sleep(self, duration: timedelta) -> Pending[None]:
        """Sleep for a while, counted from this call rather than from `tx.now`.

        Args:
            duration: how long to sleep, up to 400 days.
        """
        asked = self._asked.checked()
        site = caller_site()
        wait = WaitFor(site, timeout_ms=asked.duration_ms(duration, "duration"))
        return asked.track(self._sleep(wait), site)

    def sleep_until(self, when: datetime) -> Pending[None]:
        """Sleep until a time, such as `tx.now + timedelta(days=1)`.

        Args:
            when: the time to wake. It must have a time zone and be at most 400 days after `now`.
        """
        asked = self._asked.checked()
        site = caller_site()
        until_ms = max(asked.time_ms(when, "when"), 0)
        return asked.track(self._sleep(WaitFor(site, until_ms=until_ms)), site)

    async def _run_step(self, step: FlowStep, target: Target) -> Any:
        if self._asked.awaiting().blocks:
            self._asked.join_blocks(step)
        if target.is_subflow:
            self._asked.check_subflow(step)
        elif step.direct:
            self._asked.check_direct(step)
        elif target.part is HandlerKind.PIVOT:
            self._asked.check_pivot(step, target)
        elif step.locking and self._asked.direct_steps:
            self._asked.check_beside_direct(step)
        if step.is_given_up:
            self._asked.refuse(
                f"the step {step.name!r} belongs to a tx.attempt that has failed: await it inside "
                "that block, or call tx.step again"
            )
        # An unanswered branch stays suspended until another branch fails the `gather`.
        while (answer := step.answer) is None or answer.code == UNANSWERED:
            await Ask([step])
        if answer.code:
            raise self._error_of(step, answer.code, answer.message)
        return unboxed(target.read_result(answer.result))

    def _error_of(self, step: FlowStep, code: str, message: str) -> BaseException:
        kind: type[BaseException] = StepError if step.locking else StepFailed
        if step.name == self._asked.unnamed_step:
            # With the same name, a handler that reports the error makes the same request.
            kind = type(kind.__name__, (_UnnamedError,), {})
        error = kind(code, message, step.service, plain_name(step.name))
        self._asked.raised.append((step, error))
        return error

    async def _sleep(self, wait: WaitFor) -> None:
        if self._asked.awaiting().gather_depth:
            self._asked.refuse(
                "a flow cannot wait inside tx.gather: wait before or after the gather"
            )
        await Ask([], wait)

    async def _run_wait[BodyT](self, wait: WaitFor, event: Event[BodyT]) -> BodyT:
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
        begun = self._asked.open_block()
        # The open attempts of each suspended branch.
        attempts: dict[int, list[list[FlowStep]]] = {}
        has_contexts = self._asked.has_branch_contexts
        running = {
            index: (branch, branch_context().run if has_contexts else call)
            for index, branch in enumerate(branches)
        }
        results: list[Any] = [None] * len(branches)
        self._asked.branches += branches
        has_awaited = False
        try:
            while steps := self._resume_all(running, results, begun, attempts, limit):
                await Ask(steps)
                has_awaited = True
        except _CATCHABLE:
            self._asked.abandon(begun)
            raise
        finally:
            self._asked.close_block(begun)
            self._asked.times_branches &= has_awaited
            if running:
                self._asked.close_branches(running.values(), site)
        return tuple(results)

    def _resume_all(
        self,
        running: dict[int, tuple[Coroutine[Any, Any, Any], Callable[..., Any]]],
        results: list[Any],
        begun: list[FlowStep],
        attempts: dict[int, list[list[FlowStep]]],
        limit: int | None,
    ) -> list[FlowStep]:
        """Resume each branch once. Returns the steps that they await, or raises the first error.

        With a limit, a further branch begins only if there is room and no branch has failed.
        """
        suspended = 0
        steps: list[FlowStep] = []
        failure: BaseException | None = None
        blocks = self._asked.checked().blocks
        blocks.append(begun)
        depth = len(blocks)
        self._asked.gather_depth += 1
        renew = (self._asked.limit if self._asked.times_branches else NO_LIMIT).renew
        try:
            for index, (branch, run) in list(running.items()):
                if limit and (suspended == limit or (failure is not None and is_new(branch))):
                    break
                renew()
                if attempts:
                    blocks += attempts.pop(index, ())
                try:
                    ask = run(branch.send, None)
                    if not isinstance(ask, Ask):
                        self._asked.refuse(ASYNCIO_IN_A_FLOW)
                    steps += ask.steps
                    suspended += 1
                except StopIteration as stop:
                    results[index] = stop.value
                    del running[index]
                except _CATCHABLE as error:
                    failure = error if failure is None else self._to_raise(failure, error)
                # The branch may have ended an attempt that a generator began before the gather.
                depth = len(blocks)
                if blocks[-1] is not begun:
                    depth = _depth_of(begun, blocks)
                    attempts[index] = blocks[depth:]
                    blocks[depth:] = ()
        finally:
            del blocks[depth - 1 :]
            self._asked.gather_depth -= 1
        renew()
        if failure is not None:
            raise failure
        return steps

    def _to_raise(self, first: BaseException, second: BaseException) -> BaseException:
        """Choose between the errors of two branches. An abort must not hide a bug."""
        is_abort = isinstance(cause_of(first), ENDINGS)
        hides_bug = is_abort and not isinstance(cause_of(second), ENDINGS)
        # The flow never sees the other error, so it cannot have swallowed it.
        unseen = first if hides_bug else second
        self._asked.raised = [one for one in self._asked.raised if one[1] is not unseen]
        return second if hides_bug else first


def _depth_of(block: list[FlowStep], blocks: list[list[FlowStep]]) -> int:
    depth = len(blocks)
    while blocks[depth - 1] is not block:
        depth -= 1
    return depth


def cause_of(error: BaseException) -> BaseException:
    """Return the errors in an exception group that are bugs, or else the group's first error."""
    if not isinstance(error, BaseExceptionGroup):
        return error
    return error.split(ENDINGS)[1] or cause_of(error.exceptions[0])


class Attempt:
    """Collects the steps of an `async with` block, and gives them up if the block raises."""

    def __init__(self, asked: Asked, site: CallSite) -> None:
        self._asked = asked
        self._site = site
        self._in_generator: GeneratorAttempt | None = None
        self._steps: list[FlowStep] | None = None

    async def __aenter__(self) -> None:
        if self._steps is not None:
            self._asked.checked().refuse(
                "an attempt can be used only once: call tx.attempt() again"
            )
        self._steps = self._asked.checked().begin_attempt()
        if frame := calling_generator():
            self._in_generator = GeneratorAttempt(frame, self._site, self._steps)
            self._asked.generator_attempts.append(self._in_generator)

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        assert self._steps is not None
        if self._in_generator is not None:
            self._asked.end_generator_attempt(self._in_generator, kind)
        else:
            self._asked.end_attempt(self._steps, has_failed=kind is not None)

    # Hidden from type checkers, so that they still report these mistakes.
    if not TYPE_CHECKING:

        def __enter__(self, *_: object) -> None:
            self._asked.checked().refuse("write `async with tx.attempt():` to begin an attempt")

        __exit__ = __await__ = __enter__
