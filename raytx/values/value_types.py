"""Stores values of types that msgpack lacks (decimals, dates, sets, enums) as extensions.

The values are read back with their original types. This includes `SecretStr` and `SecretBytes`, so
code that shows data need not know which fields are secret.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final
from uuid import UUID

import msgspec
from msgspec.msgpack import Ext
from ormsgpack import (
    OPT_PASSTHROUGH_DATACLASS,
    OPT_PASSTHROUGH_DATETIME,
    OPT_PASSTHROUGH_ENUM,
    OPT_PASSTHROUGH_SUBCLASS,
    OPT_PASSTHROUGH_TUPLE,
    OPT_PASSTHROUGH_UUID,
    packb,
)
from pydantic import BaseModel, SecretBytes, SecretStr

from raytx.values.class_names import class_named, stored_name

Secret = (SecretStr, SecretBytes)

# Codes of the extensions; they are on disk and must not change.
_TEXT = 1
_BYTES = 2
DATETIME: Final = 3
_DATE, _TIME, _TIMEDELTA, _DECIMAL, _UUID, _INT, _BYTEARRAY = range(4, 11)
# Only earlier releases wrote `_WHOLE`, which wraps a whole value whose parts keep their types.
_TUPLE, _SET, _FROZENSET, _MAP, _ENUM, _WHOLE, _NOTED, _INSTANCE = range(11, 19)
# The first byte of an extension with a four-byte length, followed by the length, code and content.
BEGINS_EXACT: Final = b"\xc9"
# A `_NOTED` extension contains the plain form's length (four bytes), the plain form, and the notes.
_CODE_AT = 5
_CONTENT_AT = 6
_LENGTH_BYTES = 4

# The range of integers that msgpack can represent.
INT_MIN = -(2**63)
INT_MAX = 2**64 - 1
_NATIVE = frozenset({type(None), bool, int, float, str, bytes, Ext})
# These options make ormsgpack raise for subclasses, enums, times, UUIDs, tuples and dataclasses
# instead of converting them.
NATIVE_ONLY: Final = (
    OPT_PASSTHROUGH_DATACLASS
    | OPT_PASSTHROUGH_DATETIME
    | OPT_PASSTHROUGH_ENUM
    | OPT_PASSTHROUGH_SUBCLASS
    | OPT_PASSTHROUGH_TUPLE
    | OPT_PASSTHROUGH_UUID
)

# The msgpack type bytes for binary data of up to 255 bytes, up to 65,535 bytes, and more.
_BIN_8 = 0xC4
_BIN_16 = 0xC5
_BIN_32 = 0xC6


class Instance(msgspec.Struct, frozen=True, eq=False):
    """A part of a value, stored with its class name because validation cannot infer the class."""

    module: str
    name: str
    payload: bytes
    # If true, a reader that lacks the class must fail rather than validate the fields as another
    # class.
    is_required: bool


def encode_secret(value: Any) -> Ext:
    """Make the msgpack extension of a secret; raises TypeError for any other value."""
    if isinstance(value, SecretStr):
        return Ext(_TEXT, value.get_secret_value().encode())
    if isinstance(value, SecretBytes):
        return Ext(_BYTES, value.get_secret_value())
    raise TypeError(
        f"a {type(value).__name__} is not plain data: use numbers, text, lists, maps or pydantic "
        "models"
    )


def packed_natively(value: Any) -> bytes:
    """Return a value's msgpack if every part has a native msgpack type; otherwise b""."""
    try:
        packed = packb(value, None, NATIVE_ONLY)
    except TypeError:
        return b""
    # A bytearray is packed like bytes, so it would be read back as bytes.
    return b"" if may_contain_bytes(packed) and "bytearray(" in repr(value) else packed


def may_contain_bytes(packed: bytes) -> bool:
    """Whether packed data may contain bytes or a bytearray; false positives are possible."""
    # Searching for three byte values is faster than a regular expression.
    return _BIN_8 in packed or _BIN_16 in packed or _BIN_32 in packed


