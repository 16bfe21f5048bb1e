"""Compares a value with its copy after storage, by value and by class."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache
from inspect import getattr_static, isdatadescriptor, ismemberdescriptor
from typing import Any, NamedTuple

from pydantic import BaseModel

from raytx.values.annotations import signature_of
from raytx.values.plain import SCALARS, encode_in_order, field_name, to_plain
from raytx.values.value_types import is_kept, packed_natively

# A tree of the models in a value whose `model_fields_set` differs after reading. The tree's keys
# are field names and positions. The key None holds the field names to remove from a model's set and
# the names to add.
FieldsSet = dict[str | int | None, Any]
# How deep an attribute without a plain form is compared. Its objects may refer to each other.
_OBJECT_LEVELS = 4


class Difference(NamedTuple):
    """A part of a value that was read back with a different value or a different class."""

    path: tuple[Any, ...]
    sent: Any
    read: Any
    # Whether the part is an attribute of a dataclass that is not one of its fields.
    is_attribute: bool = False

    def describe(self) -> str:
        """Name the field and the remedy, but not the value, which may be a secret."""
        where = field_name(self.path) or "the value"
        sent = type(self.sent)
        read = type(self.read)
        if self.is_attribute:
            return (
                f"{where}: it would arrive with another value, because only the fields of a "
                "dataclass are stored: make it a field, or compute it from fields alone, without "
                "an InitVar"
            )
        if sent is not read:
            return (
                f"{where}: it cannot be read back unchanged, because its {sent.__name__} would "
                f"arrive as {read.__name__}: declare that type in the model, and define it at the "
                "top level of a module"
            )
        return (
            f"{where}: it cannot be read back unchanged, because a second validation changes the "
            "value: make the validator leave an already validated value unchanged, or add a "
            "serializer that undoes the change"
        )


class Comparison:
    """The differences between a value and its copy.

    Excluded fields and private attributes are not compared.

    Args:
        has_class: a function that says whether the validated data included the class of a part. It
            is given only if the copy was validated from data that had the value's types. The copy
            may then have a different class for two reasons. A validator may have chosen the class,
            as when the default 0 becomes a `Decimal`, or the class may be the base of a class that
            cannot be stored. Neither case counts as a difference as long as the value is the same.
    """

    def __init__(
        self, sent: Any, read: Any, has_class: Callable[[Any], bool] | None = None
    ) -> None:
        self.read = read
        self._has_class = has_class
        self._path: list[Any] = []
        self.differences: list[Difference] = []
        self.fields_set = self._compare(sent, read)

    def _compare(self, sent: Any, read: Any) -> FieldsSet:
        if type(sent) is not type(read) and not self._may_become(sent, read):
            return self._differs(sent, read)
        if is_record(sent):
            return self._records(sent, read)
        # Large untyped data mostly has native types, and comparing its msgpack is a hundred times
        # faster.
        if type(sent) in (dict, list) and _pack_alike(sent, read):
            return {}
        if isinstance(sent, dict):
            return self._maps(sent, read) if isinstance(read, dict) else {}
        if isinstance(sent, _COLLECTIONS) and isinstance(read, _COLLECTIONS):
            return self._collections(sent, read)
        return {} if self._is_same_leaf(sent, read) else self._differs(sent, read)

    def _is_same_leaf(self, sent: Any, read: Any) -> bool:
        if isinstance(sent, Iterator):
            # Building the plain form has exhausted the iterator, so no other form of the value can
            # contain the iterator's items.
            return self._has_class is None
        is_converted = type(sent) is not type(read) and _is_converted(sent, read)
        return sent is read or is_converted or _is_equal(sent, read)

    def _may_become(self, sent: Any, read: Any) -> bool:
        if self._has_class is None or is_record(sent) or not self._has_class(sent):
            return False
        if isinstance(sent, dict) and not isinstance(read, dict) and not is_record(read):
            return False
        return is_kept(sent) or isinstance(sent, type(read))

    def _records(self, sent: Any, read: Any) -> FieldsSet:
        ours = fields_of(sent)
        theirs = fields_of(read)
        if ours.keys() != theirs.keys():
            # A declared field that `model_construct` has left out may get its default.
            declared = field_names(type(sent)) or ()  # type: ignore[arg-type]
            for name in sorted(ours.keys() ^ theirs.keys()):
                if name in ours or name not in declared:
                    difference = Difference(
                        (*self._path, name), ours.pop(name, None), theirs.get(name)
                    )
                    self.differences.append(difference)
        found = self._parts((name, name, part, theirs[name]) for name, part in ours.items())
        if isinstance(sent, BaseModel):
            was_set = sent.__pydantic_fields_set__
            is_set = read.__pydantic_fields_set__
            if was_set != is_set:
                found[None] = [sorted(is_set - was_set), sorted((was_set - is_set) & ours.keys())]
        else:
            self._attributes(sent, read)
        return found

    def _attributes(self, sent: Any, read: Any) -> None:
        """Compare the data that a dataclass keeps beside its fields."""
        for name, part in _attributes_of(sent).items():
            # A missing attribute raises an error when it is used, so it cannot be mistaken.
            if _is_own_attribute(type(sent), name, part) and hasattr(read, name):
                read_part = getattr(read, name)
                if not _is_computed(read, name) and not _have_same_content(part, read_part):
                    difference = Difference(
                        (*self._path, name), _content(part), _content(read_part), is_attribute=True
                    )
                    self.differences.append(difference)

    def _maps(self, sent: dict[Any, Any], read: dict[Any, Any]) -> FieldsSet:
        if len(sent) != len(read):
            return self._differs(sent, read)
        # A `TypedDict` comes back in the order of its declaration.
        keys = {key: key for key in sent}
        ours = [keys[key] for key in read] if keys.keys() == read.keys() else list(sent)
        self._parts((0, own, own, other) for own, other in zip(ours, read, strict=True))
        pairs = enumerate(zip(ours, read.values(), strict=True))
        return self._parts((position, key, sent[key], part) for position, (key, part) in pairs)

    def _collections(self, sent: Any, read: Any) -> FieldsSet:
        if len(sent) != len(read):
            return self._differs(sent, read)
        if isinstance(sent, set | frozenset) or isinstance(read, set | frozenset):
            sent = _sorted(sent)
            read = _sorted(read)
        positions = range(len(sent))
        return self._parts(zip(positions, positions, sent, read, strict=True))

    def _parts(self, parts: Iterable[tuple[str | int, Any, Any, Any]]) -> FieldsSet:
        """Compare pairs of parts. Each pair has a key for `FieldsSet` and a name for messages."""
        found: FieldsSet = {}
        for key, name, sent, read in parts:
            kind = type(sent)
            if kind in SCALARS and kind is type(read) and sent == read:
                continue
            self._path.append(name)
            if below := self._compare(sent, read):
                found[key] = below
            self._path.pop()
        return found

    def _differs(self, sent: Any, read: Any) -> FieldsSet:
        self.differences.append(Difference(tuple(self._path), sent, read))
        return {}


def restore_fields_set(value: Any, tree: FieldsSet) -> None:
    """Restore the original `model_fields_set` of the models in a value that was just read."""
    if is_record(value):
        parts: Mapping[Any, Any] = fields_of(value)
    elif isinstance(value, set | frozenset):
        parts = dict(enumerate(_sorted(value)))
    elif isinstance(value, (dict, *_COLLECTIONS)):
        parts = dict(enumerate(value.values() if isinstance(value, dict) else value))
    else:
        # The model has changed since the value was stored.
        return
    for key, below in tree.items():
        if key is None and isinstance(value, BaseModel):
            removed, added = below
            names = value.__pydantic_fields_set__.difference(removed) | (parts.keys() & added)
            object.__setattr__(value, "__pydantic_fields_set__", names)
        elif key in parts:
            restore_fields_set(parts[key], below)


def records_in(value: Any) -> Iterator[Any]:
    """Yield the models and dataclasses in a value, in the same order in every process."""
    if is_record(value):
        yield value
        value = fields_of(value)
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, _COLLECTIONS):
        parts = _sorted(value) if isinstance(value, set | frozenset) else value
        for part in parts:
            yield from records_in(part)


def is_record(value: Any) -> bool:
    """Whether a value is an instance of a model or of a dataclass."""
    return field_names(type(value)) is not None  # type: ignore[arg-type]


def fields_of(record: Any) -> dict[str, Any]:
    """The fields of a model or dataclass, with extra fields and without excluded ones."""
    names = field_names(type(record)) or ()  # type: ignore[arg-type]
    if not isinstance(record, BaseModel):
        return {name: getattr(record, name) for name in names if hasattr(record, name)}
    content = record.__dict__
    found = {name: content[name] for name in names if name in content}
    return found | extra if (extra := record.__pydantic_extra__) else found


@cache
def field_names(kind: type) -> tuple[str, ...] | None:
    """Return the non-excluded fields of a model or dataclass, or None for any other class."""
    if issubclass(kind, BaseModel):
        return tuple(name for name, field in kind.model_fields.items() if not field.exclude)
    return tuple(field.name for field in fields(kind)) if is_dataclass(kind) else None


def _is_own_attribute(kind: type, name: str, value: Any) -> bool:
    # An ORM adds a descriptor for each column that the class has chosen not to declare.
    member = getattr_static(kind, name, None)
    is_managed = isdatadescriptor(member) and not ismemberdescriptor(member)
    if is_managed or name in (field_names(kind) or ()):
        return False
    # A private attribute may be a cache or an ORM's state, unless it is data from an InitVar.
    return not name.startswith("_") or (
        _has_init_var(kind) and (is_kept(value) or is_record(value))
    )


@cache
def _has_init_var(kind: type) -> bool:
    names = set(field_names(kind) or ())
    # The signature of a pydantic dataclass has the aliases of its fields.
    for name, field in getattr(kind, "__pydantic_fields__", {}).items():
        if name in names:
            names |= {field.alias, str(field.validation_alias)}
    return not signature_of(kind).parameters.keys() <= names


def _attributes_of(value: Any) -> dict[str, Any]:
    """Return an object's attributes, including those in slots."""
    state: Any = object.__getstate__(value)
    attributes, slots = state if isinstance(state, tuple) else (state, {})
    return {**(attributes or {}), **slots}


