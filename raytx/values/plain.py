"""The plain form of a value: msgpack in which a model is a map from field names to plain data.

Callers and operators see this form, and fingerprints are computed from it. The bytes of a value
must therefore stay the same in every release, even if those bytes do not decode to the original
value.
"""

import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from functools import partial
from operator import attrgetter
from typing import Any, Final
from uuid import UUID

import msgspec
from pydantic import BaseModel, RootModel, TypeAdapter
from pydantic.errors import PydanticSchemaGenerationError
from pydantic_core import PydanticSerializationError, to_jsonable_python

from raytx.limits import ECHO_CHARS_MAX, NESTING_MAX, clipped
from raytx.values.schemas import has_type
from raytx.values.value_types import (
    INT_MAX,
    INT_MIN,
    Secret,
    encode_secret,
    has_notes,
    packed_natively,
    read_extension,
    with_extensions,
)

# The first bytes of a msgpack timestamp, which has no UTC offset.
_TIMESTAMP: Final = re.compile(rb"\xd6\xff|\xd7\xff|\xc7\x0c\xff")
# The first bytes of raytx's own extension for a `datetime` with a UTC offset.
_OFFSET: Final = re.compile(rb"\xc7.\x03", re.DOTALL)

_SETS = frozenset({set, frozenset})
SCALARS = frozenset({str, int, float, bool, type(None)})
# Sets of these types have the same order in every process, whereas other types' hashes vary.
_SAME_EVERYWHERE = frozenset({int, float, bool})
# The msgpack extension type of a timestamp.
_TIMESTAMP_TYPE: Final = 0xFF
ABSENT: Final = object()


def encode_plain(value: Any) -> bytes:
    """Msgpack of plain data, pydantic models and secrets; equal values give equal bytes."""
    kind = type(value)
    write = _WRITERS.get(kind)
    if write is not None:
        # Convert the model here, which is faster than leaving it to the encoder's hook.
        value = write(value)
    elif kind is dict and not _SETS.isdisjoint(map(type, value.values())):
        value = in_order(value)
    try:
        payload = _ENCODER.encode(value)
    except (OverflowError, UnicodeEncodeError, TypeError) as error:
        raise _with_field(error, value) from None
    if _TIMESTAMP_TYPE in payload and _TIMESTAMP.search(payload):
        return _ENCODER.encode(_with_offsets(value))
    return payload


def encode_in_order(value: Any, *, sorts_numbers: bool = False) -> bytes:
    """Like `encode_plain`, but also gives sets in untyped fields the same order in all processes.

    The order of a set of numbers depends on how the set was built. Stored fingerprints depend on
    that order, so sets of numbers are sorted only if `sorts_numbers` is true.
    """
    payload = encode_plain(value)
    if any(sorts_numbers or not _hashes_alike(members) for members in _sets_in(value)):
        return encode_plain(_sorted_sets(value, sorts_numbers=sorts_numbers))
    return payload


def encode_unchecked(value: Any) -> bytes:
    """Encode a request as earlier releases did, for replay; return b"" if that encoding fails."""
    try:
        return encode_plain(value)
    except TypeError, ValueError, OverflowError, RecursionError:
        return b""


def decode_plain(payload: bytes) -> Any:
    """Decode msgpack to plain data, or return None for an empty payload.

    Secrets are decoded as `SecretStr` or `SecretBytes`.
    """
    return _DECODER.decode(payload) if payload else None


def decode_for_caller(payload: bytes) -> Any:
    """Like `decode_plain`, but a datetime with a UTC offset becomes text, like other dates."""
    value = decode_plain(payload)
    has_times = _TIMESTAMP.search(payload) or _OFFSET.search(payload)
    return _times_as_text(value) if has_times else value


def to_plain(value: Any) -> Any:
    """Convert a value to plain data, the form in which callers get results and rows."""
    return _DECODER.decode(_ENCODER.encode(in_order(value)))


def plain_result(result: bytes) -> bytes:
    """Convert a payload that an earlier release stored with its types, and without a plain form."""
    return result if has_notes(result) else encode_plain(in_order(_DECODER.decode(result)))


