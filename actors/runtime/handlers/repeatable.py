"""How a provider's handler declares that its repeat is harmless."""

import inspect
from collections.abc import Callable
from functools import update_wrapper
from types import FunctionType
from typing import Any, Final, cast

from raytx.errors import DefiniteError, ErrorCode

_MARK: Final = "_raytx_repeatable"


def repeatable[HandlerT: Callable[..., Any]](handler: HandlerT) -> HandlerT:
    """Declare that a provider's handler does no harm if it is repeated under a forgotten key.

    raytx then repeats the handler however long ago its first call was, instead of parking the step
    after the service's `keys_kept_ms`. Use it for a void or a delete by id, or for a handler that
    looks before it acts. Never use it for the refund of an amount, which would be paid twice.

    A method that overrides the handler needs its own declaration.

    Args:
        handler: a provider's handler of any kind, or an `ask_` handler.

    Raises:
        DefiniteError: E_SERVICE_DEFINITION if `handler` is not a function. The definition of a
            service raises the same if the marked method is not such a handler.
    """
    if not inspect.isfunction(handler):
        raise DefiniteError(
            ErrorCode.SERVICE_DEFINITION,
            f"@repeatable cannot mark a {type(handler).__name__}: put it above the `def` of a "
            "provider's handler",
        )
    # Mark a copy, because a base class or another handler may use the same function.
    marked = FunctionType(
        handler.__code__,
        handler.__globals__,
        argdefs=handler.__defaults__,
        closure=handler.__closure__,
        kwdefaults=handler.__kwdefaults__,
    )
    update_wrapper(marked, handler)
    setattr(marked, _MARK, True)
    return cast("HandlerT", marked)


def is_repeatable(handler: object) -> bool:
    """A decorator that uses `functools.wraps` keeps the mark of the handler that it wraps."""
    function = getattr(handler, "__func__", handler)
    return inspect.isfunction(function) and hasattr(function, _MARK)
