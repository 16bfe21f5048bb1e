"""Validates plain data as a model, with any aliases or strict mode, and describes the errors."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import islice
from typing import Any, cast

from pydantic import BaseModel, RootModel, ValidationError
from pydantic_core import InitErrorDetails, SchemaValidator
from pydantic_core.core_schema import no_info_before_validator_function

from raytx.errors import DefiniteError, invalid_input
from raytx.limits import clipped
from raytx.values.boxes import Box
from raytx.values.plain import field_name, parts_of
from raytx.values.schemas import NO_SCHEMAS, is_node, models_in, nodes, schema_of

ERRORS_SHOWN_MAX = 5
# The errors that a strict model reports for types that plain data lacks. These errors are tolerated
# because JSON lacks the same types, and pydantic accepts their plain form when it reads JSON.
_NOT_PLAIN = frozenset(
    {
        "date_type",
        "datetime_type",
        "time_type",
        "time_delta_type",
        "tuple_type",
        "set_type",
        "frozen_set_type",
        # This error is reported for a decimal, a UUID or an enum.
        "is_instance_of",
    }
)
_STRICT_IN_PLAIN_DATA = frozenset(
    {"int", "str", "bool", "float", "bytes", "model", "model-fields", "list", "dict"}
)
_COLLECTIONS = frozenset({"list", "tuple", "set", "frozenset", "dict"})
# Kinds of errors that `_read` ignores.
_FLATTENED = "flattened"
_COMPUTED = "computed"


@cache
def input_reader(model: type[BaseModel]) -> Callable[[Any], BaseModel]:
    """Return a function that validates a caller's data as this model or raises `ValidationError`.

    The function follows the model's aliases, and is as strict as the model is with JSON. For most
    models, the function is pydantic's own `model_validate`.
    """
    return _reader(model, _read)


@cache
def fail_fast_reader(model: type[BaseModel]) -> Callable[[Any], BaseModel]:
    """Like `input_reader`, but each list, map or model reports only its first invalid member.

    Otherwise pydantic keeps an error for every invalid member, which can take a hundred times the
    size of a large input in memory.
    """
    if _overrides_validate(model):
        return input_reader(model)
    return partial(_read, model, _validator(_failing_fast(schema_of(model))).validate_python)


@cache
def encoded_reader(model: type[BaseModel]) -> Callable[[Any], BaseModel]:
    return _reader(model, _read_encoded)


@cache
def stored_reader(model: type[BaseModel]) -> Callable[[Any], BaseModel]:
    """Like `encoded_reader`, but skips time-dependent checks for data that was accepted before.

    A date that had to be in the future when it was accepted may be in the past now.
    """
    schema = schema_of(model)
    if not any("now_op" in node for node in nodes(schema)):
        return encoded_reader(model)
    return partial(_read_encoded, model, _validator(_timeless(schema)).validate_python)


def describe(error: ValidationError) -> str:
    """Describe a validation error: the fields and what is wrong with them, without the values."""
    shown = islice(_errors(error), ERRORS_SHOWN_MAX)
    parts = [f"{field_name(item['loc']) or 'input'}: {clipped(item['msg'])}" for item in shown]
    left = error.error_count() - len(parts)
    return "; ".join(parts) + (f"; and {left} more" if left else "")


def note_parameters(error: ValidationError, names: Sequence[str]) -> None:
    """Make `describe` and `misfit` name a handler's parameters instead of their positions."""
    # A new error with other locations would need a copy of all its items; see `_errors`.
    vars(error)["parameters"] = names


def misfit(what: str, error: ValidationError) -> DefiniteError:
    """Make the E_INVALID_INPUT error for a value that its model rejects, with the first field."""
    return invalid_input(f"{what}: {describe(error)}", field_name(next(_errors(error))["loc"]))


def _reader(model: type[BaseModel], read: Callable[..., BaseModel]) -> Callable[[Any], BaseModel]:
    """Return `read` only if the model needs it, because `model_validate` itself is faster."""
    if _is_special(model):
        return partial(read, model, model.model_validate)
    if _overrides_validate(model) or not model.__pydantic_complete__:
        return model.model_validate
    return cast("Callable[[Any], BaseModel]", model.__pydantic_validator__.validate_python)


def _overrides_validate(model: type[BaseModel]) -> bool:
    return model.model_validate.__func__ is not BaseModel.model_validate.__func__  # type: ignore[attr-defined]


def _errors(error: ValidationError) -> Iterator[Any]:
    """Yield the errors one by one, because `error.errors()` allocates 700 bytes for every error."""
    text = error.json(include_url=False, include_context=False, include_input=False)
    end = 0
    for _ in range(error.error_count()):
        item, end = json.JSONDecoder().raw_decode(text, end + 1)
        yield item | {"loc": _named(item["loc"], vars(error).get("parameters", ()))}