def without_offsets(payload: bytes) -> bytes:
    """Remove the UTC offsets of times from a payload, before its fingerprint is computed.

    Earlier versions did not store offsets, and fingerprints must stay the same. An unreadable
    payload is returned unchanged, and is refused later by the code that reads its content.
    """
    if _OFFSET.search(payload) is None:
        return payload
    try:
        return _ENCODER.encode(_DECODER.decode(payload))
    except ArithmeticError, RecursionError, TypeError, ValueError, msgspec.MsgspecError:
        return payload


def as_text(value: Any) -> str:
    """Like `str`, but returns the value of a `(str, Enum)` member instead of its name."""
    return str.__str__(value) if isinstance(value, str) else str(value)


def field_name(path: Iterable[Any]) -> str:
    """Join the path of a field for a message, as `lines.0.price`; long names are cut."""
    return clipped(".".join(clipped(str(name), ECHO_CHARS_MAX) for name in path))


def differences(old: Any, new: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the path and new value of each difference in plain data, or `ABSENT` for a removal."""
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        old = dict(enumerate(old))
        new = dict(enumerate(new))
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old | new:
            yield from differences(old.get(key, ABSENT), new.get(key, ABSENT), f"{path}.{key}")
    elif old != new:
        yield path.removeprefix("."), new


def parts_of(value: Any) -> Iterator[tuple[list[Any], Any]]:
    """Yield an acyclic value and all its parts, depth first, each with its path.

    The same list is reused for every path, so the caller must copy a path to keep it.
    """
    path: list[Any] = []
    yield path, value
    levels = [direct_parts(value)]
    path.append(None)
    while levels:
        for path[-1], part in levels[-1]:
            yield path, part
            if type(part) not in SCALARS:
                levels.append(direct_parts(part))
                path.append(None)
                break
        else:
            levels.pop()
            path.pop()


def direct_parts(value: Any) -> Iterator[tuple[Any, Any]]:
    """Iterate over the direct parts of a value, each with its key, index or field name."""
    # The commonest types come first, because it is slow to check for a model.
    if type(value) is list:
        return enumerate(value)
    if isinstance(value, dict):
        return iter(value.items())
    if isinstance(value, RootModel):
        return direct_parts(value.root) if isinstance(value.root, dict | list) else iter(value)
    if isinstance(value, BaseModel):
        return BaseModel.__iter__(value)
    if is_dataclass(value) and not isinstance(value, type):
        return ((field.name, getattr(value, field.name, None)) for field in fields(value))
    return enumerate(value if isinstance(value, list | tuple | set | frozenset | deque) else ())


def plain_fields(value: Any) -> Any:
    """Convert a value that msgpack cannot represent, such as a model, to plain data."""
    write = _WRITERS.get(type(value))
    if write is None:
        if not isinstance(value, BaseModel):
            return _leaf(value)
        write = _WRITERS[type(value)] = _writer(type(value))
    return write(value)


def _writer(kind: type[BaseModel]) -> Callable[[Any], Any]:
    """A function that converts instances of a model to a map.

    If the model does not customise its serialization, reading the fields directly gives the same
    result as `model_dump` and is 3 times as fast.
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
    # Do not use a dump, because it copies sets, and a copied set of numbers may have a different
    # order.
    return (lambda value: in_order(write(value))) if has_type(kind, "set", "frozenset") else write


def _is_customised(kind: type[BaseModel]) -> bool:
    decorators = kind.__pydantic_decorators__
    return bool(
        decorators.field_serializers
        or decorators.model_serializers
        or decorators.computed_fields
        or kind.model_config.get("extra") == "allow"
        or kind.__pydantic_root_model__
        or has_type(kind, "json")
        or (has_type(kind, "dataclass") and has_type(kind, "set", "frozenset"))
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
    # A `Json` field can only be read from text, and `round_trip` dumps it as text.
    content = value.model_dump(mode="python", round_trip=has_type(kind, "json"))
    return in_order(content) if has_type(kind, "set", "frozenset") else content


def in_order(value: Any) -> Any:
    """Convert sets to lists with the same order in every process, so that retries are equal."""
    if isinstance(value, dict):
        return {key: in_order(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [in_order(item) for item in value]
    if isinstance(value, set | frozenset) and not _SAME_EVERYWHERE.issuperset(map(type, value)):
        return sorted(map(_sorted_sets, value), key=_ENCODER.encode)
    return value


def _sets_in(value: Any) -> Iterator[Any]:
    if isinstance(value, set | frozenset):
        yield value
    if type(value) not in (dict, list) or not packed_natively(value):
        for _, part in direct_parts(value):
            if type(part) not in SCALARS:
                yield from _sets_in(part)


def _sorted_sets(value: Any, *, sorts_numbers: bool = False) -> Any:
    """Sort the sets that `in_order` does not reach."""
    if type(value) in SCALARS:
        return value
    convert = partial(_sorted_sets, sorts_numbers=sorts_numbers)
    if isinstance(value, BaseModel):
        return convert(plain_fields(value))
    if isinstance(value, dict) or (is_dataclass(value) and not isinstance(value, type)):
        return {key: convert(item) for key, item in direct_parts(value)}
    if isinstance(value, list | tuple | deque):
        container = deque if isinstance(value, deque) else list
        return container(map(convert, value))
    if isinstance(value, set | frozenset) and (sorts_numbers or not _hashes_alike(value)):
        return sorted(map(convert, value), key=_ENCODER.encode)
    return value


def _hashes_alike(value: Any) -> bool:
    """Whether a value has the same hash in every process. Strings, for example, do not."""
    if isinstance(value, tuple | set | frozenset):
        return all(map(_hashes_alike, value))
    return isinstance(value, int | float | Decimal | UUID | timedelta)


def _leaf(value: Any) -> Any:
    """Convert a value that pydantic can write as text: a URL, a path, an address."""
    if not isinstance(value, (*Secret, Iterator, complex, type)):
        with suppress(PydanticSerializationError, UnicodeError):
            return to_jsonable_python(value)
        with suppress(PydanticSchemaGenerationError, PydanticSerializationError, UnicodeError):
            return TypeAdapter(type(value)).dump_python(value, mode="json")
    # `encode_secret` raises for any other type, with a message that explains plain data.
    return list(value) if isinstance(value, deque) else encode_secret(value)


def _with_offsets(value: Any) -> Any:
    """Convert times with a UTC offset to extensions, since a msgpack timestamp has none."""
    if isinstance(value, datetime):
        return with_extensions(value) if value.utcoffset() else value
    if isinstance(value, BaseModel):
        return _with_offsets(plain_fields(value))
    if isinstance(value, dict):
        return {key: _with_offsets(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_with_offsets(item) for item in value]
    return value


def _times_as_text(value: Any) -> Any:
    if type(value) is dict:
        return {_times_as_text(key): _times_as_text(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(_times_as_text, value))
    return msgspec.to_builtins(value) if isinstance(value, datetime) else value


def _with_field(error: Exception, value: Any) -> Exception:
    for path, part in parts_of(value):
        if len(path) > NESTING_MAX:
            break
        if isinstance(part, int) and not INT_MIN <= part <= INT_MAX:
            return OverflowError(f"{field_name(path) or 'value'}: an integer must fit in 64 bits")
        if isinstance(error, UnicodeEncodeError) and part is error.object:
            error.reason += f", in {field_name(path) or 'value'}"
            break
        if isinstance(error, TypeError) and path and f"a {type(part).__name__} is " in str(error):
            return TypeError(f"{field_name(path)}: {error}")
    return error


# Caches the functions that `_writer` builds, by model.
_WRITERS: Final[dict[type, Callable[[Any], Any]]] = {}
_ENCODER = msgspec.msgpack.Encoder(enc_hook=plain_fields)
_DECODER = msgspec.msgpack.Decoder(ext_hook=read_extension)
