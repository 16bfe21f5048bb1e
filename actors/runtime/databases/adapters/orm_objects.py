"""Finds SQLAlchemy's objects in a handler's result."""

from collections.abc import Iterable, Iterator
from dataclasses import fields, is_dataclass
from typing import Any

from pydantic import BaseModel
from sqlalchemy import inspect
from sqlalchemy.orm import InstanceState


def load_objects(result: object) -> None:
    """Read the fields of ORM objects. SQLModel would encode the default of an unloaded field."""
    list(objects_in(result, set()))


def objects_in(value: object, seen: set[InstanceState[Any]]) -> Iterator[InstanceState[Any]]:
    """Yield each ORM object in a result once, before reading its fields."""
    state = inspect(value, raiseerr=False)
    if isinstance(state, InstanceState):
        if state in seen:
            return
        seen.add(state)
        yield state
    for part in _parts_of(value):
        yield from objects_in(part, seen)


def _parts_of(value: object) -> Iterable[object]:
    if isinstance(value, BaseModel):
        return [getattr(value, name, None) for name in type(value).model_fields]
    if is_dataclass(value):
        return [getattr(value, field.name, None) for field in fields(value)]
    if isinstance(value, dict):
        return value.values()
    return value if isinstance(value, list | tuple | set | frozenset) else ()
