"""Recognises a stored value after its model has gained fields with defaults.

The plain form has every field, so a new field changes the bytes of a value that means what it meant
before. A member of the plain form is *spare* if its reader would not miss it: it holds its default,
or the reader ignores it. A payload *extends* another if it only adds spare members. A
handler's last argument is spare too, if it holds its default.

A field with a default factory such as `uuid4` gets another value whenever old data is read. Flows
and request builders must be deterministic, so they must not copy such a field into a request for a
transaction from before the deploy.

These functions run the app's validators. They are needed only once two payloads or fingerprints
have turned out to differ.
"""

import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import MISSING, fields
from functools import cache
from itertools import chain, combinations, islice, product
from typing import Any, Final

from pydantic import BaseModel, Field, RootModel
from pydantic.fields import FieldInfo

from raytx.values.codec import Codec, codec_of
from raytx.values.comparison import field_names, is_record
from raytx.values.notes import same_members
from raytx.values.parameters import without_default
from raytx.values.plain import (
    ABSENT,
    decode_plain,
    differences,
    encode_in_order,
    encode_plain,
    to_plain,
    without_offsets,
)
from raytx.values.schemas import models_in

# The limits of a search for the fields that a fingerprint lacks. It tries every subset of up to 14
# fields of a request of up to 1 KB. Beyond that the search may fail, and the deploy check then
# rejects the new code. A flow needs the search if it passes a request as a dictionary.
GUESSES_MIN: Final = 8
GUESSES_MAX: Final = 20_000
GUESSED_BYTES_MAX: Final = 16 << 20
_MARK_BYTES: Final = 4

# A class, and a key of its plain form.
Member = tuple[type, Any]


def extends(codec: Codec, new: bytes, old: bytes) -> bool:
    """Whether a payload equals an older one, apart from the spare members that it adds."""
    if any(extends(*shorter, old) for shorter in without_default(codec, new)):
        return True
    with suppress(Exception):
        forms = without_added(codec, new, old), decode_plain(old)
        reduced, stored = (without_offsets(encode_plain(form)) for form in forms)
        return reduced == stored and same_members(new, old) and _gains_members(codec, new, old)
    return False


def lost_field(stored: bytes, again: bytes) -> str:
    """Return a field that a stored value has lost by being read and encoded again, or ""."""
    changes = differences(decode_plain(stored), decode_plain(again))
    return next((field for field, now in changes if now is ABSENT), "")


def is_same_value(codec: Codec, one: bytes, other: bytes) -> bool:
    """Whether either payload extends the other. A client may have an older model than the log."""
    return extends(codec, one, other) or extends(codec, other, one)


def differing_defaults(codec: Codec, new: bytes, old: bytes) -> list[str]:
    """Return the fields in which two payloads differ, if each has a varying default factory."""
    with suppress(Exception):
        plain = decode_plain(new)
        names = []
        for record, (own, other) in [*records_with(codec.decode(new), plain, decode_plain(old))]:
            for name in _generated_fields(record):
                if own and other and (key := key_in(own, record, name)) in other:
                    if own[key] != other[key]:
                        names.append(name)
                    own[key] = other[key]
        if plain == decode_plain(old) or is_same_value(codec, encode_plain(plain), old):
            return list(dict.fromkeys(names))
    return []


def _generated_fields(record: Any) -> Iterator[str]:
    given = getattr(record, "model_fields_set", ())
    for name, field in _fields(type(record)).items():  # type: ignore[arg-type]
        if name not in given and field.default_factory not in (None, list, dict, set):
            yield name


def without_added(codec: Codec, new: bytes, old: bytes) -> Any:
    """Return a payload's plain data without the spare members that an older payload lacks."""
    plain = decode_plain(new)
    with suppress(Exception):
        for record, (own, other) in [*records_with(codec.decode(new), plain, decode_plain(old))]:
            if own is not None and other is not None:
                for key in [key for key in own if key not in other and _is_spare(record, own, key)]:
                    del own[key]
    return plain


