"""JSON input and output: parses documents, reads them into models, and writes models as JSON.

A file of any length, in any Unicode encoding, is parsed one document at a time. Anything that the
JSON standard leaves undefined (a repeated member, NaN) is an error that names the line and member.
A parsed document keeps the exact digits of its numbers in special objects, so convert the document
with `read_model` or `exact_input`.

Bytes are written in base64, unless the model sets `ser_json_bytes`. The document of a `RootModel`
is its root value.
"""

from __future__ import annotations

import codecs
import io
import json
import math
from base64 import b64encode
from collections import Counter, deque
from collections.abc import Callable, Iterator
from decimal import Decimal
from functools import cache
from itertools import islice
from typing import IO, Any, NamedTuple

from pydantic import BaseModel
from pydantic_core import PydanticCustomError, SchemaSerializer, ValidationError, to_jsonable_python
from pydantic_core.core_schema import plain_serializer_function_ser_schema

from raytx.orchestrator.errors import DefiniteError, ErrorCode, invalid_input
from raytx.orchestrator.limits import ECHO_CHARS_MAX, clipped, is_deeper
from raytx.orchestrator.values.plain import field_name, parts_of
from raytx.orchestrator.values.readers import fail_fast_reader, input_reader
from raytx.orchestrator.values.redaction import REDACTED, is_secret_name
from raytx.orchestrator.values.schemas import NO_SCHEMAS, has_type, is_node, schema_of
from raytx.orchestrator.values.text_files import compression_of, encoding_of
from raytx.orchestrator.values.value_types import INT_MAX, INT_MIN, Secret

DOCUMENT_CHARS_MAX = 64 * 1024 * 1024
# A parsed value takes up to a hundred times the memory of its text, and a list or object the most.
VALUES_MAX = 1_000_000
COLLECTIONS_MAX = 250_000
_CHUNK_BYTES = 256 * 1024
# Whitespace includes the byte-order mark, which appears between documents in concatenated files,
# and U+001E, which RFC 7464 puts before each document.
_SPACE = " \t\n\ufeff\x1e"
# The length of the longest token that a chunk boundary can split: -Infinity, or an escaped
# surrogate pair.
_TOKEN_CHARS = 12
_SHOWN_CHARS = 20
# This is Python's own limit for integers, whose conversion takes quadratic time.
_NUMBER_CHARS_MAX = 4_300
# In a document with this many values or more, not all validation errors are collected.
_PARTS_LARGE = 1_000
# The mask that pydantic writes in JSON in place of a secret.
_MASK = "**********"
_AS_BASE64 = plain_serializer_function_ser_schema(
    lambda content: b64encode(content).decode(), when_used="json"
)


class Document(NamedTuple):
    """A parsed value, and the line on which it begins (counted from 1)."""

    line: int
    value: Any


def read_documents(stream: IO[bytes]) -> Iterator[Document]:
    """Yield the documents of a file in UTF-8, -16 or -32; each element of a list is a document."""
    text = _Text(stream)
    while first := text.next():
        if first == "[":
            yield from _items(text)
        elif first == ",":
            raise _invalid_json(
                text.line, "there is a comma between two documents: put all of them between [ and ]"
            )
        else:
            yield Document(text.line, text.value())


def read_document(data: bytes) -> Any:
    """Parse exactly one document, or raise E_INVALID_INPUT or E_TOO_LARGE."""
    text = _Text(io.BytesIO(data))
    if not text.next():
        raise _invalid_json(text.line, "the input contains no JSON")
    value = text.value()
    if more := text.next():
        raise _invalid_json(text.line, f"there is extra text after the document: {more!r}")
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
        raise _invalid_json(1, "it is nested too deeply")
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
    options: dict[str, Any] = {"_use_prebuilt": False}
    try:
        return SchemaSerializer(_with_base64(schema_of(model)), **options)
    except TypeError:
        raise ValueError("this release of pydantic cannot write the model's bytes") from None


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


def _items(text: _Text) -> Iterator[Document]:
    first_line = text.line
    text.skip()
    while (first := text.next()) != "]":
        if not first:
            raise _invalid_json(
                first_line, "the list that begins here is never closed: the file is cut off"
            )
        yield Document(text.line, text.value())
        following = text.next()
        if following == ",":
            text.skip()
            if text.next() == "]":
                raise _invalid_json(text.line, "not JSON: remove the comma before the ]")
        elif following not in ("]", ""):
            raise _invalid_json(text.line, f"not JSON: a comma is missing before {following!r}")
    text.skip()


