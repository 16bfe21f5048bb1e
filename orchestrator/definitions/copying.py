"""Real copies of apps and flows, for which pickling would give back the original."""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import fields
from typing import Any, Self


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
