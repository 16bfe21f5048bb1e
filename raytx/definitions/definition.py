"""The base of `Flow` and `Saga`, and the steps that they declare, validated on construction."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from datetime import timedelta
from enum import Enum
from functools import partial
from graphlib import CycleError, TopologicalSorter
from typing import TYPE_CHECKING, Any, ClassVar

import msgspec
from pydantic import BaseModel, ValidationError

from raytx.app_code.user_code import (
    ContextMaker,
    describe_failure,
    fresh_context,
    is_app_error,
    location_of,
    traceback_end,
)
from raytx.errors import DefiniteError, ErrorCode, invalid_input
from raytx.limits import (
    BUSINESS_KEY_CHARS_MAX,
    NESTING_MAX,
    STEPS_MAX,
    escape_control_characters,
    has_control_characters,
    is_deeper,
    is_open_ended,
)
from raytx.retry import FINISH_RETRY, PREPARE_RETRY, RetryPolicy
from raytx.values.annotations import signature_of
from raytx.values.codec import Codec, codec_of, encode_request
from raytx.values.labels import Labels, LabelValue, checked_labels
from raytx.values.plain import as_text, decode_plain, encode_plain
from raytx.values.readers import describe, input_reader, lost_fields, misfit
from raytx.values.schemas import why_unreadable
from raytx.wire.ids import KEY_BYTES_MAX
from raytx.wire.records import Begun
from raytx.wire.step_names import StepKind

__all__ = [
    "DEADLINE_MS_DEFAULT",
    "DEADLINE_MS_MAX",
    "INPUT_BYTES_MAX",
    "AbortReason",
    "BuilderError",
    "Context",
    "Definition",
    "RequestBuilder",
    "RollbackOrder",
    "Step",
    "check_function",
    "check_key",
    "decode_plain",
    "describe",
    "encode_plain",
    "in_ms",
]

DEADLINE_MS_DEFAULT = 30_000
DEADLINE_MS_MAX = 24 * 3_600_000
INPUT_BYTES_MAX = 4 * 1024 * 1024
NAME = re.compile(r"[a-z][a-z0-9_]{0,63}")


if TYPE_CHECKING:

    class _Duration:
        """A field that accepts milliseconds or a `timedelta`, and stores milliseconds."""

        def __get__(self, instance: object, owner: type) -> int: ...
        def __set__(self, instance: object, value: int | timedelta) -> None: ...


class RollbackOrder(Enum):
    """The order in which a transaction's steps are undone.

    With `REVERSED`, the default, a step is undone only after all steps that began after its answer.
    With `PARALLEL`, all rollbacks are sent at once, so that an outage of one service delays no
    other. Choose it only if the steps are independent reservations.
    """

    PARALLEL = "parallel"
    REVERSED = "reversed"


class AbortReason(msgspec.Struct, frozen=True):
    """Why a transaction was aborted, as in its outcome.

    Attributes:
        code: a service's refusal, or an `E_` code.
        message: a human-readable explanation.
        service: the service that caused the abort; empty if none did.
        step: the step that caused it; empty if none did.
    """

    code: str
    message: str
    service: str = ""
    step: str = ""


class Context[InputT = Any](msgspec.Struct, frozen=True):
    """The argument of a `Step`'s `request` function, which must be a pure function of it.

    Write `Context[Order]` to give `input` its type.

    Attributes:
        transaction: the transaction id, 32 hexadecimal digits.
        input: the validated input model.
        results: the results of the steps in `after` and of their predecessors, as plain data, keyed
            and sorted by step name.
        abort: the reason for the abort if the step is `after_abort`, and None otherwise.
    """

    transaction: str
    input: InputT
    results: Mapping[str, Any]
    abort: AbortReason | None = None


class BuilderError(Exception):
    """A request builder failed; the message gives the error and line, without secrets."""

    def __init__(self, did: str, traceback: str = "") -> None:
        super().__init__(did)
        self.traceback = traceback


RequestBuilder = Callable[[Context], Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """One step of a saga.

    The log does not store the step's request, so raytx calls `request` again after a crash. If the
    new request differs from the one already sent, the service refuses it with E_FINGERPRINT.

    Args:
        name: the step's name, unique within its `Saga`.
        service: the service that runs it.
        operation: the service's operation; defaults to the step's name.
        request: a pure function that builds the request (plain data or a pydantic model) from a
            `Context`.
        after: names of the steps that must be prepared first; the request can use their results.
        compensation: a word of your choice that describes the rollback, such as "refund". It is
            required if the operation has a `rollback_` handler.
        after_commit: whether to call a `perform_` handler once the transaction has committed. Such
            a step is never undone.
        after_abort: whether to call a `perform_` handler after an abort, once all rollbacks are
            done or parked. The step's request is built from the input and `Context.abort`.
        prepare_retry: how its prepare is retried.
        finish_retry: how its commit, rollback or perform is retried.

    Raises:
        DefiniteError: E_SAGA_DEFINITION, naming the step.
    """

    name: str
    service: str
    request: RequestBuilder
    operation: str = ""
    after: Sequence[str] = ()
    compensation: str | None = None
    after_commit: bool = False
    prepare_retry: RetryPolicy = PREPARE_RETRY
    finish_retry: RetryPolicy = FINISH_RETRY
    after_abort: bool = False
    # True for an after_commit or after_abort step, which has no prepare.
    is_performed: bool = field(init=False, repr=False)
    # The step's label in metrics.
    label: str = field(init=False, repr=False)
    # The request models of the step's handler. Each `App` that contains the step adds the model of
    # its own handler.
    targets: set[Codec] = field(init=False, repr=False, compare=False, default_factory=set)

    kind: ClassVar[StepKind] = StepKind.HANDLER

    def __post_init__(self) -> None:
        if not isinstance(self.name, str) or not NAME.fullmatch(self.name):
            raise _definition(
                f"step {self.name!r}: `name` must be 1 to 64 lower-case letters, digits and _, "
                "and begin with a letter"
            )
        if not self.operation:
            object.__setattr__(self, "operation", self.name)
        if isinstance(self.after, str):
            raise _definition(
                f"step {self.name!r}: `after` must be a list of names: write after=[{self.after!r}]"
            )
        check_function(f"step {self.name!r}: `request`", self.request, "the Context")
        object.__setattr__(self, "is_performed", bool(self.after_commit or self.after_abort))
        object.__setattr__(self, "label", self.name)
        if self.after_commit and self.after_abort:
            raise _definition(
                f"step {self.name!r} is both after_commit and after_abort: split it into two steps"
            )
        if self.is_performed and self.compensation:
            raise _definition(
                f"step {self.name!r} is {'after_commit' if self.after_commit else 'after_abort'} "
                "and is never undone: remove its compensation"
            )
        if self.after_abort and self.after:
            raise _definition(
                f"step {self.name!r} is after_abort, so it runs after the rollbacks and cannot "
                "read results: remove its after= argument"
            )

    def renamed(self, name: str, **changes: Any) -> Step:
        """Return a copy under another name; raytx uses this internally when it reruns a step."""
        step = copy(self)
        for field_name, value in {"name": name, **changes}.items():
            object.__setattr__(step, field_name, value)
        return step

    def build(self, context: Context, new_context: ContextMaker = fresh_context) -> bytes:
        """Call the request builder; returns the encoded request.

        Raises:
            BuilderError: the builder raised an exception, or did not return plain data.
        """
        run = new_context().run
        try:
            built = run(self.request, context)
        except BaseException as error:
            if not is_app_error(error):
                raise
            raise BuilderError(f"raised {describe_failure(error)}", traceback_end(error)) from error
        try:
            return run(encode_request, built, self.targets)
        except Exception as error:
            problem = error if type(error) is ValueError else describe_failure(error)
            raise BuilderError(
                f"returned a request that cannot be sent: {problem}{location_of(self.request)}"
            ) from error


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Definition:
    """The name, version and input of a `Flow` or a `Saga`, and the steps that it declares.

    A `Saga` declares all its steps, and a `Flow` only those that run after an abort.
    """

    name: str
    input: type[BaseModel]
    steps: Sequence[Step]
    is_flow: ClassVar[bool]
    version: int = 1
    if TYPE_CHECKING:
        deadline_ms: _Duration = _Duration()
    else:
        deadline_ms: int = DEADLINE_MS_DEFAULT
    business_key: Callable[[Any], str] | None = None
    labels: Callable[[Any], Mapping[str, LabelValue | None]] | None = None
    rollback_order: RollbackOrder | None = None
    example: Callable[[int], Any] | None = None
    # Whether `deadline_ms` was given explicitly.
    has_own_deadline: bool = field(init=False)
    # Whether the model allows inputs that are nested to any depth.
    open_ended: bool = field(init=False)
    by_name: Mapping[str, Step] = field(init=False)
    # The step names in topological layers; a step's predecessors are in earlier layers.
    layers: tuple[tuple[str, ...], ...] = field(init=False)
    # The direct and indirect predecessors of each step.
    ancestors: Mapping[str, frozenset[str]] = field(init=False)
    # The ancestors in sorted order, because set order varies between processes and requests must
    # not.
    reads: Mapping[str, tuple[str, ...]] = field(init=False)
    # The steps that have a prepare phase.
    prepares: tuple[Step, ...] = field(init=False)
    # The preparing steps that have no predecessor.
    roots: tuple[Step, ...] = field(init=False)
    # The steps that are performed after the commit.
    performs: tuple[Step, ...] = field(init=False)
    # The steps that are performed after an abort. The next field holds all the other steps.
    abort_performs: tuple[Step, ...] = field(init=False)
    commit_steps: tuple[Step, ...] = field(init=False)
    # For each step, the preparing steps that list it in `after`.
    dependents: Mapping[str, tuple[Step, ...]] = field(init=False)
    # For each step, the after_commit steps that list it in `after`.
    followers: Mapping[str, tuple[Step, ...]] = field(init=False)
    # The preparing steps and their services, stored with every commit; see `steps_of`.
    outline: str = field(init=False)
    # The input models of the flow's other versions, which an `App` adds.
    other_inputs: set[type[BaseModel]] = field(init=False, repr=False, default_factory=set)

    def __post_init__(self) -> None:
        if not NAME.fullmatch(self.name):
            raise _definition(
                f"{named(self)}: `name` must be 1 to 64 lower-case letters, digits and _, and "
                "begin with a letter"
            )
        # Compare by identity, because an explicit deadline may equal the default.
        self._set(has_own_deadline=self.deadline_ms is not DEADLINE_MS_DEFAULT)
        self._set(deadline_ms=in_ms(self.deadline_ms))
        self._set(rollback_order=_rollback_order(self))
        _check_numbers(self)
        _check_parts(self)
        by_name = _index(self.name, self.steps)
        self._check_steps()
        layers = _layers(self.name, by_name)
        ancestors = _ancestors(by_name, layers)
        prepares = tuple(step for step in self.steps if not step.is_performed)
        performs = tuple(step for step in self.steps if step.after_commit)
        self._set(
            open_ended=is_open_ended(self.input),
            by_name=by_name,
            layers=layers,
            ancestors=ancestors,
            reads={name: tuple(sorted(found)) for name, found in ancestors.items()},
            prepares=prepares,
            roots=tuple(step for step in prepares if not step.after),
            performs=performs,
            abort_performs=tuple(step for step in self.steps if step.after_abort),
            commit_steps=tuple(step for step in self.steps if not step.after_abort),
            dependents=_after_each(by_name, prepares),
            followers=_after_each(by_name, performs),
            outline=" ".join(f"{step.name}@{step.service}" for step in prepares),
        )

    def _set(self, **fields: object) -> None:
        for name, value in fields.items():
            object.__setattr__(self, name, value)

    def _check_steps(self) -> None:
        raise NotImplementedError

    @property
    def unstored_order(self) -> RollbackOrder:
        """The order of transactions from before data format 32, whose default was `PARALLEL`."""
        return self.rollback_order or RollbackOrder.PARALLEL

    def rolls_back_in_reverse(self, begun: Begun) -> bool:
        """Whether a transaction of this definition has begun with the reversed order."""
        if begun.reversed_rollback is None:
            return self.unstored_order is RollbackOrder.REVERSED
        return begun.reversed_rollback

    def validate_input(self, data: Any) -> BaseModel:
        """Turn a caller's input into the model.

        Raises:
            DefiniteError: E_INVALID_INPUT, naming the field.
        """
        try:
            return fresh_context().run(input_reader(self.input), data)
        except ValidationError as error:
            raise misfit(self.name, error) from None

    def sample(self, number: int) -> BaseModel:
        """The sample input with this number, from 0.

        Raises:
            DefiniteError: E_SAGA_DEFINITION: the flow has no `example`, or its result is not a
                valid input.
        """
        if self.example is None:
            raise _definition(
                f"{named(self)} has no example: add example=..., a function that returns the "
                "nth sample input"
            )
        try:
            return input_reader(self.input)(self.example(number))
        except ValidationError as error:
            raise _definition(
                f"{named(self)}: its example {number} is not a valid input: {describe(error)}"
            ) from None
        except Exception as error:
            raise _definition(
                f"{named(self)}: its example {number} raised {describe_failure(error)}"
            ) from error

    def encode_input(self, data: Any) -> bytes:
        """Validate and encode the input as msgpack.

        This method also calls the business key and labels functions, which the shard will call
        later. A function that hangs or exits the process thus harms the caller instead of the
        shard.

        Raises:
            DefiniteError: E_INVALID_INPUT, naming the field; E_TOO_LARGE.
        """
        if type(data) in self.other_inputs:
            data = self.adapt_input(data)
        try:
            run = fresh_context().run
            model = run(input_reader(self.input), data)
            payload = run(codec_of(self.input).encode_validated, model, data)
        except ValidationError as error:
            raise misfit(self.name, error) from None
        except RecursionError:
            raise self._too_deep() from None
        except ValueError as error:
            if isinstance(error.__context__, RecursionError):
                raise self._too_deep() from None
            raise invalid_input(f"{self.name}: {error}") from None
        except (TypeError, OverflowError) as error:
            raise invalid_input(f"{self.name}: {type(error).__name__}: {error}") from None
        if len(payload) > INPUT_BYTES_MAX:
            raise DefiniteError(
                ErrorCode.TOO_LARGE,
                f"{self.name}: the input has {len(payload)} bytes, but the limit is "
                f"{INPUT_BYTES_MAX}",
            )
        if self.open_ended:
            self._check_depth(payload)
        self.business_key_of(model)
        if self.labels is not None:
            self.labels_of(model)
        return payload

    def adapt_input(self, data: Any) -> Any:
        """Read an instance of another model by its fields, as a stored input would be read.

        Anything else is returned unchanged.

        Raises:
            DefiniteError: E_INVALID_INPUT if a field is invalid, or was set and would be lost.
        """
        if not isinstance(data, BaseModel) or isinstance(data, self.input):
            return data
        try:
            payload = encode_plain(data)
        except (ValueError, TypeError, OverflowError) as error:
            raise invalid_input(f"{self.name}: {error}") from None
        model = self.decode_input(payload)
        if lost := next(lost_fields(data, model), ""):
            raise invalid_input(
                f"{self.name}: {type(data).__name__} has the field {lost!r}, which the input of "
                f"version {self.version} lacks: add the field to {self.input.__name__}",
                lost,
            )
        return model

    def business_key_of(self, model: BaseModel) -> str:
        """Return the transaction's searchable business key; empty if the flow defines none.

        The key is truncated to a maximum length, and control characters are escaped.

        Raises:
            DefiniteError: E_INVALID_INPUT.
        """
        if self.business_key is None:
            return ""
        try:
            key = fresh_context().run(self.business_key, model)
            return escape_control_characters(as_text(key))[:BUSINESS_KEY_CHARS_MAX]
        except BaseException as error:
            if not is_app_error(error):
                raise
            raise invalid_input(
                f"{self.name}: its business_key function raised {describe_failure(error)}"
            ) from None

    def labels_of(self, model: BaseModel) -> Labels:
        """Return the transaction's labels as they are stored.

        Raises:
            DefiniteError: E_INVALID_INPUT.
        """
        if self.labels is None:
            return ()
        try:
            found = fresh_context().run(self.labels, model)
        except BaseException as error:
            if not is_app_error(error):
                raise
            raise invalid_input(
                f"{self.name}: its labels function raised {describe_failure(error)}"
            ) from None
        if isinstance(found, Mapping):
            found = {name: value for name, value in found.items() if value is not None}
        return checked_labels(found, f"{self.name}: labels")

    def operations(self) -> dict[tuple[str, str], bool]:
        """Return each (service, operation) that a transaction may use, and whether it performs."""
        return {(step.service, step.operation): step.is_performed for step in self.steps}

    def decode_input(self, payload: bytes) -> BaseModel:
        """Decode an encoded input.

        Raises:
            DefiniteError: E_INVALID_INPUT, also if the bytes are not msgpack; E_TOO_LARGE.
        """
        if len(payload) > INPUT_BYTES_MAX:
            raise DefiniteError(
                ErrorCode.TOO_LARGE,
                f"{self.name}: the input has {len(payload)} bytes, but the limit is "
                f"{INPUT_BYTES_MAX}",
            )
        try:
            data = decode_plain(payload)
        except RecursionError:
            raise self._too_deep() from None
        except (msgspec.DecodeError, ValueError) as error:
            raise invalid_input(f"{self.name}: the input is not msgpack: {error}") from None
        if self.open_ended and is_deeper(data):
            raise self._too_deep()
        try:
            model: BaseModel = fresh_context().run(codec_of(self.input).decode_from, data, payload)
        except ValidationError as error:
            raise misfit(self.name, error) from None
        return model

    def encode_again(self, payload: bytes) -> bytes:
        """Re-encode a stored input with the current model, or return it unchanged on failure."""
        try:
            return fresh_context().run(codec_of(self.input).encode, self.decode_input(payload))[0]
        except Exception:  # noqa: BLE001 - a user's validator may raise anything
            return payload

    def _check_depth(self, payload: bytes) -> None:
        try:
            deep = is_deeper(decode_plain(payload))
        except RecursionError:
            deep = True
        if deep:
            raise self._too_deep()

    def _too_deep(self) -> DefiniteError:
        return invalid_input(f"{self.name}: the input is nested deeper than {NESTING_MAX} levels")


def check_key(key: object) -> str | None:
    """Return an error message if the idempotency key is invalid, or None if it is valid."""
    if not isinstance(key, str):
        return f"key: must be text, got {type(key).__name__}"
    try:
        size = len(key.encode())
    except UnicodeEncodeError:
        return "key: must be valid UTF-8"
    if not 1 <= size <= KEY_BYTES_MAX:
        return f"key: must be 1 to {KEY_BYTES_MAX} bytes of UTF-8, got {size}"
    if has_control_characters(key):
        return "key: must be text without control characters"
    return None


def in_ms(duration: int | timedelta) -> int:
    """Convert a `timedelta` to milliseconds, rounding up; return other values unchanged."""
    if isinstance(duration, timedelta):
        return -(-duration // timedelta(milliseconds=1))
    return duration


def _definition(message: str) -> DefiniteError:
    return DefiniteError(ErrorCode.SAGA_DEFINITION, message)


def named(flow: Definition) -> str:
    """Return how an error message refers to a definition, such as `flow 'order'`."""
    return f"{'flow' if flow.is_flow else 'saga'} {flow.name!r}"


def _check_numbers(flow: Definition) -> None:
    if type(flow.version) is not int or flow.version < 1:
        raise _definition(
            f"{named(flow)}: `version` must be a whole number, at least 1; got {flow.version!r}"
        )
    if type(flow.deadline_ms) is not int or not 1 <= flow.deadline_ms <= DEADLINE_MS_MAX:
        raise _definition(
            f"{named(flow)}: `deadline_ms` must be a whole number from 1 to "
            f"{DEADLINE_MS_MAX}, or a timedelta of at most a day; got {flow.deadline_ms!r}"
        )


def _rollback_order(flow: Definition) -> RollbackOrder | None:
    if flow.rollback_order is None:
        return None
    try:
        return RollbackOrder(flow.rollback_order)
    except ValueError:
        raise _definition(
            f'saga {flow.name!r}: `rollback_order` must be "parallel", "reversed" or a '
            f"RollbackOrder; got {flow.rollback_order!r}"
        ) from None


def _check_parts(flow: Definition) -> None:
    where = named(flow)
    if not isinstance(flow.input, type) or not issubclass(flow.input, BaseModel):
        got = getattr(flow.input, "__name__", repr(flow.input))
        raise _definition(
            f"{where}: `input` must be a pydantic model, `class ...(BaseModel)`; got {got}"
        )
    if problem := why_unreadable(flow.input):
        raise _definition(f"{where}: its input cannot be stored and read back: {problem}")
    for step in flow.steps:
        if not isinstance(step, Step):
            raise _definition(
                f"{where}: `steps` contains a {type(step).__name__}: write Step(name=..., ...)"
            )
    if flow.business_key is not None:
        check_function(f"{where}: `business_key`", flow.business_key, "the input")
    if flow.labels is not None:
        check_function(f"{where}: `labels`", flow.labels, "the input")
    if flow.example is not None:
        check_function(f"{where}: `example`", flow.example, "a number")


def how_to_list(flow: Definition | str) -> str:
    """Return the remedy for a flow that its app lacks. A decorated flow has its function's name."""
    variable = flow if isinstance(flow, str) else getattr(flow, "__name__", flow.name)
    return f"add it, as in App(flows=[..., {variable}])"


