"""JSON input and output: parses documents, reads them into models, and writes models as JSON.

Anything that the JSON standard leaves undefined, such as a repeated member or NaN, is an error.
A parsed document keeps the exact digits of its numbers in special objects, so convert the document
with `read_model` or `exact_input`.

Bytes are written in base64, unless the model sets `ser_json_bytes`. The document of a `RootModel`
is its root value.
"""

from __future__ import annotations

import json
import math
import re
from base64 import b64encode
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from functools import cache, partial
from itertools import islice
from typing import Any, NoReturn

from pydantic import BaseModel
from pydantic_core import PydanticCustomError, SchemaSerializer, ValidationError, to_jsonable_python
from pydantic_core.core_schema import plain_serializer_function_ser_schema

from raytx.errors import DefiniteError, ErrorCode, invalid_input
from raytx.limits import ECHO_CHARS_MAX, clipped, is_deeper
from raytx.values.plain import field_name, parts_of
from raytx.values.readers import fail_fast_reader, input_reader
from raytx.values.redaction import REDACTED, is_secret_name
from raytx.values.schemas import NO_SCHEMAS, has_type, is_node, schema_of
from raytx.values.text_files import encoding_of
from raytx.values.value_types import INT_MAX, INT_MIN, Secret

DOCUMENT_CHARS_MAX = 64 * 1024 * 1024
# A parsed value takes up to a hundred times the memory of its text, and a list or object the most.
VALUES_MAX = 1_000_000
COLLECTIONS_MAX = 250_000
_SPACE = " \t\r\n"
_STRING = re.compile(r'"(?:[^"\\]++|\\.)*+"?')
# This is Python's own limit for integers, whose conversion takes quadratic time.
_NUMBER_CHARS_MAX = 4_300
# In a document with this many values or more, not all validation errors are collected.
_PARTS_LARGE = 1_000
# The mask that pydantic writes in JSON in place of a secret.
_MASK = "**********"
_AS_BASE64 = plain_serializer_function_ser_schema(
    lambda content: b64encode(content).decode(), when_used="json"
)


def read_document(data: bytes) -> Any:
    """Parse exactly one document in UTF-8, -16 or -32, or raise E_INVALID_INPUT or E_TOO_LARGE."""
    try:
        text = data.decode(encoding_of(data))
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise invalid_json(line, "it is not valid UTF-8: save the file as UTF-8") from None
    start = len(text) - len(text.lstrip(_SPACE))
    if start == len(text):
        raise invalid_json(1, "the input contains no JSON")
    value, end = parse_at(text, 1, start)
    if more := text[end:].lstrip(_SPACE):
        line = text.count("\n", 0, -len(more)) + 1
        raise invalid_json(line, f"there is extra text after the document: {more[0]!r}")
    return value


def parse_json(text: str, argument: str) -> Any:
    """Parse the value of a command's argument, which an error names."""
    try:
        return read_document(text.encode(errors="surrogateescape"))
    except DefiniteError as error:
        raise DefiniteError(error.code, f"{argument}: {error.message}") from None


def read_plain(data: bytes) -> Any:
    """Like `read_document`, but with ordinary floats, for settings that need no exact digits."""
    document = read_document(data)
    if is_deeper(document):
        raise invalid_json(1, "it is nested too deeply")
    return _with_floats(document, lambda part: isinstance(part, _Spelled | _Precise))


def read_model(model: type[BaseModel], document: Any) -> BaseModel:
    """Validate a parsed document as a model; `Decimal` and `int` fields get every digit."""
    return input_reader(model)(exact_input(model, document))


def exact_input(
    model: type[BaseModel], document: Any, read: Callable[[Any], BaseModel] | None = None
) -> Any:
    """Convert a parsed document to data that `read` (or `input_reader`) reads exactly.

    A `float` field rounds its number. An untyped field gets a float if a float can represent the
    number. Raises ValidationError if a number cannot be kept exactly or a large document is
    invalid. Other errors may be left for `read` to report.
    """
    is_large = any(islice(parts_of(document), _PARTS_LARGE, None))
    has_numbers = has_exact_numbers(document)
    if not is_large and not has_numbers:
        return document
    make_reader = fail_fast_reader if is_large else input_reader
    read = read or make_reader(model)
    try:
        # Pass a copy, because a validator may modify its argument.
        value = read(_with_floats(document, lambda _: False))
        # Typed fields convert the parser's number objects, so any remaining number objects are in
        # untyped fields.
        untyped = set()
        for path, part in parts_of(value if has_numbers else None):
            if _needs_care(part):
                _check_kept(model, path, part)
                untyped.add(id(part))
        return _with_floats(document, lambda part: id(part) in untyped) if untyped else document
    except RecursionError:
        raise _refusal(model, (), "it is nested too deeply") from None


def has_exact_numbers(document: Any) -> bool:
    """Return whether a parsed document has numbers that msgpack cannot represent exactly."""
    return any(_needs_care(part) for _, part in parts_of(document))