def _is_computed(record: Any, name: str) -> bool:
    """Whether a record that was rebuilt from its fields has computed this attribute by itself.

    The sender's value may then be stale, or random. An `InitVar` could have influenced any value.
    """
    return not _has_init_var(type(record)) and name in _attributes_of(record)  # type: ignore[arg-type]


def _have_same_content(first: Any, second: Any) -> bool:
    if first is second:
        return True
    first = _content(first)
    second = _content(second)
    # NaN equals itself only as text.
    return bool(first == second) or repr(first) == repr(second)


def _content(value: Any, levels: int = _OBJECT_LEVELS) -> Any:
    """Return a value's plain data, or else that of its parts; None for something like a lock."""
    if not levels or isinstance(value, Iterator):
        return None
    with suppress(TypeError, ValueError, OverflowError, RecursionError):
        return to_plain(value)
    if isinstance(value, list | tuple | deque):
        return [_content(part, levels - 1) for part in value]
    with suppress(Exception):
        parts = value if isinstance(value, dict) else _attributes_of(value)
        return {key: _content(part, levels - 1) for key, part in parts.items()}
    return None


def _sorted(items: Iterable[Any]) -> list[Any]:
    # Sort by class too, since members such as a charge and a refund can have the same plain form.
    return sorted(items, key=lambda item: (encode_in_order(item), type(item).__name__))