def check_function(what: str, function: Any, argument: str) -> None:
    """Refuse anything but a plain function of one argument."""
    if not callable(function):
        raise _definition(
            f"{what} must be a function of {argument}; got a {type(function).__name__}"
        )
    called = (
        function
        if inspect.isroutine(function) or isinstance(function, partial)
        else type(function).__call__
    )
    if inspect.iscoroutinefunction(called) or inspect.isasyncgenfunction(called):
        raise _definition(
            f"{what} is `async def`, but is called without await: write `def`, and move any "
            "awaited work into a service"
        )
    if inspect.isgeneratorfunction(called):
        raise _definition(
            f"{what} is a generator, but must return its result directly: write return instead of "
            "yield"
        )
    try:
        signature_of(function).bind(None)
    except TypeError:
        raise _definition(
            f"{what} must be a function of {argument} alone; it takes {signature_of(function)}"
        ) from None
    except ValueError:
        # A function written in C may have no signature.
        return


def _index(flow: str, steps: Sequence[Step]) -> dict[str, Step]:
    by_name: dict[str, Step] = {}
    if len(steps) > STEPS_MAX:
        raise _definition(
            f"saga {flow!r} has {len(steps)} steps, but the limit is {STEPS_MAX}: split it into "
            "several sagas"
        )
    for step in steps:
        if step.name in by_name:
            raise _definition(f"saga {flow!r}: two steps are named {step.name!r}: rename one")
        by_name[step.name] = step
    for step in steps:
        _check_after(flow, step, by_name)
    return by_name