def with_shortest_numbers(data: Any) -> Any:
    """Shorten 19.90 to 19.9 in the result of `exact_input`; return None if nothing changes.

    Earlier releases shortened numbers in this way, so an idempotency key that they stored is bound
    to the shortened input.
    """
    if not any(type(part) is _Spelled for _, part in parts_of(data)):
        return None
    return _with_floats(data, lambda part: type(part) is _Spelled)


def json_form(value: BaseModel, *, reveal_secrets: bool = False, base64: bool = False) -> Any:
    """Return a model as JSON data, with its aliases, JSON serializers and `ser_json_*` settings.

    Sets are sorted, so equal models give equal JSON in every process. Secrets are redacted unless
    `reveal_secrets` is set. With `base64`, `bytes` are written as base64 unless their model
    specifies an encoding. Raises ValueError if a value has no JSON form.
    """
    source = value.model_dump(by_alias=True, warnings=False)
    return _merged(_dumped(value, base64=base64), source, _revealed if reveal_secrets else _hidden)


def redacted_form(value: BaseModel) -> Any:
    """Like `json_form`, but hides everything that `redact_declared` hides, even behind an alias."""
    source = value.model_dump(by_alias=False, warnings=False)
    return _merged(_dumped(value, base64=True), source, _redacted)


class _Spelled(float):
    """A number that a float represents exactly but prints differently, such as 19.90.

    pydantic makes a `Decimal` from the `str` of a float, so this class's `str` keeps the original
    digits. To validators, an instance is an ordinary float.
    """

    __slots__ = ("digits",)
    digits: str

    def __str__(self) -> str:
        return self.digits


class _Precise(Decimal):
    """A number that would lose precision as a float."""

    __slots__ = ()


def _number(digits: str, rounded: float) -> float | Decimal:
    # An `int` field receives a float's binary value, which differs from the printed digits for
    # numbers of 2**53 and above.
    as_int = rounded.is_integer() and INT_MIN <= rounded <= INT_MAX
    printed = repr(rounded)
    if printed == digits and not as_int:
        return rounded
    if rounded and Decimal(digits) != Decimal(int(rounded) if as_int else printed):
        return _Precise(digits)
    if printed == digits:
        return rounded
    spelled = _Spelled(rounded)
    spelled.digits = digits
    return spelled


def _needs_care(part: Any) -> bool:
    kind = type(part)
    return kind is _Spelled or kind is _Precise or (kind is int and not INT_MIN <= part <= INT_MAX)


def _check_kept(model: type[BaseModel], path: Any, number: Any) -> None:
    if isinstance(number, int):
        raise _refusal(model, path, "an integer must fit in 64 bits: declare a Decimal or a str")
    if isinstance(number, _Precise) and Decimal(repr(float(number))) != number:
        raise _refusal(
            model,
            path,
            "the number has more digits than a float can hold: declare a Decimal, or send a string",
        )


def _refusal(model: type[BaseModel], path: Any, problem: str) -> ValidationError:
    kind = PydanticCustomError("number_not_kept", "{problem}", {"problem": problem})
    return ValidationError.from_exception_data(
        model.__name__, [{"type": kind, "loc": tuple(path), "input": None}]
    )


def _with_floats(value: Any, is_chosen: Callable[[Any], bool]) -> Any:
    if isinstance(value, dict):
        return {name: _with_floats(member, is_chosen) for name, member in value.items()}
    if isinstance(value, list):
        return [_with_floats(item, is_chosen) for item in value]
    return float(value) if is_chosen(value) else value


def _dumped(value: BaseModel, *, base64: bool) -> Any:
    if base64 and has_type(type(value), "bytes"):
        return _base64_writer(type(value)).to_python(
            value, mode="json", by_alias=True, warnings=False
        )
    return value.model_dump(mode="json", by_alias=True, warnings=False)


@cache
def _base64_writer(model: type[BaseModel]) -> SchemaSerializer:
    """Build a serializer that writes bytes as base64, since pydantic's default needs UTF-8."""
    # pydantic's ready-made serializers for nested models would ignore the changed schema.
    return SchemaSerializer(_with_base64(schema_of(model)), _use_prebuilt=False)


def _with_base64(schema: Any, *, has_setting: bool = False) -> Any:
    if isinstance(schema, list | tuple):
        return type(schema)(_with_base64(part, has_setting=has_setting) for part in schema)
    if not isinstance(schema, dict):
        return schema
    kind = schema["type"] if is_node(schema) else ""
    if kind == "model":
        has_setting = "ser_json_bytes" in schema["cls"].model_config
    elif kind and "serialization" in schema:
        return schema
    if kind == "bytes" and not has_setting:
        return schema | {"serialization": _AS_BASE64}
    return {
        key: part if kind and key in NO_SCHEMAS else _with_base64(part, has_setting=has_setting)
        for key, part in schema.items()
    }


