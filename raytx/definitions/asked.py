"""What one run of a flow's function has asked for: its steps, waits and starts.

`Tx` checks each call and records it here. Awaiting a step or a wait suspends the function with an
`Ask`. `FlowRun` gets the answers from the services or from the log, stores each answer in its
`FlowStep` or `WaitFor`, and resumes the function.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Coroutine, Generator, Mapping
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from types import EllipsisType, FrameType
from typing import Any, NamedTuple, NoReturn

import msgspec
from pydantic import BaseModel, ValidationError

from raytx.app_code.coroutines import CallSite, unfinished
from raytx.app_code.time_limit import TimeLimit
from raytx.definitions.definition import NAME, Definition, check_key, how_to_list
from raytx.definitions.event import Event
from raytx.definitions.query_targets import why_no_query_step
from raytx.errors import DefiniteError
from raytx.limits import (
    FLOW_BYTES_MAX,
    FLOW_STEPS_MAX,
    FLOW_WAIT_DAYS_MAX,
    FLOW_WAIT_MS_MAX,
    REQUEST_BYTES_MAX,
)
from raytx.retry import FINISH_RETRY, PREPARE_RETRY, RetryPolicy
from raytx.values.added_fields import marks_of
from raytx.values.boxes import Box
from raytx.values.codec import Codec, encode_request
from raytx.values.parameters import packed, why_ambiguous
from raytx.values.plain import encode_unchecked
from raytx.values.readers import describe
from raytx.wire.batches import BATCH_FLOW
from raytx.wire.direct_steps import NOT_DIRECT, is_kept
from raytx.wire.records import StepAnswer, encode
from raytx.wire.replacements import unused_name
from raytx.wire.sends import SignalStep, StartStep
from raytx.wire.step_names import OWN_SERVICE, PIVOT_PREFIX, NamedStep

# The coroutine type that `Tx` returns. It avoids `Any`, which would keep type checkers from
# inferring the result of `gather`.
type Pending[T] = Coroutine[object, None, T]

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MS = timedelta(milliseconds=1)
# A function that has caught this many `FlowError`s is assumed to be in an endless loop.
_MISUSES_MAX = 100


class FlowError(BaseException):
    """The flow's function broke a rule of flows. The flow fails even if the error is caught.

    This class does not derive from `Exception`, so that a retry loop cannot keep catching the error
    without ever yielding.
    """


class HandlerKind(StrEnum):
    """The prefix of a handler's name, except for a `perform_` handler that a flow awaits."""

    PREPARE = "prepare"
    TRANSACT = "transact"
    PERFORM = "perform"
    QUERY = "query"
    PIVOT = "pivot"


class Target(NamedTuple):
    """An operation that a flow may call."""

    service: str
    operation: str
    part: HandlerKind
    read_result: Callable[[bytes], BaseModel]
    request: Codec
    is_subflow: bool = False
    # For a direct step, its `Direct` handlers.
    direct: int = NOT_DIRECT
    # Whether this is the query of a database, and not that of a provider.
    reads_database: bool = False
    # For a pivot, how long its call may take.
    call_ms_max: int = 0


class FlowStep(msgspec.Struct, NamedStep, eq=False, gc=False):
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
    # Whether the step belongs to a block, which is a `gather` or an attempt, that raised.
    abandoned: bool = False
    # The request before encoding, kept only during replay.
    given: Any = None
    # See `LoggedStep.marks`.
    marks: bytes = b""
    # Whether one of the blocks that raised is an attempt.
    is_given_up: bool = False
    # See `Target.direct`.
    direct: int = NOT_DIRECT
    # Whether the flow has abandoned this direct step after taking locks, which delays the undo.
    is_undone_late: bool = False
    # Whether this locking step has failed before a wait or the end of its part.
    is_released: bool = False
    # See `LoggedStep.may_abort`.
    may_abort: bool = False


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

    def __await__(self) -> Generator[Ask]:
        yield self


