"""Notes are stored beside a value's plain form, and hold the information that the form loses.

Notes are used only when the value is read as a model, and are not part of any fingerprint.
"""

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import lru_cache
from typing import Any

import msgspec
from pydantic import BaseModel, RootModel

from raytx.values.comparison import fields_of, is_record
from raytx.values.plain import decode_plain, to_plain
from raytx.values.schemas import converting_fields
from raytx.values.value_types import (
    BEGINS_EXACT,
    Instance,
    join_notes,
    map_extension,
    packed_natively,
    read_extension,
    set_extension,
    split_notes,
    with_extensions,
)

# Longer notes are not cached.
_CACHED_BYTES_MAX = 1_024


class Notes(msgspec.Struct, array_like=True, omit_defaults=True):
    """The notes of one value. Notes are stored, so add new fields last and give them defaults."""

    fields_set: dict[Any, Any] = {}
    # A patch that turns the plain data into data that validates as the value; see `patch_between`.
    patch: Any = None
    # The names of the classes in the value that have the same fields as another member of a union.
    # None if the type has no such classes, or if an earlier release stored the value.
    members: str | None = None
    # True if the sender did not check the value against the reader's model.
    is_unchecked: bool = False
    # True if audits and lookups should see the data with its original types.
    shows_types: bool = False
    # The named tuples that the writer's type declared; see `named_tuples`.
    layouts: dict[str, list[str]] = {}


def with_notes(plain: bytes, notes: Notes) -> bytes:
    """Return the payload of a value, which is just the plain form if there are no notes."""
    if not (notes.fields_set or notes.layouts) and notes.patch is None and notes.members is None:
        return plain
    return join_notes(plain, _ENCODER.encode(notes))


def notes_of(payload: bytes) -> Notes:
    """Read the notes of a payload; raises ValueError if they are damaged."""
    _, notes = split_notes(payload)
    try:
        return _DECODER.decode(notes) if notes else Notes()
    except (msgspec.DecodeError, TypeError, ArithmeticError, RecursionError) as error:
        raise ValueError(f"its stored type notes cannot be read: {error}") from None


def unset_names(payload: bytes) -> frozenset[str] | None:
    """Return the unset fields of a model if its notes say nothing else, and otherwise None."""
    try:
        notes = split_notes(payload)[1]
    except ValueError:
        return None
    return _unset_in(notes) if 0 < len(notes) <= _CACHED_BYTES_MAX else None


@lru_cache(maxsize=1_024)
def _unset_in(encoded: bytes) -> frozenset[str] | None:
    try:
        notes = _DECODER.decode(encoded)
        removed, added = notes.fields_set[None]
        is_all = not added and notes == Notes({None: [removed, added]})
        return frozenset(removed) if is_all else None
    except ValueError, LookupError, TypeError, ArithmeticError, RecursionError:
        # The codec reports damaged notes.
        return None


def without_notes(payload: bytes) -> bytes:
    return split_notes(payload)[0]


def same_content(one: bytes, other: bytes) -> bool:
    """Whether two payloads have the same plain form and the same members of unions.

    The plain form has every field, so a repeated submit or event may pass a default or omit it.
    """
    if one == other:
        return True
    return without_notes(one) == without_notes(other) and same_members(one, other)


def same_members(one: bytes, other: bytes) -> bool:
    members = members_of(one)
    other_members = members_of(other)
    return members is None or other_members is None or members == other_members


def members_of(payload: bytes) -> str | None:
    """Return `Notes.members`. Damaged notes are reported later, when the value is read."""
    try:
        return notes_of(payload).members
    except ValueError:
        return None


def decode_with_types(payload: bytes, otherwise: Callable[[bytes], Any] = decode_plain) -> Any:
    """Like `decode_plain`, but restores the original types if the notes ask for that.

    The notes do so for a result with a field that allows several types.
    """
    if payload.startswith(BEGINS_EXACT):
        notes = notes_of(payload)
        if notes.shows_types:
            return _with_types(decode_plain(payload), notes.patch)
    return otherwise(payload)


def patch_between(plain: Any, typed: Any) -> Any:
    """Return a patch that turns plain data into the result of `TypedForm.of`.

    Returns None if the two are already equal.

    A patch is a one-element list with the replacement value, an empty list to remove a member, or a
    map of patches by key or position.
    """
    if type(plain) is not type(typed):
        return [typed]
    if (packed := packed_natively(typed)) and packed == packed_natively(plain):
        return None
    if type(plain) is dict and _keys(key for key in plain if key in typed) == _keys(typed):
        parts: dict[Any, Any] = {
            key: patch_between(part, typed[key]) if key in typed else []
            for key, part in plain.items()
        }
    elif type(plain) is list and len(plain) == len(typed):
        parts = dict(enumerate(map(patch_between, plain, typed, strict=True)))
    else:
        return [typed]
    return {key: patch for key, patch in parts.items() if patch is not None} or None


def patched(plain: Any, patch: Any, build: Callable[[Instance], Any]) -> Any:
    """Apply a patch to plain data, in place; `build` makes the value of an `Instance`."""
    if patch is None:
        return plain
    if type(patch) is list:
        return replaced(patch[0], lambda part: build(part) if type(part) is Instance else part)
    for key, below in patch.items():
        if below:
            plain[key] = patched(plain[key], below, build)
        else:
            del plain[key]
    return plain


