"""The definition of a flow: a transaction whose steps are chosen by an `async def` function."""

from __future__ import annotations

import inspect
from collections.abc import (
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from copy import deepcopy
from dataclasses import dataclass, field, fields
from datetime import timedelta
from functools import wraps
from typing import TYPE_CHECKING, Any, Final, Protocol, Self, TypedDict, Unpack, cast

from pydantic import BaseModel, PydanticUserError, ValidationError

from raytx.definitions.asked import HandlerKind, Target, spelled
from raytx.definitions.definition import (
    INPUT_BYTES_MAX,
    NAME,
    Definition,
    RollbackOrder,
    Step,
    decode_plain,
)
from raytx.definitions.event import Event
from raytx.definitions.query_targets import pivots_of, query_steps_of
from raytx.definitions.service_kind import ServiceKind
from raytx.definitions.tx import Tx
from raytx.errors import DefiniteError, ErrorCode
from raytx.limits import NESTING_MAX, is_deeper
from raytx.values.annotations import resolved, signature_of, without_aliases
from raytx.values.codec import Codec, codec_of
from raytx.values.labels import LabelValue
from raytx.values.notes import decode_with_types
from raytx.values.plain import encode_in_order
from raytx.values.readers import describe

DECORATOR: Final = "@Flow.define(services=[...])"


class FlowService(Protocol):
    """The attributes of a service that a flow needs."""

    name: str
    raytx_kind: ServiceKind

    @property
    def bound(self) -> Mapping[str, Any]: ...


class FlowOptions(TypedDict, total=False):
    """The optional arguments of `Flow.define`."""

    name: str
    events: Sequence[Event[Any]]
    steps: Sequence[Step]
    version: int
    deadline_ms: int | timedelta
    business_key: Callable[[Any], str] | None
    labels: Callable[[Any], Mapping[str, LabelValue | None]] | None
    rollback_order: RollbackOrder | None
    example: Callable[[int], Any] | None


def _checking_arguments[FunctionT: Callable[..., Any]](define: FunctionT) -> FunctionT:
    """Replace Python's errors for a wrong call of `Flow.define` with the right form."""

    @wraps(define)
    def checked(cls: type, *positional: object, **named: object) -> object:
        known = ["services", *FlowOptions.__annotations__]
        if cls is not Flow:
            problem = f"only Flow has a decorator: write {cls.__name__}(name=..., run=..., ...)"
        elif unknown := named.keys() - known:
            problem = f"there is no argument `{min(unknown)}`: it takes {', '.join(known)}"
        elif positional or "services" not in named:
            problem = f"write {DECORATOR}, with the services that the flow's steps use"
        else:
            return define(cls, **named)
        raise DefiniteError(ErrorCode.SAGA_DEFINITION, f"{cls.__name__}.define: {problem}")

    return cast("FunctionT", checked)


class Copyable:
    """A dataclass that the `copy` module copies field by field, although it is pickled by name."""

    __slots__ = ()

    def __copy__(self) -> Self:
        clone = object.__new__(type(self))
        _fill(clone, self, lambda value: value)
        return clone

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        clone = memo[id(self)] = object.__new__(type(self))
        _fill(clone, self, lambda value: deepcopy(value, memo))
        return clone


def _fill(clone: object, original: Any, copied: Callable[[Any], Any]) -> None:
    values = {field.name: getattr(original, field.name) for field in fields(original)}
    for name, value in (values | getattr(original, "__dict__", {})).items():
        object.__setattr__(clone, name, copied(value))


@dataclass(frozen=True, kw_only=True, eq=False)
class Flow[InputT: BaseModel = Any, ValueT = Any](Definition, Copyable):
    """A transaction written as a deterministic `async def` function that can loop, branch and wait.

    Declare a flow with `Flow.define`. The constructor suits flows that are built at run time.

    If the function returns, its successful steps commit. If the function raises `Abort`, the steps
    are rolled back. The function does not run again after that.

    `business_key` and `example` must be deterministic too, because raytx calls them more than once,
    and in different processes.

    Args:
        name: lower-case letters, digits and _.
        input: pydantic model of the input.
        run: `async def run(tx: Tx, input)`. Its return annotation is the type of `Outcome.value`.
        services: the services that the flow's steps may use.
        events: the events that the flow may wait for.
        steps: steps to run after an abort, such as sending an apology. Declare each as a `Step`
            with `after_abort=True`; the flow's other steps use `tx.step`.
        version: the flow's version number, from 1. A transaction keeps the version that it began
            with.
        deadline_ms: how long a transaction may take to commit or reach its first wait, unless the
            submit gives another time.
        business_key: a function from the input to a string, such as the order number, by which
            `raytx list --key` finds the transaction.
        labels: a function from the input to at most 8 labels, such as `{"customer": order.email}`.
            `Client.transactions` finds transactions by their labels.
        rollback_order: by default, a step is undone only after the steps that followed it. Pass
            `RollbackOrder.PARALLEL` if the steps are independent reservations.
        example: a function that returns the nth sample input, for `raytx test` and `raytx load`.

    Raises:
        DefiniteError: E_SAGA_DEFINITION; the message names the flow and says how to fix it.
    """

    is_flow = True
    input: type[InputT]
    run: Callable[[Tx, InputT], Awaitable[ValueT]]
    services: Sequence[FlowService]
    events: Sequence[Event[Any]] = ()
    steps: Sequence[Step] = ()
    # The callable operations, keyed by both "service.operation" and "service.method".
    targets: Mapping[str, Target] = field(init=False, repr=False)
    has_locking_steps: bool = field(init=False, repr=False)
    # Whether it may ask for steps whose requests the log stores before they are sent.
    has_staged_steps: bool = field(init=False, repr=False)
    # The names of the services that take locking steps in databases of their own.
    databases: frozenset[str] = field(init=False, repr=False)
    # The one of them that sets `commits_last`, or ""; see also `decider_of`.
    decider: str = field(init=False, repr=False)
    # The names of the services that have direct steps, which such a database commits at once.
    direct_services: frozenset[str] = field(init=False, repr=False)
    # The `undo` of each `Subflow` among the services, by the service's name.
    undo_flows: Mapping[str, Flow | None] = field(init=False, repr=False)
    by_event: Mapping[str, Event[Any]] = field(init=False, repr=False)
    value_type: Any = field(init=False, repr=False)
    # None if `run` has no return annotation, in which case callers get plain data.
    value_codec: Codec | None = field(init=False, repr=False)

    def __post_init__(self) -> None:
        Definition.__post_init__(self)
        if isinstance(self.run, DefinedFlow):
            self._set(run=self.run.run)
        self._check_run()
        self._set(targets=self._index_services(), by_event=self._index_events())
        parts = {target.part for target in self.targets.values()}
        self._set(has_locking_steps=HandlerKind.TRANSACT in parts)
        self._set(has_staged_steps=HandlerKind.PREPARE in parts or HandlerKind.QUERY in parts)
        self._set(databases=locking_databases(self.services))
        self._set(decider=self._find_decider())
        direct = (target.service for target in self.targets.values() if target.direct)
        self._set(direct_services=frozenset(direct))
        self._set(undo_flows={one.name: undo_of(one) for one in self.services if flows_run_by(one)})
        self._set(value_type=self._return_annotation())
        self._set(value_codec=self._value_codec())

    @classmethod
    @_checking_arguments
    def define[ModelT: BaseModel, T](
        cls, *, services: Sequence[FlowService], **options: Unpack[FlowOptions]
    ) -> Callable[[Callable[[Tx, ModelT], Awaitable[T]]], DefinedFlow[ModelT, T]]:
        """Decorate an `async def` function to make it a flow, with its name and annotated input.

        Another flow can still call the function, whose steps then join the caller's transaction.

        Args:
            services: the services.
            **options: the other arguments of `Flow`. A flow's name is stored, so give `name` if you
                rename the function, and with every `version` after the first.
        """
        return lambda run: _defined(run, services=services, **options)

    if TYPE_CHECKING:
        # This gives `Tx.start` the input's type. In a subclass, pyright takes `run` for a method.
        def _raytx_accepts(self, data: InputT, /) -> None: ...

    def operations(self) -> dict[tuple[str, str], bool]:
        targets = (
            one
            for one in self.targets.values()
            if one.part not in (HandlerKind.QUERY, HandlerKind.PIVOT)
        )
        found = {
            (target.service, target.operation): target.part is HandlerKind.PERFORM
            for target in targets
        }
        return found | Definition.operations(self)

    def event_named(self, name: str) -> Event[Any]:
        """Return the flow's event of that name.

        Raises:
            DefiniteError: E_UNKNOWN_EVENT.
        """
        if name not in self.by_event:
            raise DefiniteError(
                ErrorCode.UNKNOWN_EVENT,
                f"event: {self.name} version {self.version} has no event {name[:80]!r}; it has "
                f"{', '.join(self.by_event) or 'none'}",
            )
        return self.by_event[name]

    def encode_value(self, value: ValueT) -> bytes:
        """Encode the return value of the flow's function.

        Raises:
            ValueError: the value cannot be stored, or does not fit the return annotation.
        """
        try:
            if value is None:
                self.read_value(b"")
                return b""
            convert = self.value_codec.encode_returned if self.value_codec else encode_in_order
            return convert(value)
        except ValidationError as error:
            raise ValueError(f"it does not fit the return annotation: {describe(error)}") from None
        except (TypeError, OverflowError) as error:
            raise ValueError(f"it cannot be stored: {error}") from None

    def read_value(self, payload: bytes) -> ValueT:
        """Decode the flow's return value; raise `ValidationError` if it no longer fits its type."""
        convert = self.value_codec.decode if self.value_codec else decode_with_types
        value: ValueT = convert(payload)
        return value

    def _check_steps(self) -> None:
        for step in self.steps:
            if not step.after_abort:
                raise self._error(
                    f"`steps` may contain only steps with after_abort=True: run {step.name!r} "
                    "with tx.step or tx.after_commit"
                )

    def _find_decider(self) -> str:
        names = sorted({service.name for service in self.services if commits_last(service)})
        if len(names) > 1:
            raise self._error(
                f"services {names[0]!r} and {names[1]!r} both have commits_last = True, but only "
                "one database of a flow can commit its transact_ steps without preparing them: "
                "remove the attribute from one of them, or give that one direct steps instead"
            )
        return names[0] if names else ""

    def _check_run(self) -> None:
        if not inspect.iscoroutinefunction(self.run):
            raise self._error("`run` must be an `async def` function that takes `tx` and the input")
        try:
            signature_of(self.run).bind(None, None)
        except TypeError:
            raise self._error(
                f"`run` must take `tx` and the input; it takes {signature_of(self.run)}"
            ) from None

    def _index_services(self) -> dict[str, Target]:
        if isinstance(self.services, str) or not isinstance(self.services, Collection):
            raise self._error("`services` must be a list: write services=[...]")
        targets: dict[str, Target] = {}
        for service in self.services:
            if isinstance(service, Flow):
                raise self._error(
                    f"`services` contains the flow {service.name!r}: list its Subflow or, to call "
                    "it directly, its services"
                )
            if isinstance(service, type) or not hasattr(service, "bound"):
                raise self._error(f"`services` must contain service instances; got {service!r}")
            for name, operation in service.bound.items():
                part = HandlerKind.PREPARE if operation.prepares else HandlerKind.PERFORM
                if service.raytx_kind.locks and not operation.direct:
                    part = HandlerKind.TRANSACT
                target = Target(
                    service.name,
                    name,
                    part,
                    operation.read_result,
                    operation.request_codec,
                    direct=operation.direct,
                )
                if flows_run_by(service):
                    target = targets[f"{service.name}.prepare"] = target._replace(is_subflow=True)
                targets[f"{service.name}.{part}_{name}"] = target
                targets[f"{service.name}.{name}"] = target
            for name, pivot in pivots_of(service).items():
                targets[f"{service.name}.{name}"] = Target(
                    service.name,
                    name,
                    HandlerKind.PIVOT,
                    pivot.read_result,
                    pivot.request_codec,
                    call_ms_max=pivot.call_ms_max,
                )
            for target in _query_targets(service):
                targets[f"{service.name}.{target.operation}"] = target
                # An operation named `query_x` keeps its name.
                targets.setdefault(spelled(target), target)
        return targets

    def _index_events(self) -> dict[str, Event[Any]]:
        if not isinstance(self.events, Collection) or not all(
            isinstance(event, Event) for event in self.events
        ):
            raise self._error('`events` must be a list: write events=[Event("name", Model)]')
        by_name = {event.name: event for event in self.events}
        if len(by_name) < len(self.events):
            raise self._error("two of its events share a name: rename one")
        return by_name

    @property
    def faked_services(self) -> frozenset[str]:
        """The services whose direct steps a test has replaced with those of a fake."""
        direct = {target.service for target in self.targets.values() if target.direct}
        return frozenset(direct - self.direct_services)

    def _return_annotation(self) -> Any:
        """Resolve only the return annotation, since other annotations may need `TYPE_CHECKING`."""
        annotation = signature_of(self.run).return_annotation
        if annotation is inspect.Signature.empty:
            return Any
        try:
            return resolved(annotation, _globals_of(self.run), include_extras=True)
        except NameError as error:
            raise self._error(
                f"the return annotation of `run` cannot be resolved ({error}): define or import "
                "the type at the top level of the module, above the flow"
            ) from None

    def _value_codec(self) -> Codec | None:
        try:
            return None if self.value_type is Any else codec_of(self.value_type)
        except PydanticUserError:
            raise self._error(
                "`run` must return a pydantic model, plain data or None; it is annotated with "
                f"{self.value_type!r}"
            ) from None

    def _error(self, message: str) -> DefiniteError:
        return _flow_error(self.name, message)


class DefinedFlow[InputT: BaseModel = Any, ValueT = Any](Flow[InputT, ValueT]):
    """A flow from `Flow.define`, which has taken its function's place and can be called like it.

    Other flows are not callable, because programs may tell a flow from a factory by `callable`.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in ("__module__", "__name__", "__qualname__", "__doc__"):
            self._set(**{name: getattr(self.run, name, self.name)})
        self._set(__wrapped__=self.run)

    if TYPE_CHECKING:

        def __call__(
            self, tx: Tx, data: InputT, /, *more: Any, **named: Any
        ) -> Coroutine[Any, Any, ValueT]: ...

    else:

        def __call__(self, /, *arguments: Any, **named: Any) -> Any:
            return self.run(*arguments, **named)


def _defined(run: Any, **options: Any) -> DefinedFlow:
    run = run.run if isinstance(run, Flow) else run
    name = options.get("name", getattr(run, "__name__", ""))
    if "name" not in options and options.get("version", 1) != 1:
        raise _flow_error(name, 'say which flow this is a version of: add name="..."')
    if not (isinstance(name, str) and NAME.fullmatch(name)):
        rule = "1 to 64 lower-case letters, digits and _, beginning with a letter"
        raise _flow_error(name, f'this name is invalid: pass name="..." with {rule}')
    named: dict[str, Any] = options | {"name": name}
    return DefinedFlow(input=_input_of(name, run), run=run, **named)


def _input_of(name: str, run: Callable[..., Any]) -> type[BaseModel]:
    form = f"write `async def {getattr(run, '__name__', name)}(tx: Tx, order: Order)`"
    is_async = inspect.iscoroutinefunction(run)
    inputs = list(signature_of(run).parameters.values())[1:] if is_async else []
    if not inputs:
        raise _flow_error(name, f"its function must be async, and take `tx` and an input: {form}")
    given = inputs[0]
    model = None
    if given.annotation is not given.empty:
        try:
            model = without_aliases(resolved(given.annotation, _globals_of(run)))
        except NameError as error:
            raise _flow_error(
                name,
                f"the annotation of `{given.name}` cannot be resolved ({error}): define or import "
                "the model at the top level of the module, above the flow",
            ) from None
    if not (isinstance(model, type) and issubclass(model, BaseModel)):
        raise _flow_error(
            name,
            f"its input `{given.name}` must be annotated with a pydantic model: {form}, with "
            "`class Order(BaseModel)`. Only the requests of steps may be plain values",
        )
    return model


def _query_targets(service: FlowService) -> Iterator[Target]:
    for name, query in query_steps_of(service).items():
        yield Target(
            service.name,
            name,
            HandlerKind.QUERY,
            query.read_result,
            query.request_codec,
            reads_database=not query.is_async,
        )


def _globals_of(run: Callable[..., Any]) -> dict[str, Any]:
    names: dict[str, Any] = inspect.unwrap(getattr(run, "func", run)).__globals__
    return names


def _flow_error(name: str, message: str) -> DefiniteError:
    return DefiniteError(ErrorCode.SAGA_DEFINITION, f"flow {name!r}: {message}")


def check_fits_undo(value: bytes) -> None:
    """Raise `ValueError` for a value of `do` with which a subflow's `undo` could never begin."""
    if len(value) > INPUT_BYTES_MAX or is_deeper(decode_plain(value)):
        raise ValueError(
            f"it is the input of `undo`, so it may have at most {INPUT_BYTES_MAX} bytes and "
            f"{NESTING_MAX} levels: return a reference to the data instead"
        )


def flows_run_by(service: object) -> tuple[Flow, ...]:
    """Return the `do` and any `undo` of a `Subflow`, or nothing for another service."""
    return getattr(service, "raytx_flows", ())


def has_only_direct_steps(service: FlowService) -> bool:
    operations = service.bound.values()
    return bool(operations) and all(operation.direct for operation in operations)


def locking_databases(services: Iterable[FlowService]) -> frozenset[str]:
    own = (service for service in services if service.raytx_kind is ServiceKind.DATABASE)
    return frozenset(service.name for service in own if not has_only_direct_steps(service))


def undo_of(service: object) -> Flow | None:
    return next(iter(flows_run_by(service)[1:]), None)


def commits_last(service: FlowService) -> bool:
    """Whether a service says that it decides the flows that make its `transact_` steps."""
    return has_locking_steps(service) and getattr(service, "commits_last", None) is True


def has_locking_steps(service: FlowService) -> bool:
    """Whether a service has `transact_` steps in a database of its own."""
    if service.raytx_kind is not ServiceKind.DATABASE:
        return False
    return any(operation.locks for operation in service.bound.values())


def stores_of(flow: Definition) -> list[str]:
    """Name the services with `transact_` steps that a flow lists. Each isolates only its own."""
    return [
        service.name
        for service in (flow.services if isinstance(flow, Flow) else ())
        if service.raytx_kind.locks and service.bound and not has_only_direct_steps(service)
    ]


def decider_of(flow: Definition | None, default: str) -> str:
    """Name the database that commits last in a flow, given the app's default; or return ""."""
    if not isinstance(flow, Flow):
        return ""
    return default if default in flow.databases else flow.decider


def frees_rows_in_outages(service: object) -> bool:
    return getattr(service, "frees_rows_in_outages", None) is True