def _check_after(flow: str, step: Step, by_name: Mapping[str, Step]) -> None:
    for name in step.after:
        if name not in by_name:
            raise _definition(
                f"saga {flow!r}: step {step.name!r} comes after {name!r}, but there is no such step"
            )
        if by_name[name].after_abort:
            raise _definition(
                f"saga {flow!r}: step {step.name!r} cannot come after {name!r}, which is an "
                "after_abort step"
            )
        if by_name[name].after_commit and not step.after_commit:
            raise _definition(
                f"saga {flow!r}: step {step.name!r} runs before the decision, so it cannot come "
                f"after {name!r}, which is an after_commit step"
            )


def _layers(flow: str, by_name: Mapping[str, Step]) -> tuple[tuple[str, ...], ...]:
    sorter = TopologicalSorter({name: step.after for name, step in by_name.items()})
    try:
        sorter.prepare()
    except CycleError as error:
        cycle = ", ".join(repr(name) for name in by_name if name in error.args[1])
        raise _definition(f"saga {flow!r}: steps {cycle} depend on each other in a cycle") from None
    layers = []
    while ready := sorter.get_ready():
        layers.append(tuple(name for name in by_name if name in ready))
        sorter.done(*ready)
    return tuple(layers)


def _after_each(names: Iterable[str], steps: Sequence[Step]) -> dict[str, tuple[Step, ...]]:
    return {name: tuple(step for step in steps if name in step.after) for name in names}


def _ancestors(
    by_name: Mapping[str, Step], layers: tuple[tuple[str, ...], ...]
) -> dict[str, frozenset[str]]:
    found: dict[str, frozenset[str]] = {}
    for layer in layers:
        for name in layer:
            direct = by_name[name].after
            found[name] = frozenset(direct).union(*(found[other] for other in direct))
    return found


def newest(flows: Iterable[Definition]) -> dict[str, Definition]:
    """Return the highest version of each flow by name, which new transactions run by default."""
    found: dict[str, Definition] = {}
    for flow in flows:
        if flow.name not in found or found[flow.name].version < flow.version:
            found[flow.name] = flow
    return found
