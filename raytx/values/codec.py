"""The single path by which inputs, requests, results, events and other values are stored.

A value is stored in its plain form. Unless the value's type is known to be plain, the value is read
back and the copy is compared with the original. If the copy differs, notes are added until the two
match. If no notes make them match, the value is refused.

The plain form is msgpack with models as maps by field name. Callers and operators see it, and
fingerprints are computed from it, so it must never change between releases. Only the code that
builds a model reads the notes: types, class names, the output of serializers and the unset fields.

A validator that changes its value at every run, such as one that adds tax, needs a serializer that
undoes the change. If a model accepts only its serializers' output, that output is its plain form.
"""

import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import is_dataclass
from datetime import datetime
from enum import Enum
from functools import cache, cached_property, partial
from itertools import product
from operator import itemgetter
from typing import Any, Final

from ormsgpack import OPT_PASSTHROUGH_TUPLE, packb
from pydantic import BaseModel, PydanticUserError, RootModel, ValidationError
from pydantic_core import PydanticCustomError

from raytx.limits import NESTING_MAX, clipped
from raytx.values.boxes import boxed
from raytx.values.class_names import SCRIPT_NAMES, classes_named, is_same_module, stored_name
from raytx.values.comparison import (
    Comparison,
    field_names,
    is_record,
    records_in,
    restore_fields_set,
)
from raytx.values.named_tuples import ARGUMENTS, Layouts, layouts_of, moved_fields
from raytx.values.notes import (
    Notes,
    TypedForm,
    notes_of,
    patch_between,
    patched,
    replaced,
    unset_names,
    with_notes,
    without_notes,
)
from raytx.values.plain import (
    SCALARS,
    decode_plain,
    encode_in_order,
    encode_plain,
    field_name,
    in_order,
    parts_of,
    plain_fields,
    plain_result,
    to_plain,
)
from raytx.values.readers import describe, encoded_reader, input_reader, stored_reader
from raytx.values.schemas import (
    classes_in,
    has_type,
    is_open,
    is_plain,
    is_plain_in_json,
    why_unreadable,
)
from raytx.values.value_types import (
    BEGINS_EXACT,
    NATIVE_ONLY,
    Instance,
    Secret,
    is_kept,
    join_notes,
    packed_natively,
    split_notes,
)

__all__ = [
    "Codec",
    "codec_of",
    "decode_data",
    "decode_plain",
    "describe",
    "encode_data",
    "encode_plain",
    "encode_request",
    "encoded_reader",
    "field_name",
    "input_reader",
    "parts_of",
    "plain_result",
    "stored_reader",
    "to_plain",
    "why_unreadable",
]

_NATIVE_AND_TUPLES: Final = NATIVE_ONLY & ~OPT_PASSTHROUGH_TUPLE
# The combinations of serializers to try, in order: no serializers, only the serializers of fields
# with a validator, and all serializers.
_USES_OF_SERIALIZERS: Final = ((False, False), (True, False), (True, True))
# How many combinations of unset fields a codec remembers. A default factory may produce any number.
_DEFAULTS_MAX: Final = 64
_READ_BACK_UNCHANGED: Final = (str, int, bool)
_TOO_DEEP: Final = f"the value is nested deeper than {NESTING_MAX} levels"


