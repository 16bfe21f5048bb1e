"""A query of a service: reads the state, and answers without a transaction."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache, wraps
from typing import Any, cast

import msgspec
from pydantic import BaseModel, ValidationError, model_validator

from raytx.actors.runtime.handler_state.state import State
from raytx.actors.runtime.handlers import binding
from raytx.actors.runtime.handlers.invocation import describe_raised
from raytx.actors.runtime.handlers.operation import Refused
from raytx.actors.runtime.handlers.plain_handlers import adapted, has_box, needs_adapter, spread
from raytx.app_code import user_code
from raytx.errors import DefiniteError, ErrorCode, invalid_input
from raytx.limits import RESULT_BYTES_MAX, clipped
from raytx.storage.tables import StoreError, SupersededError
from raytx.values.boxes import unboxed
from raytx.values.codec import Codec, codec_of
from raytx.values.named_tuples import ARGUMENTS
from raytx.values.readers import misfit
from raytx.values.redaction import redact


# Such a method may be only a helper, so tokens and checks must ask for it by name.
class NoRequest(BaseModel, extra="forbid"):
    """This query takes no request."""

    @model_validator(mode="before")
    @classmethod
    def _accept_none(cls, given: object) -> object:
        return {} if given is None else given


@dataclass(frozen=True, slots=True)
class Query:
    """One query, bound to its service. `name` omits the prefix `query_`."""

    name: str
    request_codec: Codec
    answer: type[BaseModel]
    run: Callable[[Any, Any], Any]

    @property
    def request(self) -> type[BaseModel]:
        return self.request_codec.model

    @property
    def may_be_helper(self) -> bool:
        """Whether the method has several parameters or none, as helpers often do."""
        return self.request is NoRequest or len(self.request_codec.layouts.get(ARGUMENTS, ())) > 1

    def read_request(self, payload: bytes) -> BaseModel:
        """Decode a request; raises E_INVALID_INPUT, naming the field."""
        try:
            return cast("BaseModel", self.request_codec.decode(payload, is_new=True))
        except ValidationError as error:
            raise misfit(self.name, error) from None
        except RecursionError:
            problem = "it is nested too deeply"
        except (msgspec.DecodeError, ValueError) as error:
            problem = f"it is not msgpack: {error}"
        raise invalid_input(f"{self.name}: {problem}")

    def ask(self, state: State, request: BaseModel, *, is_typed: bool = False) -> tuple[Any, bytes]:
        """Run the query, and return its answer both as a value and encoded.

        The encoding of a `Refused` is b"". If `is_typed` is true, the encoding reads back as an
        equal model.

        Raises:
            TypeError: the query's return value does not match its annotation.
            ValueError: the answer cannot be encoded.
            DefiniteError: E_TOO_LARGE.
        """
        answer = self.run(state, request)
        if isinstance(answer, Refused):
            return answer, b""
        if not isinstance(answer, self.answer):
            raise TypeError(
                f"query_{self.name} returned a {type(answer).__name__}, "
                f"not a {self.answer.__name__}{user_code.location_of(self.run)}"
            )
        codec = codec_of(self.answer)
        encoded = codec.encode(answer)[0] if is_typed else codec.encode_shown(answer)
        if len(encoded) > RESULT_BYTES_MAX:
            raise DefiniteError(
                ErrorCode.TOO_LARGE,
                f"query_{self.name} returned {len(encoded)} bytes; the limit is "
                f"{RESULT_BYTES_MAX}: return less data per query",
            )
        return unboxed(answer), encoded

    def reply(self, state: State, payload: bytes, *, is_typed: bool = False) -> bytes:
        """Answer an encoded request, and return the encoded answer.

        Raises:
            DefiniteError: E_INVALID_INPUT or E_TOO_LARGE; E_SERVICE_ERROR, with the file and line,
                if the query raised an exception; E_NOT_READY if the database failed; or the
                refusal's code if the query returned a `Refused`.
        """
        context = user_code.fresh_context()
        request = context.run(self.read_request, payload)
        try:
            answer, encoded = context.run(self.ask, state, request, is_typed=is_typed)
        except DefiniteError as error:
            raise DefiniteError(error.code, clipped(redact(error.message))) from None
        except BaseException as error:
            if not user_code.is_app_error(error):
                raise
            raise failed_read(f"query_{self.name}", error) from None
        if isinstance(answer, Refused):
            raise DefiniteError(answer.code, answer.message)
        return encoded


def failed_read(what: str, error: BaseException) -> DefiniteError:
    """Make the error for app code that only reads. Clients retry if the store has failed."""
    if isinstance(error, StoreError | SupersededError):
        problem = f"the service cannot read its database: {clipped(redact(str(error)))}"
        return DefiniteError(ErrorCode.NOT_READY, problem)
    return DefiniteError(ErrorCode.SERVICE_ERROR, f"{what}: {describe_raised(error)}")


class Queries(dict[str, Query]):
    """The queries of a service by name.

    A method named `query_x` may just be a helper. A method that is not a valid query therefore
    causes an error only when a client calls it. `misfits` stores these errors.
    """

    def __init__(self) -> None:
        super().__init__()
        self.misfits: dict[str, DefiniteError] = {}


def bind_queries(service: object) -> Queries:
    queries = Queries()
    cls: type = type(service)
    for name in binding.names_after(cls, "query_"):
        try:
            request, answer = _models(cls, name)
            run = getattr(service, f"query_{name}")
            if request.model is NoRequest:
                run = _without_request(run)
            if needs_adapter(request.model, answer):
                run = adapted(spread(run, request), answer)
            if binding.is_provider_query(cls, f"query_{name}"):
                run = _advising_a_flow(run, cls, name)
            queries[name] = Query(name, request, answer, run)
        except DefiniteError as error:
            queries.misfits[name] = error
        except Exception as error:  # noqa: BLE001 - a helper's annotations may be anything
            problem = (
                f"has an annotation that pydantic cannot use: {user_code.describe_failure(error)}"
            )
            queries.misfits[name] = binding.definition_error(cls, f"query_{name}", problem)
    return queries


def _advising_a_flow(run: Callable[..., Any], cls: type, name: str) -> Callable[..., Any]:
    """A client may run a provider's plain query, as long as that makes no use of its `Call`."""

    @wraps(run)
    def advising(state: State, request: BaseModel) -> Any:
        try:
            return run(state, request)
        except AttributeError as error:
            if error.obj is not state:
                raise
        raise binding.definition_error(cls, f"query_{name}", binding.IS_PROVIDER_QUERY)

    return advising