class _Text:
    """The characters of a stream, with only the current document kept in memory."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        self._ended = False
        head = stream.read(_CHUNK_BYTES)
        if compression := compression_of(head):
            raise _invalid_json(1, f"not JSON: it is compressed with {compression}: unpack it")
        self._encoding = encoding_of(head)
        # Treat a carriage return as a line end, as editors do. This is safe, because a JSON string
        # cannot contain a raw carriage return.
        self._decoder = io.IncrementalNewlineDecoder(
            codecs.getincrementaldecoder(self._encoding)(), translate=True
        )
        self._text = ""
        self._at = 0
        self.line = 1
        # The first value that the parser accepts but JSON forbids, with the reason.
        self._invalid: tuple[Any, str] | None = None
        self._scanner = json.JSONDecoder(
            object_pairs_hook=self._object, parse_constant=self._constant, parse_float=self._float
        )
        self._decode(head)

    def next(self) -> str:
        """Return the next non-space character without consuming it, or "" at the end."""
        while True:
            at = self._at
            while at < len(self._text) and self._text[at] in _SPACE:
                at += 1
            self._advance(at)
            if at < len(self._text):
                return self._text[at]
            if not self._read_more():
                return ""

    def skip(self) -> None:
        self._advance(self._at + 1)

    def value(self) -> Any:
        while True:
            self._invalid = None
            try:
                value, end = self._scanner.raw_decode(self._text, self._at)
            except json.JSONDecodeError as error:
                if not self._ended and self._may_be_cut(error):
                    self._read_more()
                    continue
                raise self._not_json(error) from None
            except RecursionError:
                raise _invalid_json(self.line, "it is nested too deeply") from None
            except ValueError as error:
                # Python refuses numbers of thousands of digits.
                raise _invalid_json(self.line, f"not JSON: {error}") from None
            if (
                not self._ended
                and end == len(self._text)
                and isinstance(value, int | float | Decimal)
            ):
                self._read_more()
                continue
            if self._invalid:
                invalid, problem = self._invalid
                raise _invalid_json(self.line, f"{_path_to(invalid, value)}{problem}")
            self._check_parts(end)
            self._advance(end)
            return value

    def _advance(self, to: int) -> None:
        self.line += self._text.count("\n", self._at, to)
        self._at = to

    def _read_more(self) -> bool:
        """Drop the consumed characters and read more; return False at the end of the stream."""
        self._text = self._text[self._at :]
        self._at = 0
        if len(self._text) > DOCUMENT_CHARS_MAX:
            raise _invalid_json(
                self.line, f"a document has more than {DOCUMENT_CHARS_MAX} characters: split it"
            )
        before = len(self._text)
        self._check_parts(before)
        while len(self._text) == before and not self._ended:
            self._decode(self._stream.read(max(_CHUNK_BYTES, before)))
        return len(self._text) > before

    def _check_parts(self, end: int) -> None:
        """Refuse the current document if it has too many parts, given its text up to `end`."""
        if end - self._at <= COLLECTIONS_MAX:
            return
        collections = 0
        commas = 0
        for piece in _outside_strings(self._text[self._at : end]):
            collections += piece.count("[") + piece.count("{")
            commas += piece.count(",")
        if collections > COLLECTIONS_MAX or commas >= VALUES_MAX:
            raise DefiniteError(
                ErrorCode.TOO_LARGE,
                f"line {self.line}: a document may have at most {VALUES_MAX} values, and "
                f"{COLLECTIONS_MAX} lists and objects: split it",
            )

    def _decode(self, data: bytes) -> None:
        self._ended = not data
        try:
            self._text += self._decoder.decode(data, final=self._ended)
        except UnicodeDecodeError as error:
            good = error.object[: error.start].decode(self._encoding, "ignore")
            line = self.line + self._text.count("\n", self._at) + good.count("\n")
            raise _invalid_json(
                line,
                f"byte 0x{error.object[error.start]:02x} is not valid "
                f"{self._encoding.removesuffix('-sig').upper()}: save the file as UTF-8",
            ) from None

    def _may_be_cut(self, error: json.JSONDecodeError) -> bool:
        return (
            error.msg.startswith("Unterminated string")
            or error.pos >= len(self._text) - _TOKEN_CHARS
        )

    def _not_json(self, error: json.JSONDecodeError) -> DefiniteError:
        line = self.line + self._text.count("\n", self._at, error.pos)
        if error.pos == self._at:
            found = self._text[self._at :].partition("\n")[0][:_SHOWN_CHARS]
            return _invalid_json(
                line,
                "not JSON: expected an object {...}, a list [...] or text in double quotes, "
                f"found {found!r}",
            )
        if error.pos >= len(self._text):
            return _invalid_json(
                self.line, "not JSON: the value that begins here is incomplete: the file is cut off"
            )
        column = error.pos - self._text.rfind("\n", 0, error.pos)
        return _invalid_json(
            line, f"not JSON: column {column}: {_REMEDIES.get(error.msg, error.msg)}"
        )

    def _object(self, pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        found = dict(pairs)
        if len(found) != len(pairs):
            counts = Counter(name for name, _ in pairs)
            twice = clipped(next(name for name in counts if counts[name] > 1), ECHO_CHARS_MAX)
            self._note(found, f'an object has "{twice}" twice: remove one')
        return found

    def _constant(self, name: str) -> object:
        invalid = object()
        self._note(invalid, f"{name} is not a JSON number: write null, or leave the member out")
        return invalid

    def _note(self, invalid: Any, problem: str) -> None:
        self._invalid = self._invalid or (invalid, problem)

    def _float(self, digits: str) -> float | Decimal:
        value = float(digits)
        if len(digits) > _NUMBER_CHARS_MAX:
            problem = "long"
        elif math.isinf(value):
            problem = "large"
        elif not value and digits.lower().partition("e")[0].strip("-0."):
            problem = "small"
        else:
            return _number(digits, value)
        shown = clipped(digits, ECHO_CHARS_MAX)
        self._note(value, f"{shown} is too {problem} for a number")
        return value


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


def _outside_strings(text: str) -> Iterator[str]:
    """Yield a JSON text without its strings, in pieces that need little memory."""
    text = text.replace("\\\\", "").replace('\\"', "")
    quotes = 0
    for start in range(0, len(text), _CHUNK_BYTES):
        parts = text[start : start + _CHUNK_BYTES].split('"')
        yield "".join(parts[quotes % 2 :: 2])
        quotes += len(parts) - 1


def _path_to(part: Any, value: Any) -> str:
    """Return the path of a part within a value, as `lines.0.price: `; "" for the root."""
    name = next((field_name(path) for path, candidate in parts_of(value) if candidate is part), "")
    return f"{name}: " if name else ""


def _invalid_json(line: int, problem: str) -> DefiniteError:
    return invalid_input(f"line {line}: {problem}")
