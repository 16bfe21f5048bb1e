"""Stores pydantic models as msgpack and reads them back, whatever their aliases and modes are.

The stored form is a map from field names to plain data.
"""

import json
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields, is_dataclass
from datetime import datetime
from functools import cache, partial
from itertools import islice
from operator import attrgetter
from typing import Any, Final, cast

import msgspec
from pydantic import AliasChoices, BaseModel, RootModel, TypeAdapter, ValidationError
from pydantic.errors import PydanticSchemaGenerationError
from pydantic_core import (
    InitErrorDetails,
    PydanticSerializationError,
    SchemaValidator,
    to_jsonable_python,
)
from pydantic_core.core_schema import no_info_before_validator_function

from raytx.orchestrator.limits import ECHO_CHARS_MAX, NESTING_MAX, clipped
from raytx.orchestrator.values.value_types import (
    INT_MAX,
    INT_MIN,
    Secret,
    encode_secret,
    encode_with_types,
    is_native,
    read_extension,
    with_extensions,
)

ERRORS_SHOWN_MAX = 5
# The first bytes of a msgpack timestamp, which has no UTC offset
_TIMESTAMP: Final = re.compile(rb"\xd6\xff|\xd7\xff|\xc7\x0c\xff")
# The first bytes of a `datetime` with its offset, our own extension
_OFFSET: Final = re.compile(rb"\xc7.\x03", re.DOTALL)

# Errors of a strict model for types that plain data lacks. JSON lacks them too, and from JSON
# pydantic accepts the plain form
_NOT_PLAIN = frozenset(
    {
        "date_type",
        "datetime_type",
        "time_type",
        "time_delta_type",
        "tuple_type",
        "set_type",
        "frozen_set_type",
        # For a decimal, a UUID or an enum
        "is_instance_of",
    }
)
_STRICT_IN_PLAIN_DATA = frozenset(
    {"int", "str", "bool", "float", "bytes", "model", "model-fields", "list", "dict"}
)
_SAME_IN_JSON = frozenset(
    {"int", "str", "bool", "none", "list", "dict", "nullable", "default"}
    | {"model", "model-fields", "model-field"}
)
_CUSTOM_JSON = frozenset({"serialization", "serialization_alias"})
_COLLECTIONS = frozenset({"list", "tuple", "set", "frozenset", "dict"})
# Kinds of errors that `_read` ignores
_FLATTENED, _COMPUTED = "flattened", "computed"
# Keys of a core schema whose values are not schemas
_NO_SCHEMAS = frozenset(
    {"default", "metadata", "serialization", "function", "cls", "members", "expected", "config"}
)
_SETS = frozenset({set, frozenset})
_SCALARS = frozenset({str, int, float, bool, type(None)})
# Types whose sets have the same order in every process; other hashes differ
_SAME_EVERYWHERE = frozenset({int, float, bool})
_ABSENT: Final = object()
# The type of the extension that msgpack has for an instant
_TIMESTAMP_TYPE: Final = 0xFF


def encode_plain(value: Any) -> bytes:
    """Msgpack of plain data, pydantic models and secrets; equal values give equal bytes."""
    kind = type(value)
    write = _WRITERS.get(kind)
    if write is not None:
        # As the encoder's hook would do, which takes longer
        value = write(value)
    elif kind is dict and not _SETS.isdisjoint(map(type, value.values())):
        value = _in_order(value)
    try:
        payload = _ENCODER.encode(value)
    except (OverflowError, UnicodeEncodeError) as error:
        raise _with_field(error, value) from None
    if _TIMESTAMP_TYPE in payload and _TIMESTAMP.search(payload):
        return _ENCODER.encode(_with_offsets(value))
    return payload


def decode_plain(payload: bytes) -> Any:
    """Plain data from msgpack, with secrets as `SecretStr` or `SecretBytes`; None from no bytes."""
    return _DECODER.decode(payload) if payload else None


