"""Lets raytx's own tests add checks and faults to the parts of the simulator.

Those checks can only find bugs in raytx, so they are in `tests/simulation/engine/`, and a user's
tests do not pay for them.
"""

from functools import cache
from typing import Any, Self, cast

_LAYERS: list[type] = []


class Layered:
    """A class whose instances also derive from each layer of one of its base classes."""

    def __new__(cls, *_arguments: Any, **_options: Any) -> Self:
        base: type = cls
        return cast("Self", object.__new__(_with_layers(base)))


def layer[T: type](subclass: T) -> T:
    """Put a class between its base class and all other subclasses of that base."""
    _LAYERS.append(subclass)
    _with_layers.cache_clear()
    return subclass


@cache
def _with_layers(cls: type) -> type:
    layers = [one for base in cls.__mro__ for one in _LAYERS if one.__base__ is base]
    if not layers:
        return cls
    has_own_layer = any(one.__base__ is cls for one in layers)
    return type(cls.__name__, (*layers,) if has_own_layer else (cls, *layers), {})