class Codec:
    """Stores values of one type, which is a model or any other annotation that pydantic knows.

    Raises:
        PydanticUserError: pydantic does not know the annotation.
    """

    def __init__(self, annotation: Any) -> None:
        self.annotation = annotation
        self._is_model = isinstance(annotation, type) and issubclass(annotation, BaseModel)
        root: Any = RootModel
        self.model: type[BaseModel] = annotation if self._is_model else root[annotation]
        self.is_plain = is_plain(self.model)
        self.is_open = is_open(self.model)
        self.classes = classes_in(self.model)
        self.layouts = layouts_of(self.model)
        self._read_new = encoded_reader(self.model)
        self._read_stored = stored_reader(self.model)
        self.tells_members_apart = self.is_open and len(self.classes) > 1 and self._has("union")
        # The notes that a search has found for a plain model, by the model's unset fields and their
        # values. A model that leaves the same defaults in place needs the same notes.
        self._notes_by_defaults: dict[bytes, bytes] = {}
        # The payload of a handler's most common result, once a search has found it.
        self._none_result = b""

    def encode(
        self, value: Any, *, is_result: bool = False, sorts_numbers: bool = False
    ) -> tuple[bytes, Any]:
        """Return a value's payload, and the copy of the value that `decode` builds from it.

        Args:
            value: an instance of the type.
            is_result: whether the plain form is displayed rather than fingerprinted. If true, the
                plain form contains the serializers' output when validation needs that output, and
                `decode_with_types` keeps the value's types.
            sorts_numbers: see `encode_in_order`.

        Raises:
            ValueError: the value cannot be stored, or would be read back changed; the message names
                the field.
        """
        if self.is_plain and (payload := self.shortcut(value)):
            try:
                return payload, self._read_stored(decode_plain(payload))
            except ValidationError as error:
                raise ValueError(f"it could not be read back: {describe(error)}") from None
        if is_result and type(value) is self.model and _holds_none(value):
            return self._encode_none(value)
        plain, defaults = self._split_defaults(value)
        if (notes := self._notes_by_defaults.get(defaults)) is not None:
            with suppress(ValidationError):
                payload = join_notes(plain, notes)
                return payload, self.decode(payload)
        found = self._search(value, is_result=is_result, sorts_numbers=sorts_numbers)
        if plain and len(self._notes_by_defaults) < _DEFAULTS_MAX:
            stored, notes = split_notes(found[0])
            if stored == plain and unset_names(found[0]) is not None:
                self._notes_by_defaults[defaults] = notes
        return found

    def _encode_none(self, value: Any) -> tuple[bytes, Any]:
        if not self._none_result:
            self._none_result, _ = self._search(value, is_result=True, sorts_numbers=False)
        return self._none_result, self.decode(self._none_result)

    def _split_defaults(self, value: Any) -> tuple[bytes, bytes]:
        """Encode a plain model, and separately its unset fields; return b"" twice if that fails."""
        if self.is_plain and type(value) is self.model and self._is_model:
            content = plain_fields(value)
            given = value.__pydantic_fields_set__
            if (
                type(content) is dict
                and given < content.keys()
                and (plain := self.shortcut(content))
            ):
                return plain, self.shortcut(
                    {name: content[name] for name in content if name not in given}
                )
        return b"", b""

    def _search(self, value: Any, *, is_result: bool, sorts_numbers: bool) -> tuple[bytes, Any]:
        encode = partial(encode_in_order, sorts_numbers=sorts_numbers)
        shows_types = is_result and self._has_several_types
        try:
            search = _Search(self, value, encode)
            found = search.run(shows_types=shows_types)
            if is_result and search.needs_serializers:
                # Store the serializers' output, because a request builder may pass the plain data
                # on to a model of the same type.
                with suppress(ValueError):
                    search = _Search(self, value, lambda _: encode(self.dump(value)))
                    return search.run(shows_types=shows_types)
        except RecursionError:
            raise ValueError(_TOO_DEEP) from None
        return found

    def encode_validated(self, value: BaseModel, data: Any) -> bytes:
        """Like `encode`, for a model that has just been validated from this data."""
        if type(data) is dict and not (self.is_open or self.layouts):
            # If validation changed nothing, reading the value back would only repeat that
            # validation.
            try:
                if packb(data, None, NATIVE_ONLY) == (payload := encode_plain(value)):
                    return payload
            except TypeError, ValueError, OverflowError:
                pass
        return self.encode(value)[0]

    def encode_returned(self, value: Any) -> bytes:
        """Like `encode`, but also accepts a different model with the declared model's fields."""
        is_bare_scalar = type(value) is self.annotation and type(value) in _READ_BACK_UNCHANGED
        if is_bare_scalar and (payload := self.shortcut(value)):
            return payload
        try:
            return self.encode(value, is_result=True)[0]
        except ValueError:
            if self._is_model and isinstance(value, self.model):
                raise
            payload = encode_data(value, layouts=self.layouts)
            found = Comparison(value, self.decode(payload), lambda _: True).differences
            if all(
                is_record(difference.sent) and not self.declares(type(difference.sent))
                for difference in found
            ):
                return payload
            raise

    def encode_shown(self, value: Any) -> bytes:
        """Encode a value without reading it back, because callers get it as plain data or JSON."""
        if self.is_plain and (payload := self.shortcut(value)):
            return payload
        if not is_plain_in_json(self.model):
            with suppress(ValueError):
                return self.encode(value)[0]
        return encode_in_order(value)

    def shortcut(self, value: Any) -> bytes:
        """Quickly encode a value if `is_open` is false; return b"" if the value may need notes."""
        try:
            return packb(value, self._whole_fields, _NATIVE_AND_TUPLES)
        except TypeError:
            return b""

    def decode(self, payload: bytes, *, is_new: bool = False) -> Any:
        """Decode a payload; raises `ValidationError` if it does not fit the type.

        Validation rules that compare with the current time apply only if `is_new` is true, which
        means that the value has not been accepted before.
        """
        validate = self._read_new if is_new else self._read_stored
        if not payload.startswith(BEGINS_EXACT):
            value: Any = validate(decode_plain(payload))
            return value if self._is_model else value.root
        if self.is_plain and self._is_model and (unset := unset_names(payload)) is not None:
            value = validate(decode_plain(without_notes(payload)))
            value.__pydantic_fields_set__.difference_update(unset)
            return value
        value = _Reading(self, validate, is_new=is_new).read(payload)
        return value if self._is_model else value.root

    def decode_from(self, plain: Any, payload: bytes) -> Any:
        """Like `decode` for a model, when the caller has already unpacked the payload."""
        return (
            self.decode(payload) if payload.startswith(BEGINS_EXACT) else self._read_stored(plain)
        )

    def declares(self, kind: type) -> bool:
        """Whether the type declares this class anywhere."""
        return any(base in self.classes for base in kind.__mro__)

    def dump(self, value: Any) -> Any:
        """Run the type's serializers on a value."""
        model = value if self._is_model else self.model.model_construct(value)
        return model.model_dump(by_alias=False, round_trip=True, warnings=False)

    def members_note(self, value: Any) -> str | None:
        """Return `Notes.members` for a value."""
        if not self._twins:
            return None
        return " ".join(
            type(record).__name__ for record in records_in(value) if type(record) in self._twins
        )

    @cached_property
    def script_enums(self) -> dict[str, type[Enum]]:
        """The declared enums that a script has defined, by name."""
        own = (cls for cls in self.classes if cls.__module__ in SCRIPT_NAMES)
        return {cls.__qualname__: cls for cls in own if issubclass(cls, Enum)}

    @cached_property
    def _twins(self) -> frozenset[type]:
        """The declared classes that may share a plain form with another member of a union."""
        names = {cls: field_names(cls) for cls in self.classes if self.tells_members_apart}
        records = {cls: frozenset(found) for cls, found in names.items() if found is not None}
        counts = Counter(records.values())
        return frozenset(cls for cls, found in records.items() if counts[found] > 1)

    @cached_property
    def _has_several_types(self) -> bool:
        return self._is_model and self._has("any", "union", "is-instance")

    @cached_property
    def _plain_classes(self) -> frozenset[type]:
        return frozenset(
            cls for cls in self.classes if issubclass(cls, BaseModel) and is_plain(cls)
        )

    def _has(self, *types: str) -> bool:
        return has_type(self.model, *types)

    def _whole_fields(self, value: Any) -> Any:
        """Return the fields of a declared, plain model, or raise TypeError unless all are set."""
        if type(value) in self._plain_classes:
            content = plain_fields(value)
            if content.keys() == value.__pydantic_fields_set__:
                return content
        raise TypeError