def to_plain(value: Any) -> Any:
    """Convert a value to plain data, the form in which callers get results and rows."""
    return _DECODER.decode(_ENCODER.encode(_in_order(value)))


def plain_result(result: bytes) -> bytes:
    return encode_plain(_in_order(_DECODER.decode(result)))


def without_offsets(payload: bytes) -> bytes:
    """Remove the UTC offsets of times from a payload, before its fingerprint is computed.

    Earlier versions did not store offsets, and fingerprints must stay the same. A payload that
    cannot be read is returned as it is: the code that reads its content refuses it.
    """
    if _OFFSET.search(payload) is None:
        return payload
    try:
        return _ENCODER.encode(_DECODER.decode(payload))
    except (ArithmeticError, RecursionError, TypeError, ValueError, msgspec.MsgspecError):
        return payload


@cache
def input_reader(model: type[BaseModel]) -> Callable[[Any], BaseModel]:
    """A function that reads a caller's data as this model, and raises `ValidationError`.

    It follows the model's aliases, and is as strict as the model is with JSON. For most models it
    is pydantic's own `model_validate`.
    """
    return _reader(model, _read)


@cache
def fail_fast_reader(model: type[BaseModel]) -> Callable[[Any], BaseModel]:
    """Like `input_reader`, but each list, map or model reports only its first wrong member.

    pydantic otherwise keeps an error for every one, which for a large input takes a hundred times
    its size in memory.
    """
    if _overrides_validate(model):
        return input_reader(model)
    return partial(_read, model, _validator(_failing_fast(_schema(model))).validate_python)


@cache
def encoded_reader(model: type[BaseModel]) -> Callable[[Any], BaseModel]:
    return _reader(model, _read_encoded)


def _reader(model: type[BaseModel], read: Callable[..., BaseModel]) -> Callable[[Any], BaseModel]:
    """Use `read` only if needed; `model_validate` is faster, most of all without its own frame."""
    if _is_special(model):
        return partial(read, model, model.model_validate)
    if _overrides_validate(model) or not model.__pydantic_complete__:
        return model.model_validate
    return cast("Callable[[Any], BaseModel]", model.__pydantic_validator__.validate_python)


def _overrides_validate(model: type[BaseModel]) -> bool:
    return model.model_validate.__func__ is not BaseModel.model_validate.__func__  # type: ignore[attr-defined]


@cache
def stored_reader(model: type[BaseModel]) -> Callable[[Any], BaseModel]:
    """Like `encoded_reader`, for data that was accepted before, so without checks of the clock.

    A date that had to be in the future then may be in the past now.
    """
    schema = _schema(model)
    if not any("now_op" in node for node in _nodes(schema)):
        return encoded_reader(model)
    return partial(_read_encoded, model, _validator(_timeless(schema)).validate_python)


@dataclass(frozen=True, slots=True)
class ModelCodec:
    """Encodes instances of a model, and checks that they can be read back.

    `alters` says that a validator or a union may turn a value into another one when it is read.
    `open` says that a field accepts several types, so plain data does not show a value's type.
    """

    model: type[BaseModel]
    read: Callable[[Any], BaseModel]
    nested: tuple[type[BaseModel], ...]
    alters: bool
    open: bool

    def encode(self, value: BaseModel) -> tuple[bytes, BaseModel]:
        """Return an instance's bytes and the instance read back from them.

        Raises ValueError, naming the field, if it cannot be stored or comes back changed.
        """
        try:
            payload = encode_plain(value)
            back = self.read(decode_plain(payload))
            if self.open:
                payload, back = self._exactly(value) or (payload, back)
        except ValidationError as error:
            raise ValueError(
                f"it could not be read back: {describe(error)}{why_unreadable(self.model, '; ')}"
            ) from None
        except (TypeError, OverflowError) as error:
            raise ValueError(f"it cannot be stored: {error}") from None
        if (
            self.alters
            or type(value) is not self.model
            or (self.nested and _have_subclasses(self.nested))
        ):
            check_unchanged(value, back)
        return payload, back

    def _exactly(self, value: BaseModel) -> tuple[bytes, BaseModel] | None:
        """Store the types of all values too; None if plain data keeps them, or if that fails."""
        content = value.model_dump(mode="python", by_alias=False, warnings=False)
        if is_native(content):
            return None
        try:
            payload = encode_with_types(content)
            return payload, self.read(decode_plain(payload))
        except (TypeError, ValueError):
            # For example a URL, or a value that only its own serializer makes readable
            return None


