"""Finds the members of hand-written JSON that pydantic has converted to another type.

By default, pydantic reads `true` as the number 1, and a number as a date in 1970. An event or a
step's result cannot be corrected afterwards, so such a mistake must be refused first.
"""

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final, NamedTuple

from pydantic import BaseModel, RootModel, TypeAdapter, ValidationError

from raytx.app_code.user_code import fresh_context
from raytx.client.spelling import Location, spellings_of
from raytx.errors import invalid_input
from raytx.values.codec import field_name
from raytx.values.comparison import fields_of
from raytx.values.json_documents import read_model

# A subclass comes before its base.
_EXPECTED: Final[dict[type, str]] = {
    bool: "true or false",
    int: "a whole number, such as 12",
    float: "a number, such as 1.5",
    datetime: "a time, such as 2026-12-18T10:00:00Z",
    date: "a date, such as 2026-12-18",
    time: "a time of day, such as 10:00:00",
    timedelta: "a duration, such as P3DT12H",
}


class Conversion(NamedTuple):
    """A member whose value is not of the type that was written."""

    path: Location
    given: Any
    expected: str

    @property
    def field(self) -> str:
        return field_name(self.path)

    @property
    def is_of_boolean(self) -> bool:
        return isinstance(self.given, bool)

    def describe(self) -> str:
        """The message leaves the value out, because it may be secret."""
        written = {bool: "a boolean", str: "text"}.get(type(self.given), "a number")
        problem = f"expected {self.expected}, but got {written}"
        return f"{self.field}: {problem}" if self.path else problem


def conversions_in(model: type[BaseModel], document: Any) -> list[Conversion]:
    """Return the conversions in a parsed document, or none if the model refuses the document."""
    try:
        value = fresh_context().run(read_model, model, document)
    except Exception:  # noqa: BLE001 - also from the app's validators; the caller reports it later
        return []
    return list(_conversions(value, document, []))


def refuse_booleans(what: str, models: Sequence[type[BaseModel]], document: Any) -> None:
    """Raise E_INVALID_INPUT if each of the possible models converts a boolean to something else.

    Scripts may rely on the other conversions, such as that of a number in quotes.
    """
    found = [
        [one for one in conversions_in(model, document) if one.is_of_boolean] for model in models
    ]
    if found and all(found):
        raise invalid_input(f"{what}: {found[0][0].describe()}", found[0][0].field)


def _conversions(value: Any, given: Any, path: Location) -> Iterator[Conversion]:
    if isinstance(value, RootModel):
        yield from _conversions(value.root, given, path)
    elif isinstance(given, dict | list):
        for name, part in _parts(value, given):
            yield from _conversions(part, given[name], [*path, name])
    elif expected := _expected_instead(value.value if isinstance(value, Enum) else value, given):
        yield Conversion(path, given, expected)


def _parts(value: Any, given: dict[str, Any] | list[Any]) -> Iterator[tuple[Any, Any]]:
    """Pair each name or index in `given` with the part of `value` that was read from it."""
    if isinstance(given, list):
        yield from _items(value, given)
    elif isinstance(value, BaseModel):
        for name, field in type(value).model_fields.items():
            if written := next((one for one in spellings_of(name, field) if one in given), None):
                yield written, getattr(value, name)
    elif isinstance(value, dict) or is_dataclass(value):
        members = value if isinstance(value, dict) else fields_of(value)
        yield from ((str(key), part) for key, part in members.items() if str(key) in given)


def _items(value: Any, given: list[Any]) -> Iterator[tuple[int, Any]]:
    if isinstance(value, list | tuple) and len(value) == len(given):
        yield from enumerate(value)
    elif isinstance(value, set | frozenset):
        # A set has no order, but `True` finds the 1 that it has become.
        kept = {item: item for item in value}
        for index, member in enumerate(given):
            if isinstance(member, Hashable) and member in kept:
                yield index, kept[member]


def _expected_instead(value: Any, given: Any) -> str:
    kind = next((kind for kind in _EXPECTED if isinstance(value, kind)), None)
    if kind is None or _is_own_form(kind, given):
        return ""
    try:
        converted: Any = TypeAdapter(kind).validate_python(given)
    except ValidationError:
        # Only one of the app's own validators can have accepted this form.
        return ""
    # The second comparison finds a NaN.
    return _EXPECTED[kind] if converted == value or repr(converted) == repr(value) else ""


def _is_own_form(kind: type, given: Any) -> bool:
    if kind is bool or isinstance(given, bool):
        return kind is bool and isinstance(given, bool)
    if kind in (int, float):
        return isinstance(given, int | float | Decimal)
    # pydantic reads a text such as 20261218 as a Unix time.
    return isinstance(given, str) and not given.lstrip("+-").replace(".", "", 1).isdecimal()