def _named(location: list[Any], parameters: Sequence[str]) -> list[Any]:
    if len(parameters) == 1:
        return [*parameters, *location]
    return [parameters[location[0]], *location[1:]] if parameters and location else location


def _validator(schema: Any) -> SchemaValidator:
    """Build a validator for a modified schema, bypassing pydantic's prebuilt validators."""
    return SchemaValidator(schema, _use_prebuilt=False)


def _timeless(schema: Any) -> Any:
    """Copy a core schema without the rules that compare with the current time."""
    if isinstance(schema, dict):
        return {
            key: part if key in NO_SCHEMAS and is_node(schema) else _timeless(part)
            for key, part in schema.items()
            if key != "now_op"
        }
    return [_timeless(part) for part in schema] if isinstance(schema, list) else schema


def _failing_fast(schema: Any, extra: str = "") -> Any:
    """Copy a core schema for `fail_fast_reader`; `extra` is the enclosing model's setting."""
    if isinstance(schema, list):
        return [_failing_fast(part, extra) for part in schema]
    if not isinstance(schema, dict):
        return schema
    if not is_node(schema):
        return {name: _failing_fast(part, extra) for name, part in schema.items()}
    kind = schema["type"]
    if kind == "model":
        extra = schema["cls"].model_config.get("extra", "")
    copy = {
        key: part if key in NO_SCHEMAS else _failing_fast(part, extra)
        for key, part in schema.items()
    }
    if kind == "model-fields" and extra == "forbid":
        aliases = [field.get("validation_alias") for field in schema["fields"].values()]
        known = {name for _, name in parts_of(aliases) if isinstance(name, str)}
        known.update(
            schema["fields"],
            (computed["property_name"] for computed in schema.get("computed_fields", ())),
        )
        return no_info_before_validator_function(partial(_one_unknown, known), copy)
    return copy | {"fail_fast": True} if kind in _COLLECTIONS else copy


def _one_unknown(known: set[str], data: Any) -> Any:
    if not isinstance(data, dict) or data.keys() <= known:
        return data
    first = next(name for name in data if name not in known)
    return {name: data[name] for name in data if name in known or name == first}


def _read_encoded(model: type[BaseModel], validate: Callable[..., Any], data: Any) -> BaseModel:
    try:
        return _read(model, validate, data, by_name=True)
    except ValidationError:
        # Earlier versions stored root models in this form.
        if issubclass(model, RootModel) and isinstance(data, dict) and data.keys() == {"root"}:
            return _read(model, validate, data["root"], by_name=True)
        # A client that does not know the type sends an empty map in place of None.
        if issubclass(model, Box) and data == {}:
            return _read(model, validate, None)
        raise


def _read(
    model: type[BaseModel], validate: Callable[..., Any], data: Any, *, by_name: bool | None = None
) -> BaseModel:
    """Validate data, also accepting plain forms of types and values of computed fields."""
    # With None, the model's own setting applies.
    names = {"by_alias": by_name, "by_name": by_name}
    try:
        return cast(BaseModel, validate(data, **names))
    except ValidationError as error:
        items = error.errors(include_url=False)
        kinds = {_kind(item, model) for item in items}
        if not kinds <= {_FLATTENED, _COMPUTED}:
            real = [item for item in items if _kind(item, model) not in (_FLATTENED, _COMPUTED)]
            raise _narrowed(error, real) from None
    strict = False if _FLATTENED in kinds else None
    extra = "ignore" if _COMPUTED in kinds else None
    return cast(BaseModel, validate(data, strict=strict, extra=extra, **names))


def _narrowed(error: ValidationError, items: Sequence[Any]) -> ValidationError:
    """Reduce a validation error to these parts, or return it unchanged if that is not possible."""
    try:
        return ValidationError.from_exception_data(
            error.title,
            [
                InitErrorDetails(
                    type=item["type"], loc=item["loc"], input=item["input"], ctx=item.get("ctx", {})
                )
                for item in items
            ],
        )
    except KeyError, TypeError:
        return error


def _kind(item: Any, model: type[BaseModel]) -> str:
    if item["type"] in _NOT_PLAIN:
        return _FLATTENED
    computed = item["type"] == "extra_forbidden" and any(
        item["loc"][-1] in cls.model_computed_fields for cls in models_in(model)
    )
    return _COMPUTED if computed else str(item["type"])


@cache
def _is_special(model: type[BaseModel]) -> bool:
    """Whether `model_validate` may refuse the data that `encode_plain` writes for a model."""
    return any(
        "validation_alias" in node
        or node.get("computed_fields")
        or node.get("root_model")
        or node.get("config", {}).get("strict")
        or (node.get("strict") and node.get("type") not in _STRICT_IN_PLAIN_DATA)
        for node in nodes(schema_of(model))
    )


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