@cache
def codec_of(model: type[BaseModel]) -> ModelCodec:
    types = {str(node.get("type")) for node in _nodes(_schema(model))}
    alters = bool(why_unreadable(model)) or any(
        kind.startswith(("function", "union", "tagged-union")) for kind in types
    )
    several = not types.isdisjoint({"any", "union", "is-instance"})
    return ModelCodec(model, stored_reader(model), _nested(model), alters, several)


def check_unchanged(value: BaseModel, back: BaseModel) -> None:
    """Raise ValueError if a value came back changed, as a subclass does without its own fields."""
    was, read = (
        one.model_dump(mode="python", by_alias=False, serialize_as_any=True, warnings=False)
        for one in (value, back)
    )
    if was != read and (
        found := _difference(decode_plain(encode_plain(was)), decode_plain(encode_plain(read)), "")
    ):
        raise ValueError(
            f"{found}: it cannot be read back as it is: declare it in the model "
            f"{type(back).__name__}, leave it out, or make the validator that changes it accept "
            "its own result"
        )


def holds_subclass(model: type[BaseModel], data: Any) -> bool:
    """Whether data may contain an instance of a subclass, whose own fields would be lost."""
    if isinstance(data, BaseModel) and type(data) is not model:
        return True
    return _have_subclasses(_nested(model)) and _holds_model(data)


@cache
def why_unreadable(model: type[BaseModel], lead: str = "") -> str:
    """Why no instance of a model can be read back, with `lead` before it; "" if they can."""
    for cls in _classes(model):
        for name, field in cls.model_fields.items():
            if field.exclude and field.is_required():
                return (
                    f"{lead}{cls.__name__}.{name} is excluded and required: give it a default, or "
                    "remove exclude"
                )
            taken = (_aliases(field.validation_alias) & cls.model_fields.keys()) - {name}
            if taken:
                return (
                    f"{lead}{cls.__name__}.{name} has the alias {min(taken)!r}, which is another "
                    "field: rename one of them"
                )
    return ""


@cache
def is_plain_in_json(model: type[BaseModel]) -> bool:
    """Whether the plain data of a model is the JSON that callers get for it.

    That includes a model with `bytes` and without `ser_json_bytes`: pydantic would write them as
    UTF-8, which fails for binary content, whereas plain data is always written as base64.
    """
    if _has(model, "bytes"):
        return not any("ser_json_bytes" in cls.model_config for cls in _classes(model))
    return all(
        node["type"] in _SAME_IN_JSON
        and not (node.get("computed_fields") or node.keys() & _CUSTOM_JSON)
        for node in _nodes(_schema(model))
    )


def describe(error: ValidationError) -> str:
    """Describe a validation error: the fields and what is wrong with them, without the values."""
    shown = islice(_errors(error), ERRORS_SHOWN_MAX)
    parts = [f"{field_name(item['loc']) or 'input'}: {clipped(item['msg'])}" for item in shown]
    left = error.error_count() - len(parts)
    return "; ".join(parts) + (f"; and {left} more" if left else "")


def field_name(path: Iterable[Any]) -> str:
    """Join the path of a field for a message, as `lines.0.price`; long names are cut."""
    return clipped(".".join(clipped(str(name), ECHO_CHARS_MAX) for name in path))