def _without_request(run: Callable[..., Any]) -> Callable[..., Any]:
    return wraps(run)(lambda state, _request: run(state))


@lru_cache(maxsize=256)
def _query_names(cls: type) -> list[str]:
    return list(binding.names_after(cls, "query_"))


@lru_cache(maxsize=256)
def _models(cls: type, name: str) -> tuple[Codec, type[BaseModel]]:
    """Check a query's signature only once: `raytx test` starts a service thousands of times."""
    binding.check_state_method(cls, f"query_{name}")
    request, answer = binding.models_of(cls, f"query_{name}", "answer", (Refused,))
    if has_box(request.model, answer):
        # Before queries had plain types, such a method could only be a helper.
        binding.check_takes_state(cls, f"query_{name}")
    return codec_of(NoRequest) if binding.takes_only_state(
        cls, f"query_{name}"
    ) else request, answer


def find_query(queries: Mapping[str, Query], service: str, name: str) -> Query:
    """Return a query by its name.

    Raises:
        DefiniteError: E_INVALID_INPUT if there is no such query (the message lists the existing
            queries); E_SERVICE_DEFINITION if the method is not a valid query (the message explains
            how to fix the method).
    """
    found = queries.get(name)
    if found is None:
        if isinstance(queries, Queries) and name in queries.misfits:
            raise queries.misfits[name]
        known = f"it has {', '.join(queries)}" if queries else "it has none"
        raise invalid_input(
            f"service {service!r} has no query {name!r}: {known}", "name", is_missing=True
        )
    return found


def query_named_by(handler: Any) -> tuple[str, str, Codec, type[BaseModel]]:
    """Return the names of a query's service and itself, its request's codec and answer's model.

    Raises:
        DefiniteError: E_INVALID_INPUT if this is not a query of a service instance;
            E_SERVICE_DEFINITION if the method is not a valid query.
    """
    service = getattr(handler, "__self__", None)
    cls: type = type(service)
    service_name = getattr(service, "name", None)
    if isinstance(service_name, str):
        # The function's own name is not used, because a decorator may have changed it.
        for name in _query_names(cls):
            if getattr(service, f"query_{name}") == handler:
                return service_name, name, *_models(cls, name)
    raise invalid_input(
        "handler: must be a query of a service instance, such as orders.query_mine; got "
        f"{getattr(handler, '__qualname__', type(handler).__name__)}"
    )
