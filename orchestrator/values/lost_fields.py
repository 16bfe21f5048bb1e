"""Finds the fields that a model drops when it reads another model's data."""

from collections.abc import Iterator, Mapping
from typing import Any

from pydantic import BaseModel


def lost_fields(given: Any, read: Any, path: str = "") -> Iterator[str]:
    """Yield the path of each field that was set in `given`, at any depth, but is not in `read`."""
    if isinstance(given, BaseModel) and isinstance(read, BaseModel):
        kept = dict(BaseModel.__iter__(read))
        for name, value in BaseModel.__iter__(given):
            if name in kept:
                yield from lost_fields(value, kept[name], f"{path}{name}.")
            elif name in given.model_fields_set:
                yield f"{path}{name}"
    elif isinstance(given, Mapping) and isinstance(read, Mapping):
        for value, other in zip(given.values(), read.values(), strict=False):
            yield from lost_fields(value, other, path)
    elif isinstance(given, list | tuple) and isinstance(read, list | tuple):
        for value, other in zip(given, read, strict=False):
            yield from lost_fields(value, other, path)
