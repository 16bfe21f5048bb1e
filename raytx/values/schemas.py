"""Answers questions about a pydantic model from its core schema."""

from collections.abc import Iterator
from functools import cache
from typing import Any

from pydantic import AliasChoices, BaseModel

# Keys of a core schema whose values are not schemas.
NO_SCHEMAS = frozenset(
    {"default", "metadata", "serialization", "function", "cls", "members", "expected", "config"}
)
_SCALARS = frozenset({"int", "float", "str", "bool", "none"})
# Values of these types survive msgpack unchanged, and validation does not alter valid ones.
_PLAIN = (
    _SCALARS
    | {"bytes", "list", "tuple", "dict", "nullable", "default", "custom-error"}
    | {"model", "model-fields", "model-field", "definitions", "definition-ref"}
)
# Each of these keys of a schema changes how a value is written or read.
_CUSTOM = (
    "serialization",
    "validation_alias",
    "computed_fields",
    "custom_init",
    "post_init",
    "root_model",
)
# The result of these schema types depends on the class of their input.
_OPEN = frozenset({"any", "is-instance", "function-before", "function-wrap", "function-plain"})
_SAME_IN_JSON = frozenset(
    {"int", "str", "bytes", "bool", "none", "list", "dict", "nullable", "default"}
    | {"model", "model-fields", "model-field"}
)
_CUSTOM_JSON = frozenset({"serialization", "serialization_alias"})


def is_plain(model: type[BaseModel]) -> bool:
    """Whether a model has only types that are known to survive conversion to plain data."""
    return not is_open(model) and all(
        (node["type"] in _PLAIN or _is_scalar_union(node))
        and not any(node.get(key) for key in _CUSTOM)
        for node in nodes(schema_of(model))
    )


def is_open(model: type[BaseModel]) -> bool:
    """Whether a model may treat a value differently from its plain form.

    For example, such a model may distinguish a UUID from the UUID's text.
    """
    schema = schema_of(model)
    return not model.__pydantic_complete__ or any(
        node["type"] in _OPEN
        or (node["type"] == "union" and not _is_scalar_union(node))
        or node.get("custom_init")
        or node.get("config", {}).get("extra_fields_behavior") == "allow"
        or node.get("extra_behavior") == "allow"
        for node in nodes(schema)
    )


def classes_in(model: type[BaseModel]) -> list[type]:
    """The classes that a model declares: models, dataclasses, enums and others."""
    found = (node.get("cls") for node in nodes(schema_of(model)) if node["type"] != "typed-dict")
    return [*dict.fromkeys(cls for cls in found if isinstance(cls, type))]


@cache
def converting_fields(model: type[BaseModel]) -> frozenset[str]:
    """Return the fields with a validator function, whose effect a serializer may have to undo."""
    own = (node for node in nodes(schema_of(model)) if node.get("cls") is model)
    fields = next((node for node in nodes(next(own, ())) if node["type"] == "model-fields"), {})
    return frozenset(
        name
        for name, field in fields.get("fields", {}).items()
        if any(node["type"].startswith(("function", "json")) for node in nodes(field))
    )


@cache
def why_unreadable(model: type[BaseModel], lead: str = "") -> str:
    """Return why instances of a model cannot be read back, or "" if they can.

    The explanation begins with `lead`.
    """
    for cls in models_in(model):
        for name, field in cls.model_fields.items():
            if field.exclude and field.is_required():
                return (
                    f"{lead}{cls.__name__}.{name} is required, but is excluded from "
                    "serialization: give the field a default, or remove `exclude`"
                )
            taken = (_aliases(field.validation_alias) & cls.model_fields.keys()) - {name}
            if taken:
                return (
                    f"{lead}{cls.__name__}.{name} has the alias {min(taken)!r}, which is the name "
                    "of another field: rename one of them"
                )
    return ""


@cache
def is_plain_in_json(model: type[BaseModel]) -> bool:
    """Whether a model's plain data, with `bytes` as base64, equals the JSON that callers get."""
    if any("ser_json_bytes" in cls.model_config for cls in models_in(model)):
        return False
    return all(
        node["type"] in _SAME_IN_JSON
        and not (node.get("computed_fields") or node.keys() & _CUSTOM_JSON)
        for node in nodes(schema_of(model))
    )


@cache
def has_type(model: type[BaseModel], *types: str) -> bool:
    return any(node.get("type") in types for node in nodes(schema_of(model)))


@cache
def models_in(model: type[BaseModel]) -> tuple[type[BaseModel], ...]:
    found = {node["cls"]: None for node in nodes(schema_of(model)) if node.get("type") == "model"}
    return tuple({model: None, **found})


def schema_of(model: type[BaseModel]) -> Any:
    if not model.__pydantic_complete__:
        model.model_rebuild(raise_errors=False)
    return model.__dict__.get("__pydantic_core_schema__")


def nodes(schema: Any) -> Iterator[dict[str, Any]]:
    if is_node(schema):
        yield schema
        schema = [part for key, part in schema.items() if key not in NO_SCHEMAS]
    elif isinstance(schema, dict):
        schema = list(schema.values())
    if isinstance(schema, list | tuple):
        for part in schema:
            yield from nodes(part)


def is_node(schema: Any) -> bool:
    """Whether a node is a schema rather than a map of fields.

    The difference matters because a field may have a name that is listed in `NO_SCHEMAS`.
    """
    return isinstance(schema, dict) and isinstance(schema.get("type"), str)


def _aliases(alias: Any) -> set[str]:
    choices = alias.choices if isinstance(alias, AliasChoices) else [alias]
    return {choice for choice in choices if isinstance(choice, str)}


def _is_scalar_union(node: dict[str, Any]) -> bool:
    return node["type"] == "union" and all(
        part["type"] in _SCALARS for part in nodes(node["choices"])
    )