def replaced(data: Any, replace: Callable[[Any], Any]) -> Any:
    """Copy data, passing each part through `replace`."""
    new = replace(data)
    kind = type(data)
    if new is not data:
        return new
    if kind is dict:
        return {replaced(key, replace): replaced(part, replace) for key, part in data.items()}
    if kind not in (list, tuple, set, frozenset):
        return data
    parts = [replaced(part, replace) for part in data]
    try:
        return kind(parts)
    except TypeError:
        # A model in the set was replaced by a map, which a set cannot hold.
        return parts


class TypedForm:
    """Converts a value to data that msgpack stores with all of its types.

    Args:
        instance_of: a function that returns a part together with its class, or None to store only
            the part's content.
        dumps_all: if true, `of_dump` takes every field from the dump, and not only the fields that
            need their serializer.
        omits_unset: if true, fields that were never set are left out, unless a factory made their
            values.
    """

    def __init__(
        self,
        instance_of: Callable[[Any], Instance | None],
        *,
        dumps_all: bool = True,
        omits_unset: bool = False,
    ) -> None:
        self._instance_of = instance_of
        self._dumps_all = dumps_all
        self._omits_unset = omits_unset

    def of(self, value: Any) -> Any:
        """Convert a value by reading its fields, without using its model's serializers."""
        if packed_natively(value):
            return value
        if (instance := self._instance_of(value)) is not None:
            return with_extensions(instance)
        if is_record(value):
            content = self._kept(value, fields_of(value))
            return self.of(value.root) if isinstance(value, RootModel) else self._map(content)
        if isinstance(value, dict):
            return self._map(value)
        if isinstance(value, list | tuple | set | frozenset | deque):
            return _collection(value, [self.of(item) for item in value])
        return _leaf(value)

    def of_dump(self, value: Any, dump: Any) -> Any:
        """Convert a value from the output of its serializers."""
        return self.of(self._merged(value, dump))

    def _merged(self, value: Any, dump: Any) -> Any:
        """Put the parts that are stored with their classes back into a dump."""
        if self._instance_of(value) is not None:
            return value
        if isinstance(value, RootModel):
            return self._merged(value.root, dump)
        if is_record(value) and type(dump) is dict:
            return self._merged_record(value, dump)
        if isinstance(value, dict) and type(dump) is dict and len(value) == len(dump):
            parts = [value[key] for key in dump] if value.keys() == dump.keys() else value.values()
            return dict(
                zip(dump, map(self._merged, parts, dump.values(), strict=True), strict=True)
            )
        if (
            isinstance(value, _SEQUENCES)
            and isinstance(dump, _SEQUENCES)
            and len(value) == len(dump)
        ):
            items = map(self._merged, value, dump, strict=True)
            return tuple(items) if isinstance(dump, tuple) else list(items)
        return dump

    def _merged_record(self, record: Any, dump: dict[str, Any]) -> dict[str, Any]:
        own = fields_of(record)
        kept = self._kept(record, dump)
        merged = {name: self._merged(own.get(name), part) for name, part in kept.items()}
        if self._dumps_all or not isinstance(record, BaseModel):
            return merged
        converting = converting_fields(type(record))
        return self._kept(record, own) | {
            name: merged[name] for name in merged if name in converting
        }

    def _kept(self, record: Any, content: dict[str, Any]) -> dict[str, Any]:
        if not self._omits_unset or not isinstance(record, BaseModel):
            return content
        fields = type(record).model_fields
        unset = {name for name in fields if fields[name].default_factory is None}
        unset -= record.model_fields_set
        return {name: part for name, part in content.items() if name not in unset}

    def _map(self, value: dict[Any, Any]) -> Any:
        return map_extension([(self.of(key), self.of(part)) for key, part in value.items()])


def _leaf(value: Any) -> Any:
    try:
        return with_extensions(value)
    except TypeError:
        return with_extensions(to_plain(value))


def _collection(value: Any, items: list[Any]) -> Any:
    if isinstance(value, tuple):
        return with_extensions(tuple(items))
    if not isinstance(value, set | frozenset):
        return items
    return set_extension(type(value), items)


def _keys(keys: Iterable[Any]) -> list[tuple[type, Any]]:
    return [(type(key), key) for key in keys]


def _with_types(plain: Any, patch: Any) -> Any:
    """Apply only those parts of a patch that change types but not the plain data."""
    if type(patch) is dict:
        for key, below in patch.items():
            plain[key] = _with_types(plain[key], below)
    elif patch:
        typed = patched(plain, patch, _as_data)
        with suppress(TypeError, OverflowError):
            return typed if to_plain(typed) == plain else plain
    return plain


def _as_data(instance: Instance) -> Any:
    return _with_types(decode_plain(instance.payload), notes_of(instance.payload).patch)


_SEQUENCES = (list, tuple, deque)
_ENCODER = msgspec.msgpack.Encoder()
_DECODER = msgspec.msgpack.Decoder(Notes, ext_hook=read_extension)