def with_extensions(value: Any) -> Any:
    """Convert types that msgpack lacks to extensions; raises TypeError for unsupported types."""
    kind = type(value)
    write = _WRITERS.get(kind)
    if write is not None:
        return write(value)
    if kind in _NATIVE:
        return value
    return _write_instance(value)


def is_kept(value: Any) -> bool:
    """Whether `with_extensions` keeps the class of a value."""
    kind = type(value)
    if isinstance(value, Enum):
        return class_named(kind.__module__, kind.__qualname__) is kind
    return kind in _NATIVE or kind in _WRITERS or kind in Secret


def set_extension(kind: type, items: Iterable[Any]) -> Any:
    """Encode a set in a fixed order; its items must already be converted to extensions."""
    ordered = sorted(items, key=_pack)
    content = _pack(ordered)
    try:
        set(_unpack(content))
    except TypeError:
        # Models in the set have become maps, which a set cannot hold.
        return ordered
    return Ext(_SET if issubclass(kind, set) else _FROZENSET, content)


def map_extension(pairs: list[tuple[Any, Any]]) -> Any:
    """Encode a map whose keys and values have already been converted to extensions."""
    # An extension cannot be the key of a native msgpack map.
    if any(isinstance(key, Ext) for key, _ in pairs):
        return Ext(_MAP, _pack(pairs))
    return dict(pairs)


def join_notes(plain: bytes, notes: bytes) -> bytes:
    """Join a plain form and its notes into one payload, which decodes as the plain form."""
    content = len(plain).to_bytes(_LENGTH_BYTES, "big") + plain + notes
    return BEGINS_EXACT + len(content).to_bytes(_LENGTH_BYTES, "big") + bytes([_NOTED]) + content


def has_notes(payload: bytes) -> bool:
    return payload.startswith(BEGINS_EXACT) and payload[_CODE_AT:_CONTENT_AT] == bytes([_NOTED])


def split_notes(payload: bytes) -> tuple[bytes, bytes]:
    """Return a payload's plain form and its notes. The notes are b"" if there are none."""
    return _split(payload[_CONTENT_AT:]) if has_notes(payload) else (payload, b"")


def read_extension(code: int, data: memoryview) -> Any:
    """Decode a msgpack extension for the decoders; raise ValueError for an unknown extension."""
    read = _READERS.get(code)
    if read is None:
        raise ValueError(f"msgpack extension {code} is not known")
    return read(bytes(data))


def _write_instance(value: Any) -> Any:
    if isinstance(value, Enum):
        return _write_enum(value)
    if isinstance(value, Secret):
        return encode_secret(value)
    if isinstance(value, BaseModel):
        return with_extensions(value.model_dump(mode="python", by_alias=False))
    if isinstance(value, msgspec.Struct) or (is_dataclass(value) and not isinstance(value, type)):
        return {name: with_extensions(getattr(value, name)) for name in _field_names(value)}
    # A subclass such as defaultdict or a named tuple is stored as its base, which compares equal.
    for base in (dict, list, tuple, set, frozenset):
        if isinstance(value, base):
            return _WRITERS[base](value)
    kind = type(value)
    name = (
        kind.__qualname__
        if kind.__module__ == "builtins"
        else f"{kind.__module__}.{kind.__qualname__}"
    )
    raise TypeError(f"{name} is not plain data: {_remedy(value)}")


def _field_names(value: Any) -> Iterable[str]:
    return (
        value.__struct_fields__
        if isinstance(value, msgspec.Struct)
        else [field.name for field in fields(value)]
    )


def _remedy(value: Any) -> str:
    for base in (str, bytes, int, float, datetime, date):
        if isinstance(value, base):
            return (
                "write value.to_pydatetime()"
                if hasattr(value, "to_pydatetime")
                else f"write {base.__name__}(value)"
            )
    # This matches numpy scalars and arrays.
    if hasattr(value, "tolist"):
        return "write value.tolist()"
    return "use numbers, text, dates, lists, maps or pydantic models"


