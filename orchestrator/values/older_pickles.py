"""Lets a public class load the pickles that were made before it gained a field."""

from dataclasses import MISSING, Field, fields
from typing import Any, TypeVar

ClassT = TypeVar("ClassT", bound=type)


def loads_older_pickles(cls: ClassT) -> ClassT:
    """Decorate a dataclass, whose new fields must come last, and be derived or have defaults."""
    cls.__setstate__ = _set_state  # type: ignore[attr-defined]
    return cls


def _set_state(self: Any, state: Any) -> None:
    values = _by_name(self, state)
    for field in fields(self):
        if field.name not in values and (default := _default_of(field)) is not MISSING:
            values[field.name] = default
    for name, value in values.items():
        object.__setattr__(self, name, value)
    if any(not field.init and field.name not in values for field in fields(self)):
        self.__post_init__()


def _by_name(instance: Any, state: Any) -> dict[str, Any]:
    if isinstance(state, dict):
        return dict(state)
    # Python pickles slots as a pair of dictionaries, but a frozen dataclass's as a list of values.
    if isinstance(state, tuple):
        variables, slots = state
        return {**(variables or {}), **slots}
    return dict(zip((field.name for field in fields(instance)), state, strict=False))


def _default_of(field: Field[Any]) -> object:
    return field.default if field.default_factory is MISSING else field.default_factory()
