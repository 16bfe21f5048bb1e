"""Describes the values that an operator must enter, from the JSON schemas of their models."""

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from pydantic import BaseModel, PydanticUserError

Schema = Mapping[str, Any]
_EMPTY: dict[str, Any] = {"string": "", "integer": 0, "number": 0, "boolean": False}
_SKELETON_LEVELS = 4


class Expected(NamedTuple):
    """A field of a value, or the whole value if `name` is empty."""

    name: str
    types: str
    is_required: bool


def schema_of(model: type[BaseModel]) -> Schema:
    try:
        return model.model_json_schema()
    except PydanticUserError:
        return {}


def options_of(part: Schema, schema: Schema) -> list[Schema]:
    if "$ref" in part:
        return [schema["$defs"][part["$ref"].rpartition("/")[2]]]
    alternatives = part.get("anyOf") or part.get("oneOf") or ()
    return [option for each in alternatives for option in options_of(each, schema)] or [part]


def skeleton_of(schema: Schema) -> str:
    """Return the smallest JSON document of this shape, for an operator to fill in."""
    return json.dumps(_skeleton(schema, schema, _SKELETON_LEVELS), indent=2)


def expected_in(schema: Schema) -> list[Expected]:
    only, *others = options_of(schema, schema)
    if others or "properties" not in only:
        return [Expected("", _types_of(schema, schema), is_required=True)] if schema else []
    return [
        Expected(name, _types_of(part, schema), name in only.get("required", ()))
        for name, part in only["properties"].items()
    ]


def _types_of(part: Schema, schema: Schema) -> str:
    return " or ".join(dict.fromkeys(map(_type_of, options_of(part, schema))))


def _type_of(option: Schema) -> str:
    if values := [option["const"]] if "const" in option else option.get("enum"):
        return " or ".join(map(json.dumps, values))
    return str(option.get("format") or option.get("type", "any value"))


def _skeleton(part: Schema, schema: Schema, levels: int) -> Any:
    if "default" in part:
        return part["default"]
    option = options_of(part, schema)[0]
    if option.get("type") == "array":
        items = option.get("items") if levels else None
        return [_skeleton(items, schema, levels - 1)] if items else []
    if option.get("type") == "object" or part is schema:
        properties = option.get("properties", {}) if levels else {}
        # Omit optional fields so that they keep their defaults. Include constants, because a
        # constant may determine which model applies.
        return {
            name: _skeleton(member, schema, levels - 1)
            for name, member in properties.items()
            if name in option.get("required", ()) or "const" in member
        }
    values = [option["const"]] if "const" in option else option.get("enum")
    return values[0] if values else _EMPTY.get(option.get("type", ""))