class GeneratorAttempt(msgspec.Struct, eq=False):
    """An attempt in an async generator. Across a `yield`, it collects the consumer's steps too."""

    frame: FrameType
    site: CallSite
    steps: list[FlowStep]
    consumers_steps: list[FlowStep] = []

    def relied_on(self, *, is_closed: bool) -> list[FlowStep]:
        """Return the steps of which the consumer cannot know that this attempt undoes them."""
        has_seen_failure = any(map(_has_failed, self.consumers_steps))
        steps = self.steps if is_closed and not has_seen_failure else self.consumers_steps
        return [step for step in steps if not _has_failed(step)]


class Asked:
    """The steps and waits that one run of a flow requested, and the run's first broken rule."""

    # With this many attributes, CPython would otherwise give every instance its own dictionary.
    __slots__ = (
        "_counts", "_lost", "_misuses", "_open_blocks", "_starts", "abandoned", "awaitables",
        "blocks", "branches", "direct_bytes", "direct_steps", "events", "fatal", "flows",
        "gather_depth", "generator_attempts", "has_branch_contexts", "has_dropped_line", "has_log",
        "is_child", "is_closing_branches", "is_replaying", "is_running", "key", "limit", "now_ms",
        "parks_on_fault", "performs", "raised", "replaced", "steps", "targets", "times_branches",
        "undone", "unnamed_step",
    )  # fmt: skip

    def __init__(
        self,
        targets: Mapping[str, Target],
        events: Mapping[str, Event[Any]],
        flows: Mapping[str, Definition],
        key: str,
        limit: TimeLimit,
    ) -> None:
        self.targets = targets
        self.events = events
        self.flows = flows
        self.key = key
        # Only a shard writes log lines; the tools that rerun a flow do not.
        self.has_log = False
        self.has_dropped_line = False
        self.now_ms = 0
        self.steps: list[FlowStep] = []
        self.performs: list[FlowStep] = []
        # The direct steps that have been awaited, and whether the flow runs as a subflow.
        self.direct_steps: list[FlowStep] = []
        self.is_child = False
        # The total size of the requests of `direct_steps`.
        self.direct_bytes = 0
        # Every coroutine that `Tx` has returned or must close, mapped to its call site or step.
        self.awaitables: dict[Coroutine[Any, Any, Any], CallSite | FlowStep] = {}
        # The steps of each block around the code that is running now, outermost first.
        self.blocks: list[list[FlowStep]] = []
        # How many of those blocks are gathers.
        self.gather_depth = 0
        # The steps of every block that has not ended, also in suspended branches.
        self._open_blocks: list[list[FlowStep]] = []
        self.generator_attempts: list[GeneratorAttempt] = []
        # The steps that only such an attempt has undone, unnoticed by the flow, with its site.
        self._lost: dict[FlowStep, CallSite] = {}
        # The names of the compensating steps that were sent but cannot commit, in order.
        self.abandoned: list[str] = []
        # The first rule that the function has broken, which ends the flow.
        self.fatal: BaseException | None = None
        # The errors that steps have raised since `FlowRun` last checked who has caught them.
        self.raised: list[tuple[FlowStep, BaseException]] = []
        # In such a check, the step whose error no `except` clause can name.
        self.unnamed_step = ""
        # Whether each branch gets its own time limit. This ends, until the next await, with a
        # `gather` that awaits nothing, since a loop around it could otherwise run forever.
        self.times_branches = True
        # The locking steps that have succeeded in a block that raised.
        self.undone: list[FlowStep] = []
        self.branches: list[Coroutine[Any, Any, Any]] = []
        # Whether the function is running now, and is not being closed.
        self.is_running = False
        # Whether a `gather` that has raised is closing its other branches.
        self.is_closing_branches = False
        # Whether the log has stages that the function has not reached yet.
        self.is_replaying = False
        self.parks_on_fault = False
        self.has_branch_contexts = True
        # The names of the steps that a rerun has replaced, which are never used again.
        self.replaced: Collection[str] = ()
        self._counts: dict[str, int] = {}
        # The places in `performs` of the starts with each key.
        self._starts: dict[str, list[int]] = {}
        self.limit = limit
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

    def advance_to(self, at_ms: int) -> None:
        """Move `Tx.now` on. It never runs backwards, although the wall clock may."""
        self.now_ms = max(self.now_ms, at_ms)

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
        was_closing = self.is_closing_branches
        self.is_closing_branches = True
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

    def open_block(self) -> list[FlowStep]:
        """Return the list that collects the steps of a new block while it is among `blocks`."""
        steps: list[FlowStep] = []
        self._open_blocks.append(steps)
        return steps

    def close_block(self, steps: list[FlowStep]) -> None:
        # Avoid `id`, for which the check of determinism would blame the flow.
        self._open_blocks = [block for block in self._open_blocks if block is not steps]

    def begin_attempt(self) -> list[FlowStep]:
        steps = self.open_block()
        self.blocks.append(steps)
        return steps

    def end_attempt(self, steps: list[FlowStep], *, has_failed: bool) -> None:
        # The attempt of a branch that is being closed is not among the blocks.
        self.blocks[:] = (block for block in self.blocks if block is not steps)
        self.close_block(steps)
        if has_failed:
            self.abandon(steps)
            for step in steps:
                step.is_given_up = True

    def end_generator_attempt(
        self, attempt: GeneratorAttempt, error: type[BaseException] | None
    ) -> None:
        self.generator_attempts.remove(attempt)
        steps = attempt.relied_on(is_closed=error is GeneratorExit) if error else ()
        lost = [step for step in steps if not step.abandoned or step in self._lost]
        self.end_attempt(attempt.steps, has_failed=error is not None)
        self._lost |= dict.fromkeys(lost, attempt.site)

    def join_blocks(self, step: FlowStep) -> None:
        for block in self.blocks:
            block.append(step)
            for attempt in self.generator_attempts:
                if attempt.steps is block and attempt.frame.f_back is None:
                    attempt.consumers_steps.append(step)

    def attempt_left_open(self) -> CallSite | None:
        """Find a generator's attempt that has undone steps unnoticed, or will when it is closed."""
        for attempt in self.generator_attempts:
            if not all(step.abandoned for step in attempt.relied_on(is_closed=True)):
                return attempt.site
        return next(iter(self._lost.values()), None)

    def revocable(self) -> list[FlowStep]:
        """Return the steps that a block has abandoned, or may yet abandon."""
        return [*self.undone, *(step for block in self._open_blocks for step in block)]

    def abandon(self, steps: list[FlowStep]) -> None:
        """Give up the steps of a block that has raised."""
        for step in steps:
            if step.answer is not None and not step.abandoned:
                if not step.locking:
                    self.abandoned.append(step.name)
                    if step.direct and not step.answer.code:
                        step.is_undone_late = any(other.locking for other in self.steps)
                elif not step.answer.code:
                    self.undone.append(step)
            step.abandoned = True
            self._lost.pop(step, None)

    def target_of(self, handler: Any) -> Target:
        key = handler
        if not isinstance(handler, str):
            service = getattr(getattr(handler, "__self__", None), "name", None)
            if not isinstance(service, str):
                if isinstance(handler, Definition) and callable(handler):
                    self.refuse(
                        f"{handler.name!r} is a flow: call it with `tx` to run its steps in this "
                        "transaction, or pass `prepare` of its Subflow to commit it now"
                    )
                self.refuse(
                    "`handler` must be a method of a service instance, such as stock.prepare_take, "
                    f'or "service.operation"; got {getattr(handler, "__qualname__", handler)!r}'
                )
            key = f"{service}.{handler.__name__}"
        target = self.targets.get(key)
        if target is None and (why := why_no_query_step(handler)):
            self.refuse(f"{key} cannot be a step: {why}")
        if target is None:
            self.refuse(
                f"{key} is not a prepare_, transact_ or perform_ operation of the flow's "
                "services=[...], nor a query of one of its databases or providers"
            )
        return target

    def new_step(
        self, target: Target, request: Any, name: str | None, retry: RetryPolicy, site: CallSite
    ) -> FlowStep:
        step = self._numbered(target[:3], self._encoded(target, request), name, retry, site)
        if type(request) is (model := target.request.model) or Box in model.__mro__:
            step.marks = marks_of(model)
        if self.is_replaying:
            step.given = request
        step.direct = target.direct
        return step

    def check_options(
        self, target: Target, arguments: tuple[Any, ...], options: Mapping[str, bool]
    ) -> None:
        """Refuse a keyword that may be meant for the handler. `options` says which are given."""
        given = [name for name, is_given in options.items() if is_given]
        # An earlier release allowed such a call, so a step that is in the log must still replay.
        if not self.is_replaying and (why := why_ambiguous(target.request, arguments, given)):
            self.refuse(f"{spelled(target)} {why}")

    def request_for(
        self, target: Target, request: Any, more: tuple[Any, ...]
    ) -> tuple[Target, Any]:
        """Pack the arguments of a step, and return them with the target that encodes them."""
        if not more and request is not ... and type(target.request) is Codec:
            return target, request
        try:
            codec, request = packed(target.request, request, *more)
        except ValueError as error:
            problem = f"{spelled(target)} {error}"
        else:
            return target._replace(request=codec), request
        return self.refuse(problem)

    def pivot_of(self, perform: Target) -> Target:
        target = self.targets.get(f"{perform.service}.{PIVOT_PREFIX}{perform.operation}")
        return target or self.refuse(
            f"{spelled(perform)} calls no provider, so a flow cannot await it: use tx.after_commit"
        )

    def checked_may_abort(self, may_abort: bool, target: Target) -> bool:  # noqa: FBT001
        if may_abort is not True:
            self.refuse(f"`may_abort` must be True or False; got {may_abort!r}")
        if target.part is not HandlerKind.PIVOT:
            self.refuse(f"`may_abort` applies only to a perform_ handler, not to {spelled(target)}")
        return may_abort

    def check_pivot(self, step: FlowStep, target: Target) -> None:
        """Keep a step that nothing can undo from being sent under a second key, or given up."""
        subject = f"{spelled(target)} cannot be undone"
        if self.is_child:
            self.refuse(f"{subject}, so a subflow cannot await it: move it to the calling flow")
        if self.blocks or step.timeout_ms or step.prepare_retry.attempts_max:
            self.refuse(
                f"{subject}, so the flow cannot give it up: use neither tx.gather, tx.attempt, "
                "`timeout` nor `attempts_max` with this step"
            )

    def check_direct(self, step: FlowStep) -> None:
        """Keep a step from waiting for its flow's locks, or from being given up without an undo."""
        subject = f"{step.service}.prepare_{step.operation} commits at once"
        if self.is_child:
            self.refuse(
                f"{subject}, so a subflow cannot use it: move the step to the calling flow, or "
                "write a transact_ handler"
            )
        locking = (other for other in self.steps if other.locking and not other.is_released)
        if first := next(locking, None):
            self.refuse_after_locks(step, first)
        has_limit = step.timeout_ms or step.prepare_retry.attempts_max
        if is_kept(step.direct) and (self.blocks or has_limit):
            self.refuse(
                f"{subject} and has no undo, so the flow cannot give it up: write "
                f"rollback_{step.operation}, or use neither tx.gather, tx.attempt, `timeout` nor "
                "`attempts_max` with this step"
            )
        self.direct_steps.append(step)
        self.direct_bytes += len(step.request)
        if (size := self.direct_bytes) > FLOW_BYTES_MAX:
            self.refuse(
                f"the requests of the flow's direct steps have {size} bytes, but the limit is "
                f"{FLOW_BYTES_MAX}: pass ids instead of large values"
            )

    def refuse_after_locks(self, direct: FlowStep, locking: FlowStep) -> NoReturn:
        self.refuse(
            f"{direct.service}.prepare_{direct.operation} commits at once, so it cannot follow or "
            f"accompany step {locking.name!r}, whose locks it might need: run it before the flow's "
            "first transact_ step"
        )

    def check_beside_direct(self, step: FlowStep) -> None:
        """Refuse a locking step that might block a direct step, or see an abandoned one."""
        awaited = (one for one in self.direct_steps if one.answer is None and not one.abandoned)
        if other := next(awaited, None):
            self.refuse(
                f"step {step.name!r} takes locks that the direct step {other.name!r} might need, "
                "so one tx.gather cannot contain both: await the direct step first"
            )
        for other in self.direct_steps:
            if other.is_undone_late and other.service == step.service:
                self.refuse(
                    f"step {step.name!r} would see the changes of the direct step {other.name!r}, "
                    "which cannot be undone while the flow has locks: move the transact_ steps "
                    "out of the tx.attempt or tx.gather that has failed"
                )

    def check_subflow(self, step: FlowStep) -> None:
        """Keep a child from waiting for its parent's locks, and an undo from racing the parent."""
        subject = f"the subflow {step.service!r}"
        if first := next((earlier for earlier in self.steps if earlier.locking), None):
            self.refuse(
                f"{subject} cannot follow step {first.name!r}, whose locks it might need: run it "
                "before the flow's first transact_ step, or move that step into the subflow"
            )
        if self.blocks:
            block = "tx.gather" if self.gather_depth else "tx.attempt"
            self.refuse(
                f"{subject} cannot run inside {block}, because it is undone only if the whole "
                f"flow aborts: await it before or after the block, or use {block} inside its `do`"
            )
        if step.timeout_ms or step.prepare_retry is not PREPARE_RETRY:
            option = "timeout" if step.timeout_ms else "prepare_retry"
            self.refuse(
                f"{subject} takes no `{option}`, because it is undone only if the whole flow "
                f"aborts: give `{option}` to the steps inside its `do`"
            )

    def count_start(self, key: str) -> int:
        """Count the earlier starts with a key, except those that a block has dropped.

        A flow that is repeated after a restore may need a different number of attempts.
        """
        return sum(not self.performs[place].abandoned for place in self._starts.get(key, ()))

    def send(self, request: StartStep | SignalStep, site: CallSite) -> None:
        """Add a step that raytx itself performs after the commit."""
        operation = "start" if isinstance(request, StartStep) else "signal"
        target = OWN_SERVICE, operation, "perform"
        step = self._numbered(target, encode(request), name=None, retry=FINISH_RETRY, site=site)
        self.performs.append(step)
        if isinstance(request, StartStep):
            self._starts.setdefault(request.key, []).append(len(self.performs) - 1)

    def _numbered(
        self,
        target: tuple[str, str, str],
        payload: bytes,
        name: str | EllipsisType | None,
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
        name = operation.rpartition(":")[2] if name is None or name is ... else self._name(name)
        self._counts[name] = count = self._counts.get(name, 0) + 1
        name = name if count == 1 else f"{name}.{count}"
        step = FlowStep(
            unused_name(name, self.replaced) if self.replaced else name,
            service,
            operation,
            payload,
            part is HandlerKind.TRANSACT,
            site,
            retry if retry is FINISH_RETRY else self.policy("finish_retry", retry),
        )
        if self.blocks:
            self.join_blocks(step)
        return step

    def policy(self, name: str, policy: RetryPolicy) -> RetryPolicy:
        if not isinstance(policy, RetryPolicy):
            self.refuse(f"`{name}` must be a RetryPolicy; got {policy!r}")
        return policy

    def duration_ms(self, timeout: timedelta, name: str = "timeout") -> int:
        if not isinstance(timeout, timedelta) or timeout > FLOW_WAIT_MS_MAX * MS:
            self.refuse(
                f"`{name}` must be a timedelta of at most {FLOW_WAIT_DAYS_MAX} days; "
                f"got {timeout!r}"
            )
        # Use at least 1 ms, because the time left until a date may be negative.
        return max(timeout // MS, 1)

    def time_ms(self, when: datetime, name: str) -> int:
        if not isinstance(when, datetime) or when.utcoffset() is None:
            self.refuse(
                f"`{name}` must be a datetime with a time zone, such as tx.now + "
                f"timedelta(days=1); got {when!r}"
            )
        at_ms = -((EPOCH - when) // MS)
        if at_ms - self.now_ms > FLOW_WAIT_MS_MAX:
            self.refuse(
                f"`{name}` is {when}, which is more than {FLOW_WAIT_DAYS_MAX} days away; tx.now "
                f"is {EPOCH + self.now_ms * MS:%Y-%m-%d}. Use an earlier time, or sleep for "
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

    def newest(self, flow: Definition | str) -> Definition:
        name = flow.name if isinstance(flow, Definition) else flow
        if not isinstance(name, str):
            self.refuse(f"`flow` must be a Flow, a Saga or the name of one; got {flow!r}")
        if name not in self.flows or name == BATCH_FLOW:
            self.refuse(
                f"{name!r} is not in the app's flows: {how_to_list(flow)}; "
                f"the app has {', '.join(known for known in self.flows if known != BATCH_FLOW)}"
            )
        return self.flows[name]

    def other_key(self, key: str) -> str:
        if problem := check_key(key):
            self.refuse(problem)
        if key == self.key:
            self.refuse(f"key: {key!r} is this transaction's own key; use the key of another one")
        return str.__str__(key)

    def payload[T](self, encode: Callable[[Any], T], given: Any) -> T:
        try:
            return encode(given)
        except DefiniteError as error:
            problem = error.message
        # Refuse outside of the handler, so that the traceback has only the caller's error.
        return self.refuse(problem)

    def drops_line(self) -> bool:
        """Whether to drop the line that the function is writing to `Tx.log`."""
        if self.is_replaying or not self.is_running:
            return True
        self.has_dropped_line = not self.has_log
        return self.has_dropped_line

    def track[T](
        self, coroutine: Coroutine[Any, Any, T], origin: CallSite | FlowStep
    ) -> Pending[T]:
        self.awaitables[coroutine] = origin
        return coroutine

    def never_awaited(self) -> CallSite | None:
        for coroutine in unfinished(self.awaitables):
            origin = self.awaitables[coroutine]
            if is_new(coroutine):
                if isinstance(origin, CallSite):
                    return origin
                if not origin.abandoned:
                    return origin.site
        return None

    def _count_misuse(self) -> None:
        self._misuses += 1
        if self._misuses > _MISUSES_MAX:
            self.limit.interrupt()

    def _encoded(self, target: Target, request: Any) -> bytes:
        try:
            payload = encode_request(request, (target.request,))
            if (self.parks_on_fault or target.part is HandlerKind.PIVOT) and not self.is_replaying:
                # Validate the request here. A refusal by the service would abort the flow, whereas
                # a bad release must only park the flow. An unfit pivot must not protect its flow.
                target.request.decode(payload)
        except ValidationError as error:
            problem = f"the request does not fit {spelled(target)}: {describe(error)}"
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


def _has_failed(step: FlowStep) -> bool:
    return bool(step.answer and step.answer.code)


def spelled(target: Target) -> str:
    part = "perform" if target.part is HandlerKind.PIVOT else target.part
    return f"{target.service}.{part}_{target.operation.rpartition(':')[2]}"


def is_new(coroutine: Coroutine[Any, Any, Any]) -> bool:
    return inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED
