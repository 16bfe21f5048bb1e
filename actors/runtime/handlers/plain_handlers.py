"""Adapts a handler that has plain types or several parameters to the models of the runtime."""

from collections.abc import Callable
from functools import wraps
from typing import Any

from pydantic import BaseModel, ValidationError

from raytx.app_code.user_code import location_of
from raytx.definitions.no_result import NoResult
from raytx.values.boxes import Box, unboxed
from raytx.values.codec import Codec
from raytx.values.generics import has_type_arguments, with_type_arguments
from raytx.values.parameters import Parameters
from raytx.values.readers import describe

Handler = Callable[..., Any]


def adapted(handler: Handler, result: type[BaseModel] | None, *, is_async: bool = False) -> Handler:
    """Return a handler that unboxes its arguments and converts its result to that model."""
    is_boxed = result is not None and issubclass(result, Box)

    def packed(value: Any) -> Any:
        if result is None or isinstance(value, NoResult):
            return value
        try:
            return result.model_validate(value) if is_boxed else with_type_arguments(result, value)
        except ValidationError as error:
            got = "None" if value is None else f"a {type(value).__name__}"
            raise TypeError(
                f"{handler.__name__} returned {got}, but its annotation says "
                f"{result.__name__}: {describe(error)}{location_of(handler)}"
            ) from None

    def call(*arguments: Any) -> Any:
        return packed(handler(*map(unboxed, arguments)))

    async def call_async(*arguments: Any) -> Any:
        return packed(await handler(*map(unboxed, arguments)))

    return wraps(handler)(call_async if is_async else call)


def spread(handler: Handler, request: Codec, position: int = 1) -> Handler:
    """Return a handler that takes its parameters as one unboxed request, at this position."""
    if not isinstance(request, Parameters):
        return handler

    @wraps(handler)
    def call(*given: Any) -> Any:
        arguments = request.arguments_in(given[position])
        return handler(*given[:position], *arguments, *given[position + 1 :])

    return call


def without_request(handler: Handler) -> Handler:
    """Return a commit or rollback that takes the request, but does not pass it on."""

    @wraps(handler)
    def call(first: Any, _request: Any, *others: Any) -> Any:
        return handler(first, *others)

    return call


def needs_adapter(request: type[BaseModel], result: type[BaseModel]) -> bool:
    return has_box(request, result) or has_type_arguments(result)


def has_box(*models: type[BaseModel]) -> bool:
    return any(issubclass(model, Box) for model in models)
