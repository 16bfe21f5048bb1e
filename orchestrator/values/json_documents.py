"""Reads JSON: one document, or files that hold several or lists of them, in any Unicode encoding.

A file of any length is read one document at a time. What the JSON standard leaves open (a repeated
member, NaN) is an error that names line and member.
"""

from __future__ import annotations

import codecs
import io
import json
import math
from typing import IO, TYPE_CHECKING, Any, NamedTuple

from raytx.orchestrator.errors import DefiniteError, ErrorCode

if TYPE_CHECKING:
    from collections.abc import Iterator

DOCUMENT_CHARS_MAX = 64 * 1024 * 1024
_CHUNK_BYTES = 256 * 1024
# Also a byte-order mark, which is between documents where files were joined, and U+001E, which
# RFC 7464 puts before each document.
_SPACE = " \t\n\ufeff\x1e"
# The longest token that the end of a chunk can cut: -Infinity, or a surrogate pair as two escapes.
_TOKEN_CHARS = 12
_SHOWN_CHARS = 20
_COMPRESSIONS = {
    b"\x1f\x8b": "gzip",
    b"BZh": "bzip2",
    b"\xfd7zXZ": "xz",
    b"PK\x03\x04": "zip",
    b"\x28\xb5\x2f\xfd": "zstd",
}


class Document(NamedTuple):
    """A value, and the line where it begins, from 1."""

    line: int
    value: Any


def read_documents(stream: IO[bytes]) -> Iterator[Document]:
    """Yield the documents of a file one by one; each element of a list is a document.

    Args:
        stream: UTF-8, UTF-16 or UTF-32, with or without a byte-order mark.

    Raises:
        DefiniteError: E_INVALID_INPUT, naming line and member.
    """
    text = _Text(stream)
    while first := text.next():
        if first == "[":
            yield from _items(text)
        elif first == ",":
            raise _wrong(
                text.line, "there is a comma between two documents: put all of them between [ and ]"
            )
        else:
            yield Document(text.line, text.value())


def read_document(data: bytes) -> Any:
    """Read a text that is one document.

    Raises:
        DefiniteError: E_INVALID_INPUT, naming line and member.
    """
    text = _Text(io.BytesIO(data))
    if not text.next():
        raise _wrong(text.line, "there is no JSON")
    value = text.value()
    if more := text.next():
        raise _wrong(text.line, f"there is more after the document: {more!r}")
    return value


def compression_of(head: bytes) -> str:
    """Return the compression that the first bytes of a file show; "" if there is none."""
    return next((name for mark, name in _COMPRESSIONS.items() if head.startswith(mark)), "")


def _items(text: _Text) -> Iterator[Document]:
    first_line = text.line
    text.skip()
    while (first := text.next()) != "]":
        if not first:
            raise _wrong(first_line, "the list that begins here has no end: the file is cut off")
        yield Document(text.line, text.value())
        following = text.next()
        if following == ",":
            text.skip()
            if text.next() == "]":
                raise _wrong(text.line, "not JSON: remove the comma before the ]")
        elif following not in ("]", ""):
            raise _wrong(text.line, f"not JSON: a comma is missing before {following!r}")
    text.skip()


