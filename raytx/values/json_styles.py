"""Describes how a model writes its fields as JSON, so that a later release can notice a change.

Values are stored as plain data, and get their JSON form from the reader's model. A
deployment therefore remembers the styles that its earlier releases had, for the last 100 deploys
that changed one.
"""

import dis
import zlib
from collections.abc import Iterator
from functools import cache
from types import CodeType
from typing import Any, Final

import msgspec
from pydantic import BaseModel

from raytx.values.schemas import NO_SCHEMAS, is_node, nodes, schema_of

# A checksum of the alias, the serializers and the JSON settings of each field, by the field's path.
Style = dict[str, int]
# The style of a value without a model.
UNTYPED: Final[Style] = {"": -1}
REPLACED_MAX: Final = 100
_CONSTANTS: Final = (int, float, str, bytes)


class JsonStyles(msgspec.Struct, frozen=True):
    """The styles of an app's inputs, results and return values, each under the name of its source.

    `replaced` has the time of each deploy that changed or removed styles, in Unix ms, with the
    styles before it.
    """

    current: dict[str, Style] = {}
    replaced: list[tuple[int, dict[str, Style]]] = []

    def following(self, before: JsonStyles, now_ms: int) -> JsonStyles:
        """Return these styles with the history of the release that they replace."""
        gone = {
            source: style
            for source, style in before.current.items()
            if not style.items() <= self.current.get(source, {}).items()
        }
        replaced = [*before.replaced, (now_ms, gone)] if gone else before.replaced
        return JsonStyles(self.current, replaced[-REPLACED_MAX:])

    def has_changed(self, source: str, since_ms: int, style: Style) -> bool:
        """Whether any release since that time has written a field differently from `style`."""
        releases = [styles for until_ms, styles in self.replaced if until_ms > since_ms]
        return any(
            other != style and _differ(other, style)
            for styles in (*releases, self.current)
            if (other := styles.get(source))
        )


NO_STYLES: Final = JsonStyles()


@cache
def style_of(model: type[BaseModel] | None) -> Style:
    if model is None:
        return UNTYPED
    schema = schema_of(model)
    style = {"": 0}
    unvisited = {node["ref"]: node for node in nodes(schema) if "ref" in node}
    for path, trait in _traits(schema, "", unvisited):
        style[path] = zlib.crc32(trait.encode(), style.get(path, 0))
    return style


def _differ(old: Style, new: Style) -> bool:
    # A model without any traits may write plain data, including the fields that it has lost.
    paths = old.keys() & new if any(new.values()) else old
    return any(old[path] != new.get(path, 0) for path in paths)


def _traits(schema: Any, path: str, unvisited: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield whatever affects the JSON of each field. A shared model is visited only once."""
    if isinstance(schema, list | tuple):
        for part in schema:
            yield from _traits(part, path, unvisited)
    elif is_node(schema):
        if schema["type"] == "definition-ref":
            yield from _traits(unvisited.pop(schema["schema_ref"], None), path, unvisited)
        elif schema["type"] == "dataclass-field":
            path += f".{schema['name']}"
        elif schema["type"] in ("model", "dataclass", "typed-dict"):
            path += "/"
        yield path, _own_traits(schema)
        yield from _traits([*_parts(schema)], path, unvisited)
    elif isinstance(schema, dict):
        for name, part in schema.items():
            yield from _traits(part, f"{path}.{name}", unvisited)


def _parts(node: dict[str, Any]) -> Iterator[Any]:
    for key, part in node.items():
        if key == "choices" and isinstance(part, list):
            yield dict(enumerate(part))
        elif key not in NO_SCHEMAS and key != "definitions":
            yield part


def _own_traits(node: dict[str, Any]) -> str:
    traits = [node.get("serialization_alias") or ""]
    config = node.get("config", {})
    traits += (f"{key}={config[key]}" for key in sorted(config) if key.startswith("ser_json"))
    function = node.get("serialization", {}).get("function")
    if function and not str(getattr(function, "__module__", "")).startswith("pydantic"):
        code = getattr(function, "__code__", None)
        words = {*_words(code)} if code else {getattr(function, "__name__", "")}
        traits += ["serializer", *sorted(words)]
    return " ".join(traits)


def _words(code: CodeType) -> Iterator[str]:
    """Yield the names, constants and operators of code, which do not depend on Python's version."""
    yield from code.co_names
    for instruction in dis.get_instructions(code):
        if isinstance(instruction.argval, CodeType):
            yield from _words(instruction.argval)
        elif instruction.opname == "BINARY_OP" and instruction.argrepr != "[]":
            yield instruction.argrepr
        elif (
            instruction.opname.endswith(("_CONST", "_SMALL_INT"))
            and type(instruction.argval) in _CONSTANTS
        ):
            yield repr(instruction.argval)