def codec_of(annotation: Any) -> Codec:
    """Return the codec of a type; the codecs of classes are cached."""
    # Other annotations are not cached, because different ones can compare equal, such as `int |
    # str` and `str | int`.
    return _codec_of_class(annotation) if isinstance(annotation, type) else Codec(annotation)


def encode_request(request: Any, targets: Collection[Codec]) -> bytes:
    """Encode a request, given as a model or as data, for a handler with one of these models.

    Raises:
        ValueError: the request cannot be stored, or a model in the request would arrive changed.
    """
    if len(targets) != 1:
        return encode_data(request)
    (target,) = targets
    layouts = target.layouts
    if ARGUMENTS in layouts and not isinstance(request, tuple):
        # Only a tuple stands for several arguments.
        layouts = layouts | {ARGUMENTS: layouts[ARGUMENTS][:1]}
    if not target.is_open and (payload := target.shortcut(request)):
        return with_notes(payload, Notes(layouts=layouts)) if layouts else payload
    request = boxed(target.model, request)
    if type(request) is target.model:
        return target.encode(request)[0]
    return encode_data(request, keeps_types=target.is_open, layouts=layouts)


def encode_data(data: Any, *, keeps_types: bool = True, layouts: Layouts | None = None) -> bytes:
    """Encode unvalidated data so that the receiver, which validates it, gets the same objects.

    Args:
        data: anything, including models of any class.
        keeps_types: False if the receiver treats a value and its plain form the same.
        layouts: the named tuples of the receiver's model, if that is known.

    Raises:
        ValueError: the data cannot be stored, or a model in the data would arrive changed.
    """
    try:
        plain = encode_in_order(data)
        if packed_natively(data) or not (
            keeps_types or any(is_record(part) for _, part in parts_of(data))
        ):
            return with_notes(plain, Notes(layouts=layouts)) if layouts else plain
        form = TypedForm(lambda part: _instance(part, ()) if _needs_name(part) else None)
        patch = patch_between(decode_plain(plain), form.of(data))
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    except (TypeError, OverflowError, UnicodeError) as error:
        raise _not_stored(error) from None
    return with_notes(plain, Notes(patch=patch, is_unchecked=True, layouts=layouts or {}))