def _merged(form: Any, source: Any, finish: Callable[[Any, Any, str], Any], name: str = "") -> Any:
    """Walk a JSON dump alongside the Python dump, in which secrets and sets are recognizable."""
    if isinstance(form, dict):
        own = source if isinstance(source, dict) else {}
        # The keys differ if only one dump uses aliases, or if they are not strings.
        names = own if len(own) == len(form) and own.keys() != form.keys() else form
        form = {
            key: _merged(form[key], own.get(other), finish, str(other))
            for key, other in zip(form, names, strict=True)
        }
    elif isinstance(form, list):
        is_collection = isinstance(source, list | tuple | set | frozenset | deque)
        is_parallel = is_collection and len(source) == len(form)
        pairs = zip(form, source if is_parallel else [None] * len(form), strict=True)
        form = [_merged(item, other, finish) for item, other in pairs]
        if isinstance(source, set | frozenset):
            form.sort(key=repr)
    return finish(form, source, name)


def _revealed(form: Any, source: Any, _name: str) -> Any:
    is_masked = isinstance(source, Secret) and form == _MASK
    return to_jsonable_python(source.get_secret_value()) if is_masked else form


def _hidden(form: Any, source: Any, _name: str) -> Any:
    return REDACTED if isinstance(source, Secret) else form


def _redacted(form: Any, source: Any, name: str) -> Any:
    if isinstance(source, Secret) or (is_secret_name(name) and form not in ("", None)):
        return REDACTED
    return form


def parse_at(text: str, first_line: int, start: int) -> tuple[Any, int]:
    """Parse the document at `start` of a text that begins on `first_line`, and return its end."""
    line = first_line + text.count("\n", 0, start)
    check_size(text, line)
    try:
        return _DECODER.raw_decode(text, start)
    except json.JSONDecodeError as error:
        if error.pos >= len(text):
            problem = "not JSON: the value that begins here is incomplete: its end is missing"
        else:
            line = first_line + error.lineno - 1
            problem = f"not JSON: column {error.colno}: {_REMEDIES.get(error.msg, error.msg)}"
    except RecursionError:
        problem = "it is nested too deeply"
    except ValueError as error:
        problem = _with_member(text, start) or str(error)
    raise invalid_json(line, problem)


def _with_member(text: str, start: int) -> str:
    """Parse a refused document again, to describe its invalid value as `lines.0.price: ...`."""
    decoder = json.JSONDecoder(
        object_pairs_hook=partial(_value_or_error, _object),
        parse_constant=partial(_value_or_error, _constant),
        parse_float=partial(_value_or_error, _float),
    )
    with suppress(ValueError, RecursionError):
        for path, part in parts_of(decoder.raw_decode(text, start)[0]):
            if path and isinstance(part, ValueError):
                return f"{field_name(path)}: {part}"
    return ""


def _value_or_error(convert: Callable[[Any], Any], given: Any) -> Any:
    try:
        return convert(given)
    except ValueError as error:
        return error


def check_size(text: str, line: int) -> None:
    if len(text) > DOCUMENT_CHARS_MAX:
        raise invalid_json(
            line, f"a document has more than {DOCUMENT_CHARS_MAX} characters: split it"
        )
    if len(text) <= COLLECTIONS_MAX:
        return
    # A document with more strings than this has too many values anyway.
    structure = _STRING.sub("", text, count=2 * VALUES_MAX + 1)
    collections = structure.count("[") + structure.count("{")
    if collections > COLLECTIONS_MAX or structure.count(",") >= VALUES_MAX:
        raise DefiniteError(
            ErrorCode.TOO_LARGE,
            f"line {line}: a document may have at most {VALUES_MAX} values, and "
            f"{COLLECTIONS_MAX} lists and objects: split it",
        )


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) != len(pairs):
        ((twice, _),) = Counter(name for name, _ in pairs).most_common(1)
        raise ValueError(f'an object has "{clipped(twice, ECHO_CHARS_MAX)}" twice: remove one')
    return found


def _constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a JSON number: write null, or leave the member out")


def _float(digits: str) -> float | Decimal:
    value = float(digits)
    if len(digits) > _NUMBER_CHARS_MAX:
        problem = "long"
    elif math.isinf(value):
        problem = "large"
    elif not value and digits.lower().partition("e")[0].strip("-0."):
        problem = "small"
    else:
        return _number(digits, value)
    raise ValueError(f"{clipped(digits, ECHO_CHARS_MAX)} is too {problem} for a number")


_DECODER = json.JSONDecoder(object_pairs_hook=_object, parse_constant=_constant, parse_float=_float)
_REMEDIES = {
    "Expecting property name enclosed in double quotes": "expected a name in double quotes",
    "Illegal trailing comma before end of object": "remove the comma before the }",
    "Illegal trailing comma before end of array": "remove the comma before the ]",
    "Unterminated string starting at": "a string has no closing quote",
    "Invalid control character at": (
        "a string has no closing quote, or contains a line break (write \\n)"
    ),
    "Expecting ',' delimiter": "a comma is missing",
    "Expecting ':' delimiter": "a colon is missing",
    "Expecting value": "expected a value: a number, a string in double quotes, true, false, null, "
    "[ or {",
}


def invalid_json(line: int, problem: str) -> DefiniteError:
    return invalid_input(f"line {line}: {problem}")