def _pack_alike(sent: Any, read: Any) -> bool:
    packed = packed_natively(sent)
    return bool(packed) and packed == packed_natively(read)


def _is_equal(sent: Any, read: Any) -> bool:
    if isinstance(sent, datetime | time) and isinstance(read, datetime | time):
        # Compare the text, because `==` ignores the UTC offset. `==` is also false for a time in
        # the repeated hour at the end of daylight saving time.
        return sent.isoformat() == read.isoformat()
    if isinstance(sent, Decimal | float) and type(sent) is type(read):
        # Comparing the text distinguishes 1.50 from 1.5, and treats NaN as equal to itself.
        return str(sent) == str(read)
    if hasattr(sent, "tolist") and hasattr(read, "tolist"):
        return repr(sent.tolist()) == repr(read.tolist())
    has_equality = any("__eq__" in vars(base) for base in type(sent).__mro__[:-1])
    if not has_equality and not isinstance(sent, Enum | type):
        return type(sent) is type(read) and not (
            Comparison(sent.__getstate__(), read.__getstate__()).differences
        )
    return bool(sent == read)


def _is_converted(sent: Any, read: Any) -> bool:
    """Whether a validator only converted a value to its declared type, such as text to an enum."""
    if isinstance(sent, str | bytes) and type(read) not in SCALARS:
        # The value was parsed from text, like a URL, a time or a secret.
        return True
    if isinstance(read, timedelta) and isinstance(sent, int | float):
        return read.total_seconds() == sent
    with suppress(TypeError, ValueError, OverflowError):
        return bool(to_plain(sent) == to_plain(read) or str(sent) == str(read))
    return False


_COLLECTIONS = (list, tuple, set, frozenset, deque)