def decode_data(payload: bytes, model: type[BaseModel]) -> Any:
    """Rebuild the data that `encode_data` was given, for validation as this model.

    An instance of a class that this process lacks becomes plain data. If that instance is the
    whole value, it is read as `model`, by its field names.

    Raises:
        ValidationError: an instance does not fit this process's version of its class.
    """
    notes = notes_of(payload)
    declared = codec_of(model).classes
    whole = notes.patch[0] if type(notes.patch) is list else None

    def build(instance: Instance) -> Any:
        kind = _class_of(instance, declared)
        if instance is whole and kind is None:
            kind = model
        if kind is None:
            content = instance.payload
            return patched(decode_plain(content), notes_of(content).patch, build)
        return codec_of(kind).decode(instance.payload, is_new=True)

    return patched(decode_plain(payload), notes.patch, build)


class _Search:
    """Searches for a payload that reads back as the value, trying the simplest payloads first."""

    def __init__(self, codec: Codec, value: Any, encode: Callable[[Any], bytes]) -> None:
        self._codec = codec
        self._value = value
        self.needs_serializers = False
        self._plain = self._plain_form(encode)
        self._notes = Notes(layouts=codec.layouts)
        # The (rank, reason) of each failed payload. Fewer differences rank first, and errors last.
        self._problems: list[tuple[int, str]] = []
        # The classes whose instances are stored with their names.
        self._named: set[type] = set()
        # Maps the `id` of each part of the value to its `Instance`. The part is stored too, so that
        # its id is not reused.
        self._instances: dict[int, tuple[Any, Instance | ValueError | None]] = {}

    def run(self, *, shows_types: bool) -> tuple[bytes, Any]:
        found = self._compare(lambda: self._plain, has_types=False)
        self._notes.members = self._codec.members_note(self._value)
        is_same = found is not None and not found.differences
        if not is_same or (shows_types and not packed_natively(self._codec.dump(self._value))):
            self._notes.shows_types = shows_types
            differences = found.differences if found else ()
            self._name(difference.sent for difference in differences)
            if typed := self._with_patch():
                found = typed
            elif is_same:
                self._notes.patch = None
            else:
                # Among equally ranked attempts, prefer an attempt that kept the value's types,
                # because its error is closer to the cause.
                attempts = [*self._problems[1:], *self._problems[:1]]
                _, problem = min(attempts, key=itemgetter(0))
                raise ValueError(problem)
        assert found is not None
        self._notes.fields_set = found.fields_set
        if found.fields_set:
            restore_fields_set(found.read, found.fields_set)
        return with_notes(self._plain, self._notes), found.read

    def _plain_form(self, encode: Callable[[Any], bytes]) -> bytes:
        try:
            return encode(self._value)
        except (TypeError, ValueError, OverflowError) as error:
            if not any(isinstance(part, Iterator) for _, part in parts_of(self._value)):
                # An app's class may be writable only by its own serializer.
                with suppress(Exception):
                    return encode(self._codec.dump(self._value))
                # pydantic cannot dump a set of models.
                with suppress(TypeError, ValueError, OverflowError):
                    return encode(to_plain(TypedForm(lambda _: None).of(self._value)))
            raise _not_stored(error) from None

    def _with_patch(self) -> Comparison | None:
        """Store as few class names as possible, because a class cannot be renamed once stored."""
        found = self._with_any_form()
        if found is None and self._name(part for _, part in parts_of(self._value)):
            return self._with_any_form()
        return found

    def _with_any_form(self) -> Comparison | None:
        for omits_unset, (dumps, dumps_all) in product((False, True), _USES_OF_SERIALIZERS):
            form = TypedForm(self._instance_of, dumps_all=dumps_all, omits_unset=omits_unset)
            while found := self._compare(partial(self._patched, form, dumps=dumps), has_types=True):
                if not found.differences:
                    self.needs_serializers = dumps
                    return found
                if not self._name(difference.sent for difference in found.differences):
                    break
        return None

    def _patched(self, form: TypedForm, *, dumps: bool) -> bytes:
        value = self._value
        typed = form.of_dump(value, self._codec.dump(value)) if dumps else form.of(value)
        self._notes.patch = patch_between(decode_plain(self._plain), typed)
        return with_notes(self._plain, self._notes)

    def _compare(self, payload: Callable[[], bytes], *, has_types: bool) -> Comparison | None:
        """Read a payload back and compare it with the value; return None if reading fails."""
        try:
            read = self._codec.decode(payload())
            found = Comparison(self._value, read, self._has_class if has_types else None)
        except ValidationError as error:
            problem = describe(error) + why_unreadable(self._codec.model, "; ")
            self._problems.append((sys.maxsize - 1, f"it could not be read back: {problem}"))
        except RecursionError:
            raise
        except Exception as error:  # noqa: BLE001 - the app's validators may raise anything
            problem = f"it could not be read back: {type(error).__name__}: {clipped(str(error))}"
            self._problems.append((sys.maxsize, problem))
        else:
            if found.differences:
                self._problems.append((len(found.differences), found.differences[0].describe()))
            return found
        return None

    def _name(self, parts: Iterable[Any]) -> bool:
        """Store the classes of these parts from now on; return whether any class is new."""
        new = {type(part) for part in parts if self._can_name(part)} - self._named
        self._named |= new
        return bool(new)

    def _has_class(self, part: Any) -> bool:
        """Whether the payload already records a part's class as fully as possible."""
        return type(part) in self._named or not _needs_name(part)

    def _can_name(self, part: Any) -> bool:
        is_root = part is self._value and type(part) is self._codec.annotation
        return not is_root and _needs_name(part)

    def _instance_of(self, part: Any) -> Instance | None:
        if type(part) not in self._named or not self._can_name(part):
            return None
        if id(part) not in self._instances:
            try:
                self._instances[id(part)] = part, _instance(part, self._codec.classes)
            except ValueError as error:
                # Cache the error, because retrying for each form would take exponential time in
                # nested models.
                self._instances[id(part)] = part, error
        _, found = self._instances[id(part)]
        if isinstance(found, ValueError):
            raise found
        return found