def _write_int(value: int) -> Any:
    if INT_MIN <= value <= INT_MAX:
        return value
    return Ext(_INT, value.to_bytes(value.bit_length() // 8 + 1, "big", signed=True))


def _write_datetime(value: datetime) -> Any:
    offset = value.utcoffset()
    return value if offset is not None and not offset else Ext(DATETIME, value.isoformat().encode())


def _write_time(value: time) -> Any:
    if value.tzinfo is not None and value.utcoffset() is None:
        raise TypeError("a time whose offset depends on the day is not plain data: use a datetime")
    return Ext(_TIME, value.isoformat().encode())


def _write_map(value: Mapping[Any, Any]) -> Any:
    return map_extension(
        [(with_extensions(key), with_extensions(item)) for key, item in value.items()]
    )


def _write_enum(value: Enum) -> Any:
    """Store the member's class and value; a reader without the class gets the value."""
    kind = type(value)
    if class_named(kind.__module__, kind.__qualname__) is not kind:
        if isinstance(value, str | int):
            # The member equals its value, so storing the value is enough.
            return value.value
        raise TypeError(
            f"{kind.__qualname__} is not plain data, because the class cannot be found in any "
            "module: use the member's .value instead"
        )
    return Ext(
        _ENUM,
        _pack([stored_name(kind.__module__), kind.__qualname__, with_extensions(value.value)]),
    )


def _read_enum(data: bytes) -> Any:
    module, name, value = _unpack(data)
    kind = class_named(module, name)
    try:
        return kind(value) if isinstance(kind, type) and issubclass(kind, Enum) else value
    except ValueError:
        # The class no longer has this member.
        return value


def _split(content: bytes) -> tuple[bytes, bytes]:
    end = _LENGTH_BYTES + int.from_bytes(content[:_LENGTH_BYTES], "big")
    return content[_LENGTH_BYTES:end], content[end:]


def _items(code: int) -> Callable[[Iterable[Any]], Ext]:
    return lambda value: Ext(code, _pack([with_extensions(item) for item in value]))


def _text(code: int) -> Callable[[Any], Ext]:
    return lambda value: Ext(code, str(value).encode())


_pack = msgspec.msgpack.Encoder().encode
_unpack = msgspec.msgpack.Decoder(ext_hook=read_extension).decode

_WRITERS: Final[Mapping[type, Callable[[Any], Any]]] = {
    int: _write_int,
    datetime: _write_datetime,
    date: _text(_DATE),
    time: _write_time,
    timedelta: lambda value: Ext(
        _TIMEDELTA, _pack([value.days, value.seconds, value.microseconds])
    ),
    Decimal: _text(_DECIMAL),
    UUID: lambda value: Ext(_UUID, value.bytes),
    bytearray: lambda value: Ext(_BYTEARRAY, bytes(value)),
    list: lambda value: [with_extensions(item) for item in value],
    dict: _write_map,
    tuple: _items(_TUPLE),
    set: _items(_SET),
    frozenset: _items(_FROZENSET),
    Instance: lambda value: Ext(_INSTANCE, _pack(msgspec.structs.astuple(value))),
}
_READERS: Final[Mapping[int, Callable[[bytes], Any]]] = {
    _TEXT: lambda data: SecretStr(data.decode()),
    _BYTES: SecretBytes,
    DATETIME: lambda data: datetime.fromisoformat(data.decode()),
    _DATE: lambda data: date.fromisoformat(data.decode()),
    _TIME: lambda data: time.fromisoformat(data.decode()),
    _TIMEDELTA: lambda data: timedelta(*_unpack(data)),
    _DECIMAL: lambda data: Decimal(data.decode()),
    _UUID: lambda data: UUID(bytes=data),
    _INT: lambda data: int.from_bytes(data, "big", signed=True),
    _BYTEARRAY: bytearray,
    _TUPLE: lambda data: tuple(_unpack(data)),
    _SET: lambda data: set(_unpack(data)),
    _FROZENSET: lambda data: frozenset(_unpack(data)),
    _MAP: lambda data: dict(_unpack(data)),
    _ENUM: _read_enum,
    _WHOLE: _unpack,
    _NOTED: lambda data: _unpack(_split(data)[0]),
    _INSTANCE: lambda data: Instance(
        *msgspec.msgpack.decode(data, type=tuple[str, str, bytes, bool])
    ),
}
