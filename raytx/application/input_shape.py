"""Compares the fields of a flow's input in this process with those in the deployment.

The two may differ if the app was edited after one side imported it. pydantic ignores fields that a
model does not have, so a field that only one side knows would be lost silently.
"""

import dataclasses
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from pydantic import BaseModel, RootModel

from raytx.definitions.definition import Definition
from raytx.errors import DefiniteError, invalid_input

# Maps each model or dict in an input to its fields, and each field to the models or dicts that it
# may hold. This is a graph, because mutually recursive models have too many paths to list.
Shape = dict[str, dict[str, list[str]]]
# The name of the shape's entry for the input as a whole, and the name of that entry's only field.
_ROOT = ""
# This field name matches every key of a dict.
_ANY_KEY = "*"
_FILES: WeakKeyDictionary[type[BaseModel], tuple[int, int] | None] = WeakKeyDictionary()


def shape_of(flow: Definition) -> Shape:
    """Return the input's shape, with field names and aliases; empty if the model has no schema."""
    try:
        schemas = [flow.input.model_json_schema(by_alias=by_alias) for by_alias in (True, False)]
    except Exception:  # noqa: BLE001 - a type of the user's without a schema
        return {}
    shape: Shape = {}
    for schema in schemas:
        _add(shape, schema)
    return shape


def note_import_of(model: type[BaseModel]) -> None:
    """Remember the state of a model's file, to tell later whether this process is stale."""
    _FILES.setdefault(model, _file_of(model))


def _is_edited(model: type[BaseModel]) -> bool:
    now = _file_of(model)
    return _FILES.get(model, now) != now


def _file_of(model: type[BaseModel]) -> tuple[int, int] | None:
    """Return the size and modification time of the file that defines a model."""
    with suppress(OSError):
        if file := getattr(sys.modules.get(model.__module__), "__file__", None):
            found = Path(file).stat()
            return found.st_size, found.st_mtime_ns
    return None


class FieldCheck:
    """Finds input fields that would be lost when they are sent to a deployment.

    `theirs` is the shape of the input in that deployment.
    """

    def __init__(self, flow: Definition, theirs: Shape) -> None:
        self._flow = flow
        self._ours = shape_of(flow)
        self._theirs = theirs

    def __bool__(self) -> bool:
        return bool(self._ours and self._theirs) and self._ours != self._theirs

    def check(self, data: BaseModel | Mapping[str, Any]) -> None:
        """Raise E_INVALID_INPUT if this process or the deployment would drop an input field."""
        # If the input contains itself, validation reports that later.
        with suppress(RecursionError):
            self._check(data, (), self._ours[_ROOT][_ROOT], self._theirs[_ROOT][_ROOT])

    def _check(self, data: Any, path: Sequence[str], ours: list[str], theirs: list[str]) -> None:
        """Check a value, given its possible models in this process and in the deployment."""
        if not ours or not theirs:
            return
        if isinstance(data, RootModel):
            data = data.root
        if isinstance(data, Collection) and not isinstance(data, Mapping | BaseModel | str | bytes):
            for item in data:
                self._check(item, path, ours, theirs)
        for key, value, is_given in _members(data):
            here = _held(self._ours, ours, key)
            there = _held(self._theirs, theirs, key)
            if here is not None and there is not None:
                self._check(value, (*path, key), here, there)
            elif is_given and (here is not None or there is not None):
                raise self._refusal(".".join((*path, key)), is_deployed=here is None)

    def _refusal(self, field: str, *, is_deployed: bool) -> DefiniteError:
        module = self._flow.input.__module__
        restart = (
            "restart the program (in a notebook, the kernel) or import the module again "
            "(importlib.reload)"
        )
        sides = ("the deployment", "this process")
        has, lacks = sides if is_deployed else reversed(sides)
        if _is_edited(self._flow.input):
            remedy = (
                f"This process is stale, because {module} has changed since its import: {restart}"
            )
        elif is_deployed:
            remedy = (
                f"If this process has an older {module}, update it and {restart}. If it has the "
                "newer one, deploy that"
            )
        else:
            remedy = (
                f"If {module} has not been deployed yet, deploy it. If the deployment has "
                "been rolled back or is newer, restart this program with the deployed code"
            )
        where = f"{has} but not in {lacks}. {remedy}"
        return invalid_input(
            f"{self._flow.name}: {field!r} is a field of the input in {where}", field
        )


def _members(data: Any) -> Iterator[tuple[str, Any, bool]]:
    """Yield each member's name, its value, and a flag that is False for a default value."""
    if isinstance(data, BaseModel):
        for name, value in BaseModel.__iter__(data):
            yield name, value, name in data.model_fields_set
    elif isinstance(data, Mapping):
        yield from ((str(key), value, True) for key, value in data.items())
    elif dataclasses.is_dataclass(data):
        yield from (
            (field.name, getattr(data, field.name), True) for field in dataclasses.fields(data)
        )


def _held(shape: Shape, models: list[str], key: str) -> list[str] | None:
    """Return the models that a field may hold, or None if no given model has the field."""
    found = (shape[model].get(key, shape[model].get(_ANY_KEY)) for model in models)
    known = [held for held in found if held is not None]
    return list({name for held in known for name in held}) if known else None


def _add(shape: Shape, schema: dict[str, Any]) -> None:
    waiting: list[tuple[str, Mapping[str, Any]]] = [(_ROOT, {"properties": {_ROOT: schema}})]
    seen: set[int] = set()
    while waiting:
        name, one = waiting.pop()
        fields = shape.setdefault(name, {})
        for field, part in _fields(one):
            held = list(_objects(part, f"{name}.{field}", dict(schema.get("$defs", {}))))
            fields[field] = sorted({*fields.get(field, ()), *(inner for inner, _ in held)})
            waiting += [(path, inner) for path, inner in held if id(inner) not in seen]
            seen.update(id(inner) for _, inner in held)


def _fields(schema: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    yield from schema.get("properties", {}).items()
    for part in (schema.get("additionalProperties"), *schema.get("patternProperties", {}).values()):
        if part not in (None, False):
            yield _ANY_KEY, part


def _objects(
    schema: Any, name: str, unvisited: dict[str, Any]
) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the possible object types of a value or its items, using `name` for unnamed types."""
    if not isinstance(schema, dict):
        return
    model = str(schema.get("$ref", "")).rpartition("/")[2]
    yield from _objects(unvisited.pop(model, None), model, unvisited)
    if schema.get("type") == "object":
        yield name, schema
    parts = (part for word in ("anyOf", "oneOf", "prefixItems") for part in schema.get(word, ()))
    for part in (schema.get("items"), *parts):
        yield from _objects(part, name, unvisited)