class _Reading:
    """Reads one payload with its notes."""

    def __init__(self, codec: Codec, validate: Callable[[Any], Any], *, is_new: bool) -> None:
        self._codec = codec
        self._validate = validate
        self._is_new = is_new
        self._is_unchecked = False
        # Maps the id of each value built from an `Instance` to that value and instance.
        self._built: dict[int, tuple[Any, Instance]] = {}

    def read(self, payload: bytes) -> Any:
        notes = self._notes_of(payload)
        if notes.layouts:
            for problem in moved_fields(notes.layouts, self._codec.layouts):
                raise self._error(problem)
        self._is_unchecked = notes.is_unchecked
        data = self._data_of(payload, notes)
        if isinstance(data, self._codec.model):
            return data
        if notes.is_unchecked:
            return self._validate_unchecked(data)
        value = self._validate(data)
        if notes.fields_set:
            is_wrapped = self._codec.model is not self._codec.annotation
            with self._checking_notes():
                restore_fields_set(value.root if is_wrapped else value, notes.fields_set)
        return value

    def _validate_unchecked(self, data: Any) -> Any:
        """Validate the sender's objects, using the plain form of any object that is refused.

        For example, a `str` field accepts a UUID as text, and a model accepts the fields of another
        model.
        """
        expected: set[type] = set()
        while True:
            try:
                value = self._validate(_copied(data))
            except Exception as error:
                typed = _typed_parts(data)
                errors = error.errors() if isinstance(error, ValidationError) else ()
                refused = typed.keys() & {id(error["input"]) for error in errors}
                if not typed:
                    raise
                if not refused and self._codec.tells_members_apart:
                    expected |= {type(part) for part in typed.values() if is_record(part)}
                data = self._flattened(data, refused or typed.keys())
                continue
            if refused := _converted_sets(data, value):
                data = self._flattened(data, refused)
                continue
            expected = expected.intersection(self._codec.classes)
            if expected and (lost := expected - {type(part) for _, part in parts_of(value)}):
                raise self._error(
                    f"a nested {lost.pop().__name__} would arrive as a different class: send a "
                    f"{self._codec.model.__name__} object instead of plain data around it"
                )
            return value

    def _flattened(self, data: Any, ids: Collection[int]) -> Any:
        def flatten(part: Any) -> Any:
            if id(part) not in ids:
                return part
            if id(part) in self._built:
                _, built = self._built[id(part)]
                return self._content(built)
            if isinstance(part, set | frozenset):
                return in_order(part)
            return list(part) if isinstance(part, tuple) else to_plain(part)

        return replaced(data, flatten)

    def _data_of(self, payload: bytes, notes: Notes) -> Any:
        with self._checking_notes():
            data = patched(decode_plain(payload), notes.patch, self._build)
        return replaced(data, self._own_member) if self._codec.script_enums else data

    def _own_member(self, part: Any) -> Any:
        """Convert a member of a script's enum to the copy of that enum that the type declares."""
        kind = type(part)
        own = self._codec.script_enums.get(kind.__qualname__)
        if own is None or not is_same_module(own.__module__, kind.__module__):
            return part
        return own(part.value)

    @contextmanager
    def _checking_notes(self) -> Iterator[None]:
        try:
            yield
        except (LookupError, TypeError, AttributeError) as error:
            raise self._error(f"its stored type notes do not match its data: {error!r}") from None

    def _build(self, instance: Instance) -> Any:
        kind = _class_of(instance, self._codec.classes)
        is_declared = kind is not None and self._codec.declares(kind)
        if kind is None and instance.is_required and not self._is_unchecked:
            raise self._error(
                f"it contains an instance of {instance.module}.{instance.name}, but this process "
                "has no such class: define the class in a module that the app imports"
            )
        if kind is None or (self._is_unchecked and not is_declared and not self._codec.is_open):
            return self._content(instance)
        try:
            value = codec_of(kind).decode(instance.payload, is_new=self._is_new and is_declared)
        except ValidationError:
            if is_declared or not self._is_unchecked:
                raise
            # The class has changed since the value was stored, but the reader's own model may still
            # accept the content.
            return self._content(instance)
        self._built[id(value)] = value, instance
        return value

    def _content(self, instance: Instance) -> Any:
        return self._data_of(instance.payload, self._notes_of(instance.payload))

    def _notes_of(self, payload: bytes) -> Notes:
        try:
            return notes_of(payload)
        except ValueError as error:
            raise self._error(str(error)) from None

    def _error(self, problem: str) -> ValidationError:
        kind = PydanticCustomError("not_readable", "{problem}", {"problem": problem})
        return ValidationError.from_exception_data(
            self._codec.model.__name__, [{"type": kind, "loc": (), "input": None}]
        )