def parts_of(value: Any) -> Iterator[tuple[list[Any], Any]]:
    """Yield a value and everything in it, depth first, each with its path; it must have no cycle.

    The path is one list that changes with every step: copy it to keep it.
    """
    path: list[Any] = []
    yield path, value
    levels = [_members(value)]
    path.append(None)
    while levels:
        for path[-1], part in levels[-1]:
            yield path, part
            if type(part) not in _SCALARS:
                levels.append(_members(part))
                path.append(None)
                break
        else:
            levels.pop()
            path.pop()


def _members(value: Any) -> Iterator[tuple[Any, Any]]:
    if isinstance(value, RootModel):
        return _members(value.root) if isinstance(value.root, dict | list) else iter(value)
    if isinstance(value, BaseModel):
        return BaseModel.__iter__(value)
    if isinstance(value, dict):
        return iter(value.items())
    if is_dataclass(value) and not isinstance(value, type):
        return ((field.name, getattr(value, field.name, None)) for field in fields(value))
    return enumerate(value if isinstance(value, list | tuple | set | frozenset | deque) else ())


def _errors(error: ValidationError) -> Iterator[Any]:
    """Yield the errors one by one; `error.errors()` takes 700 bytes for each, all at once."""
    text, end = error.json(include_url=False, include_context=False, include_input=False), 0
    for _ in range(error.error_count()):
        item, end = json.JSONDecoder().raw_decode(text, end + 1)
        yield item


def _fields(value: Any) -> Any:
    """Convert a value that msgpack has no type for: a model becomes the map of its fields."""
    write = _WRITERS.get(type(value))
    if write is None:
        if not isinstance(value, BaseModel):
            return _leaf(value)
        write = _WRITERS[type(value)] = _writer(type(value))
    return write(value)


def _writer(kind: type[BaseModel]) -> Callable[[Any], Any]:
    """A function that converts instances of a model to a map.

    Reading the fields gives the same as `model_dump` and is 3 times as fast, if the model does not
    customise its serialization.
    """
    if _is_customised(kind):
        return partial(_dumped, kind)
    left_out = tuple(
        (name, field.exclude_if)
        for name, field in kind.model_fields.items()
        if field.exclude_if is not None
    )
    write: Callable[[Any], Any] = (
        partial(_without, left_out) if left_out else attrgetter("__dict__")
    )
    # Not from a dump: that copies sets, and the copy of a set of numbers may have another order
    return (lambda value: _in_order(write(value))) if _has(kind, "set", "frozenset") else write


def _is_customised(kind: type[BaseModel]) -> bool:
    decorators = kind.__pydantic_decorators__
    return bool(
        decorators.field_serializers
        or decorators.model_serializers
        or decorators.computed_fields
        or kind.model_config.get("extra") == "allow"
        or kind.__pydantic_root_model__
        or _has(kind, "json")
        or (_has(kind, "dataclass") and _has(kind, "set", "frozenset"))
        or any(field.exclude for field in kind.model_fields.values())
    )


def _without(
    left_out: Sequence[tuple[str, Callable[[Any], bool]]], value: BaseModel
) -> dict[str, Any]:
    content = value.__dict__.copy()
    for name, leave_out in left_out:
        if leave_out(content[name]):
            del content[name]
    return content


def _dumped(kind: type[BaseModel], value: BaseModel) -> Any:
    # A `Json` field is read from text only: `round_trip` dumps it as text
    content = value.model_dump(mode="python", round_trip=_has(kind, "json"))
    return _in_order(content) if _has(kind, "set", "frozenset") else content


@cache
def _has(model: type[BaseModel], *types: str) -> bool:
    return any(node.get("type") in types for node in _nodes(_schema(model)))