class _Text:
    """The characters of a stream; keeps only those of the present document in memory."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream, self._ended = stream, False
        head = stream.read(_CHUNK_BYTES)
        if compression := compression_of(head):
            raise _wrong(1, f"not JSON: it is compressed with {compression}: unpack it")
        self._encoding = json.detect_encoding(head)
        # A carriage return ends a line, as in an editor. A JSON string contains none.
        self._decoder = io.IncrementalNewlineDecoder(
            codecs.getincrementaldecoder(self._encoding)(), translate=True
        )
        self._text, self._at, self.line = "", 0, 1
        # Values that the parser accepts and JSON does not, with what is wrong.
        self._invalid: list[tuple[Any, str]] = []
        self._scanner = json.JSONDecoder(
            object_pairs_hook=self._object, parse_constant=self._constant, parse_float=self._float
        )
        self._decode(head)

    def next(self) -> str:
        """Return the next character that is no space, without consuming it; "" at the end."""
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
        """Consume one character."""
        self._advance(self._at + 1)

    def value(self) -> Any:
        """Consume and return one value."""
        while True:
            self._invalid.clear()
            try:
                value, end = self._scanner.raw_decode(self._text, self._at)
            except json.JSONDecodeError as error:
                if not self._ended and self._may_be_cut(error):
                    self._read_more()
                    continue
                raise self._not_json(error) from None
            except RecursionError:
                raise _wrong(self.line, "it is nested too deeply") from None
            except ValueError as error:
                # Python refuses numbers of thousands of digits.
                raise _wrong(self.line, f"not JSON: {error}") from None
            if not self._ended and end == len(self._text) and isinstance(value, (int, float)):
                self._read_more()
                continue
            if self._invalid:
                invalid, problem = self._invalid[0]
                raise _wrong(self.line, f"{_path_to(invalid, value)}{problem}")
            self._advance(end)
            return value

    def _advance(self, to: int) -> None:
        self.line += self._text.count("\n", self._at, to)
        self._at = to

    def _read_more(self) -> bool:
        """Drop consumed characters and read as many as remain; return False at the end."""
        self._text, self._at = self._text[self._at :], 0
        if len(self._text) > DOCUMENT_CHARS_MAX:
            raise _wrong(
                self.line, f"a document has more than {DOCUMENT_CHARS_MAX} characters: split it"
            )
        before = len(self._text)
        while len(self._text) == before and not self._ended:
            self._decode(self._stream.read(max(_CHUNK_BYTES, before)))
        return len(self._text) > before

    def _decode(self, data: bytes) -> None:
        self._ended = not data
        try:
            self._text += self._decoder.decode(data, final=self._ended)
        except UnicodeDecodeError as error:
            good = error.object[: error.start].decode(self._encoding, "ignore")
            line = self.line + self._text.count("\n", self._at) + good.count("\n")
            raise _wrong(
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
            return _wrong(
                line, f"not JSON: expected an object {{...}} or a list [...], found {found!r}"
            )
        if error.pos >= len(self._text):
            return _wrong(
                self.line, "not JSON: the value that begins here has no end: the file is cut off"
            )
        column = error.pos - self._text.rfind("\n", 0, error.pos)
        return _wrong(line, f"not JSON: column {column}: {_REMEDIES.get(error.msg, error.msg)}")

    def _object(self, pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        found = dict(pairs)
        if len(found) != len(pairs):
            names = [name for name, _ in pairs]
            twice = next(name for name in names if names.count(name) > 1)
            self._invalid.append((found, f'an object has "{twice}" twice: remove one'))
        return found

    def _constant(self, name: str) -> object:
        invalid = object()
        self._invalid.append(
            (invalid, f"{name} is not a JSON number: write null, or leave the member out")
        )
        return invalid

    def _float(self, digits: str) -> float:
        value = float(digits)
        if math.isinf(value):
            self._invalid.append((value, f"{digits} is too large for a number"))
        return value


_REMEDIES = {
    "Expecting property name enclosed in double quotes": "expected a name in double quotes",
    "Illegal trailing comma before end of object": "remove the comma before the }",
    "Illegal trailing comma before end of array": "remove the comma before the ]",
    "Unterminated string starting at": "a string has no closing quote",
    "Invalid control character at": "a string has no closing quote, or contains a line end "
    "(write \\n)",
    "Expecting ',' delimiter": "a comma is missing",
    "Expecting ':' delimiter": "a colon is missing",
    "Expecting value": "expected a value: a number, a string in double quotes, true, false, null, "
    "[ or {",
}


def _path_to(part: Any, value: Any) -> str:
    """Return where a part is in a value, as `lines.0.price: `; "" for the value itself."""
    waiting = [("", value)]
    while waiting:
        path, one = waiting.pop()
        if one is part:
            return f"{path[1:]}: " if path else ""
        members = (
            one.items()
            if isinstance(one, dict)
            else enumerate(one)
            if isinstance(one, list)
            else ()
        )
        waiting += [(f"{path}.{name}", member) for name, member in members]
    return ""


def _wrong(line: int, problem: str) -> DefiniteError:
    return DefiniteError(ErrorCode.INVALID_INPUT, f"line {line}: {problem}")