@cache
def _codec_of_class(kind: type) -> Codec:
    return Codec(kind)


def _not_stored(error: Exception) -> ValueError:
    return ValueError(f"{type(error).__name__}: {error}")


def _needs_name(part: Any) -> bool:
    """Whether a value's class would be lost, even though pydantic can instantiate it."""
    return not is_kept(part) and _has_codec(type(part))  # type: ignore[arg-type]


@cache
def _has_codec(kind: type) -> bool:
    try:
        return codec_of(kind).model.__pydantic_complete__
    except PydanticUserError, TypeError, NameError:
        return False


def _instance(part: Any, declared: Collection[type]) -> Instance | None:
    """Store a value with its class, or return None if that fails and the value is not a model."""
    kind = type(part)
    try:
        payload, _ = codec_of(kind).encode(part)
    except ValueError as error:
        if is_record(part):
            raise ValueError(f"{kind.__name__}: {error}") from None
        return None
    # A client may use a subclass that only adds methods. The deployment may lack that subclass, so
    # its base class must be acceptable too.
    is_like_base = kind not in declared and any(
        base in kind.__mro__
        and issubclass(base, BaseModel)
        and base.model_fields.keys() == kind.model_fields.keys()
        for base in declared
    )
    return Instance(stored_name(kind.__module__), kind.__qualname__, payload, not is_like_base)