def extends_any(codec: Codec, new: bytes, is_old: Callable[[bytes], bool], marks: bytes) -> bool:
    """Like `extends`, for an old payload of which only a fingerprint is left.

    `marks` is the old model's `marks_of`, which makes the first guess right. Without it, the likely
    sets of new fields are tried first.
    """
    shorter = without_default(codec, new)
    if any(is_old(less) or extends_any(own, less, is_old, marks) for own, less in shorter):
        return True
    plain = decode_plain(new)
    found = records_with(codec.decode(new), plain)
    records = [(record, own, dict(own)) for record, (own,) in found if own is not None]
    known = {marks[at : at + _MARK_BYTES] for at in range(0, len(marks), _MARK_BYTES)}
    is_spare: dict[Member, bool] = {}
    for record, own, _ in records:
        for key in own:
            member = (type(record), key)
            if is_spare.get(member, True):
                is_spare[member] = _mark(*member) not in known and _is_spare(record, own, key)
    limit = max(min(GUESSES_MAX, GUESSED_BYTES_MAX // len(new)), GUESSES_MIN)
    for added in islice(_guesses([member for member, spare in is_spare.items() if spare]), limit):
        for record, own, whole in records:
            own.clear()
            own.update(whole)
            for kind, key in added:
                if kind is type(record):
                    own.pop(key, None)
        if is_old(encode_plain(plain)):
            return True
    return False


@cache
def marks_of(model: type[BaseModel]) -> bytes:
    """Return a checksum of each field with a default that a model's plain form always has."""
    return b"".join(
        _mark(kind, name)
        for kind in models_in(model)
        for name, field in kind.model_fields.items()
        if not (field.is_required() or field.exclude or field.exclude_if)
    )


def records_with(value: Any, *forms: Any) -> Iterator[tuple[Any, list[dict[Any, Any] | None]]]:
    """Yield each model and dataclass in a value, with its map in each of the value's forms.

    A form is plain data or JSON. Its map is None where a serializer has written something else.
    """
    if isinstance(value, RootModel):
        yield from records_with(value.root, *forms)
    elif is_record(value):
        maps = [form if type(form) is dict else None for form in forms]
        yield value, maps
        for name in field_names(type(value)) or ():  # type: ignore[arg-type]
            parts = (
                mapping.get(key_in(mapping, value, name)) if mapping else None for mapping in maps
            )
            yield from records_with(getattr(value, name, None), *parts)
    elif isinstance(value, dict | list | tuple | set | frozenset | deque):
        for row in zip(*(_items(form, len(value)) for form in (value, *forms)), strict=True):
            yield from records_with(*row)


def key_in(form: Mapping[Any, Any], record: Any, name: str) -> str:
    """Return the key of a field in a form of its record, which is its name or its alias."""
    return name if name in form else _aliases(type(record)).get(name, name)  # type: ignore[arg-type]


def _items(collection: Any, count: int) -> Collection[Any]:
    if isinstance(collection, set | frozenset):
        return sorted(collection, key=encode_in_order)
    if isinstance(collection, dict | list | tuple | deque) and len(collection) == count:
        return collection.values() if isinstance(collection, dict) else collection
    return [None] * count


def _gains_members(codec: Codec, new: bytes, old: bytes) -> bool:
    """Whether today's model writes the new value's members for the old value too.

    If it does not, those members tell the values apart, as with two classes of a union.
    """
    value = codec.decode(new)
    forms = records_with(value, to_plain(value), to_plain(codec.decode(old)))
    return all(own.keys() <= other.keys() for _, (own, other) in forms if own and other is not None)


def _is_spare(record: Any, plain: dict[Any, Any], key: Any) -> bool:
    kind: type = type(record)
    if (name := _names(kind).get(key)) is not None:
        field = _fields(kind)[name]
        if field.is_required():
            return False
        value = getattr(record, name)
        default = _default(record, field)
        # A factory may return another value each time, and a validator may change a default. But a
        # mutable default also counts as unset after it was changed in place.
        is_unset = isinstance(record, BaseModel) and name not in record.model_fields_set
        if is_unset and (isinstance(value, Hashable) or default != _default(record, field)):
            return True
        if value == default:
            return True
    with suppress(Exception):
        if name is None and key in (written := to_plain(record)):
            # A serializer or a computed field has written this member.
            is_extra = key in (getattr(record, "model_extra", None) or ())
            return not is_extra and written[key] == to_plain(_with_defaults(record))[key]
        rest = {other: part for other, part in plain.items() if other != key}
        return bool(to_plain(codec_of(kind).decode(encode_plain(rest))) == to_plain(record))
    return False


def _with_defaults(record: Any) -> Any:
    """Reset the fields that a record does not write under their own names."""
    reset = copy(record)
    written = to_plain(record)
    for name, field in _fields(type(record)).items():  # type: ignore[arg-type]
        if not field.is_required() and key_in(written, record, name) not in written:
            object.__setattr__(reset, name, _default(record, field))
    return reset


def _default(record: Any, field: FieldInfo) -> Any:
    others = getattr(record, "__dict__", {})
    return field.get_default(call_default_factory=True, validated_data=others)


def _guesses(members: Sequence[Member]) -> Iterator[Sequence[Member]]:
    """Yield every subset of the members, beginning with those that a release is likely to add."""
    yield members
    by_class: defaultdict[type, list[Member]] = defaultdict(list)
    for member in members:
        by_class[member[0]].append(member)
    for size, own in product(range(1, len(members)), by_class.values()):
        for start in range(len(own) - size, -1, -1):
            neighbours = own[start : start + size]
            yield neighbours
            # A base class gives its new fields to several classes.
            keys = {key for _, key in neighbours}
            namesakes = [(owner, key) for owner, key in members if key in keys]
            if len(namesakes) > size:
                yield namesakes
    ends = ([own[start:] for start in range(len(own), -1, -1)] for own in by_class.values())
    for appended in islice(product(*ends), GUESSES_MAX // 8):
        yield [*chain(*appended)]
    for size in range(2, len(members)):
        yield from combinations(reversed(members), size)


def _mark(kind: type, key: Any) -> bytes:
    name = _names(kind).get(key, key)
    return zlib.crc32(f"{kind.__qualname__}.{name}".encode()).to_bytes(_MARK_BYTES)


@cache
def _fields(kind: type) -> Mapping[str, FieldInfo]:
    declared: dict[str, FieldInfo] | None = getattr(kind, "__pydantic_fields__", None)
    if declared is not None:
        return declared
    found: dict[str, Any] = {}
    for field in fields(kind):
        if field.default_factory is not MISSING:
            found[field.name] = Field(default_factory=field.default_factory)
        else:
            found[field.name] = Field(... if field.default is MISSING else field.default)
    return found


@cache
def _aliases(kind: type) -> dict[str, str]:
    computed = getattr(kind, "model_computed_fields", {})
    found = {name: field.serialization_alias or name for name, field in _fields(kind).items()}
    return found | {name: field.alias or name for name, field in computed.items()}


@cache
def _names(kind: type) -> dict[str, str]:
    """Map the names and aliases of a class's fields to their names."""
    return {key: name for name in _fields(kind) for key in (_aliases(kind)[name], name)}