def _in_order(value: Any) -> Any:
    """Convert sets to lists with the same order in every process, so that retries are equal."""
    if isinstance(value, dict):
        return {key: _in_order(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_in_order(item) for item in value]
    if isinstance(value, set | frozenset) and not _SAME_EVERYWHERE.issuperset(map(type, value)):
        return sorted(value, key=_ENCODER.encode)
    return value


def _leaf(value: Any) -> Any:
    """Convert a value that pydantic can write as text: a URL, a path, an address."""
    if not isinstance(value, (*Secret, Iterator, complex, type)):
        with suppress(PydanticSerializationError):
            return to_jsonable_python(value)
        with suppress(PydanticSchemaGenerationError, PydanticSerializationError):
            return TypeAdapter(type(value)).dump_python(value, mode="json")
    # Raises for other types; its message says what plain data is
    return encode_secret(value)


def _with_offsets(value: Any) -> Any:
    """Convert times with a UTC offset to extensions, since a msgpack timestamp has none."""
    if isinstance(value, datetime):
        return with_extensions(value) if value.utcoffset() else value
    if isinstance(value, BaseModel):
        return _with_offsets(_fields(value))
    if isinstance(value, dict):
        return {key: _with_offsets(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_with_offsets(item) for item in value]
    return value


def _validator(schema: Any) -> SchemaValidator:
    """A validator for this schema; pydantic's ready-made ones for its models have the old rules."""
    options: dict[str, Any] = {"_use_prebuilt": False}
    try:
        return SchemaValidator(schema, **options)
    except TypeError:
        # Older releases of pydantic lack the option and always use the ready-made ones
        return SchemaValidator(schema)


def _timeless(schema: Any) -> Any:
    """Copy a core schema without the rules that compare with the current time."""
    if isinstance(schema, dict):
        return {
            key: part if key in _NO_SCHEMAS and _is_node(schema) else _timeless(part)
            for key, part in schema.items()
            if key != "now_op"
        }
    return [_timeless(part) for part in schema] if isinstance(schema, list) else schema


def _failing_fast(schema: Any, extra: str = "") -> Any:
    """Copy a core schema for `fail_fast_reader`; `extra` is the setting of the model around it."""
    if isinstance(schema, list):
        return [_failing_fast(part, extra) for part in schema]
    if not isinstance(schema, dict):
        return schema
    if not _is_node(schema):
        return {name: _failing_fast(part, extra) for name, part in schema.items()}
    kind = schema["type"]
    if kind == "model":
        extra = schema["cls"].model_config.get("extra", "")
    copy = {
        key: part if key in _NO_SCHEMAS else _failing_fast(part, extra)
        for key, part in schema.items()
    }
    if kind == "model-fields" and extra == "forbid":
        aliases = [field.get("validation_alias") for field in schema["fields"].values()]
        known = {name for _, name in parts_of(aliases) if isinstance(name, str)}
        known.update(
            schema["fields"], (one["property_name"] for one in schema.get("computed_fields", ()))
        )
        return no_info_before_validator_function(partial(_one_unknown, known), copy)
    return copy | {"fail_fast": True} if kind in _COLLECTIONS else copy


def _one_unknown(known: set[str], data: Any) -> Any:
    if not isinstance(data, dict) or data.keys() <= known:
        return data
    first = next(name for name in data if name not in known)
    return {name: data[name] for name in data if name in known or name == first}


def _with_field(error: OverflowError | UnicodeEncodeError, value: Any) -> Exception:
    for path, part in parts_of(value):
        if len(path) > NESTING_MAX:
            break
        if isinstance(part, int) and not INT_MIN <= part <= INT_MAX:
            return OverflowError(f"{field_name(path) or 'value'}: an integer must fit in 64 bits")
        if isinstance(error, UnicodeEncodeError) and part is error.object:
            error.reason += f", in {field_name(path) or 'value'}"
            break
    return error


def _read_encoded(model: type[BaseModel], validate: Callable[..., Any], data: Any) -> BaseModel:
    try:
        return _read(model, validate, data, by_name=True)
    except ValidationError:
        # The form in which earlier versions stored root models
        if issubclass(model, RootModel) and isinstance(data, dict) and data.keys() == {"root"}:
            return _read(model, validate, data["root"], by_name=True)
        raise


def _read(
    model: type[BaseModel], validate: Callable[..., Any], data: Any, *, by_name: bool | None = None
) -> BaseModel:
    """Validate, but accept the plain form of a type, and values that the model computes itself."""
    # With None the model's own setting applies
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
    """The error with only these of its parts, or unchanged if pydantic cannot construct them."""
    try:
        return ValidationError.from_exception_data(
            error.title,
            [
                InitErrorDetails(
                    type=one["type"], loc=one["loc"], input=one["input"], ctx=one.get("ctx", {})
                )
                for one in items
            ],
        )
    except (KeyError, TypeError):
        return error


def _kind(item: Any, model: type[BaseModel]) -> str:
    if item["type"] in _NOT_PLAIN:
        return _FLATTENED
    computed = item["type"] == "extra_forbidden" and any(
        item["loc"][-1] in cls.model_computed_fields for cls in _classes(model)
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
        for node in _nodes(_schema(model))
    )


@cache
def _classes(model: type[BaseModel]) -> tuple[type[BaseModel], ...]:
    found = {node["cls"]: None for node in _nodes(_schema(model)) if node.get("type") == "model"}
    return tuple({model: None, **found})


@cache
def _nested(model: type[BaseModel]) -> tuple[type[BaseModel], ...]:
    return _classes(model)[1:]


def _have_subclasses(models: Sequence[type[BaseModel]]) -> bool:
    for model in models:  # noqa: SIM110 - runs for every input; a generator takes longer
        if model.__subclasses__():
            return True
    return False


def _holds_model(data: Any) -> bool:
    if isinstance(data, dict):
        data = list(data.values())
    return (
        any(map(_holds_model, data))
        if isinstance(data, list | tuple)
        else isinstance(data, BaseModel)
    )


def _schema(model: type[BaseModel]) -> Any:
    if not model.__pydantic_complete__:
        model.model_rebuild(raise_errors=False)
    return model.__dict__.get("__pydantic_core_schema__")


def _nodes(schema: Any) -> Iterator[dict[str, Any]]:
    if _is_node(schema):
        yield schema
        schema = [part for key, part in schema.items() if key not in _NO_SCHEMAS]
    elif isinstance(schema, dict):
        schema = list(schema.values())
    if isinstance(schema, list | tuple):
        for part in schema:
            yield from _nodes(part)


def _is_node(schema: Any) -> bool:
    """Whether it is a schema and not a map of fields, whose names may be those in `_NO_SCHEMAS`."""
    return isinstance(schema, dict) and isinstance(schema.get("type"), str)


def _aliases(alias: Any) -> set[str]:
    choices = alias.choices if isinstance(alias, AliasChoices) else [alias]
    return {choice for choice in choices if isinstance(choice, str)}


def _difference(one: Any, other: Any, where: str) -> str:
    """The path of the first difference between two plain values; "" if they are equal."""
    if isinstance(one, dict) and isinstance(other, dict):
        keys = [*one, *(key for key in other if key not in one)]
        pairs = [(f"{where}.{key}", one.get(key, _ABSENT), other.get(key, _ABSENT)) for key in keys]
    elif isinstance(one, list) and isinstance(other, list) and len(one) == len(other):
        pairs = [
            (f"{where}.{number}", *pair) for number, pair in enumerate(zip(one, other, strict=True))
        ]
    else:
        return "" if one == other or repr(one) == repr(other) else where.lstrip(".") or "the value"
    return next((found for at, was, is_ in pairs if (found := _difference(was, is_, at))), "")


# The functions of `_writer`, by model
_WRITERS: Final[dict[type, Callable[[Any], Any]]] = {}
_ENCODER = msgspec.msgpack.Encoder(enc_hook=_fields)
_DECODER = msgspec.msgpack.Decoder(ext_hook=read_extension)