def _class_of(instance: Instance, declared: Iterable[type]) -> type | None:
    """Find a class, preferring a declared class or its subclass if several have the name."""
    classes = list(declared)
    found = list(filter(_has_codec, classes_named(instance.module, instance.name)))
    for kind in found:
        if any(base in classes for base in kind.__mro__):
            return kind
    for kind in classes:
        if kind.__qualname__ == instance.name and is_same_module(kind.__module__, instance.module):
            return kind
        if issubclass(kind, BaseModel) or is_dataclass(kind):
            classes += kind.__subclasses__()
    return found[0] if found else None


def _copied(data: Any) -> Any:
    """Copy maps and lists, which a validator may modify; all other objects are shared."""
    if type(data) is dict:
        return {key: _copied(part) for key, part in data.items()}
    return [_copied(part) for part in data] if type(data) is list else data


def _typed_parts(data: Any) -> dict[int, Any]:
    """Return, by id, the parts of the data that conversion to plain data would change."""
    found: dict[int, Any] = {}

    def note(part: Any) -> Any:
        is_plain_data = type(part) in SCALARS or type(part) in (dict, list, bytes, *Secret)
        if not is_plain_data and not (isinstance(part, datetime) and part.tzinfo):
            found[id(part)] = part
        return part

    replaced(data, note)
    return found


def _converted_sets(data: Any, value: Any) -> set[int]:
    """The ids of the sets that validation has turned into lists in a process-specific order."""
    sets = [part for part in _typed_parts(data).values() if isinstance(part, set | frozenset)]
    kept = [
        part for _, part in parts_of(value if sets else None) if isinstance(part, set | frozenset)
    ]
    return {id(members) for members in sets if members not in kept}


def _holds_none(value: object) -> bool:
    return isinstance(value, RootModel) and value.root is None
