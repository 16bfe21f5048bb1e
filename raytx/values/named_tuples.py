"""Notices that the fields of a named tuple have moved, since its plain form has only positions."""

from collections.abc import Iterator
from functools import cache
from typing import Any, Final

from pydantic import BaseModel

from raytx.values.class_names import stored_name
from raytx.values.schemas import nodes, schema_of

# The fields of named tuples, in order, by the names of their classes.
Layouts = dict[str, list[str]]
# The layout of a handler's parameters has this name.
ARGUMENTS: Final = "arguments"


@cache
def layouts_of(model: type[BaseModel]) -> Layouts:
    # Before version 2.14, pydantic describes a named tuple as a call of its class.
    kinds: list[Any] = [node.get("cls") or node.get("function") for node in nodes(schema_of(model))]
    return {
        f"{stored_name(kind.__module__)}.{kind.__qualname__}": list(kind._fields)
        for kind in kinds
        if isinstance(kind, type) and issubclass(kind, tuple) and hasattr(kind, "_fields")
    }


def moved_fields(old: Layouts, new: Layouts) -> Iterator[str]:
    """Describe each class that would read an old value into the wrong field."""
    for name, before in old.items():
        # A class that was renamed or moved is recognised by its fields.
        renamed = [now for other, now in new.items() if other not in old and {*before} <= {*now}]
        candidates = [new[name]] if name in new else renamed
        if candidates and all(has_moved(before, now) for now in candidates):
            owner = f"the named tuple {name.rpartition('.')[2]}"
            owner, parts = ("the handler", "parameters") if name == ARGUMENTS else (owner, "fields")
            yield (
                f"{owner} had the {parts} ({', '.join(before)}) and now has "
                f"({', '.join(candidates[0])}), but its values are stored by position: keep the "
                f"order, and add new {parts} last"
            )


def has_moved(before: list[str], now: list[str]) -> bool:
    return any(field in now and now.index(field) != at for at, field in enumerate(before))
