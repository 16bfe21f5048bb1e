"""Reads the objects of a JSON file of any length, with only the current one in memory.

ijson finds where each object ends. The object is then parsed like any other JSON input, so that its
numbers keep their digits and its errors have the same messages.
"""

import io
import re
from collections.abc import Iterator
from functools import partial
from typing import IO, Any, Final, NamedTuple, NoReturn

import ijson

from raytx.values import json_documents
from raytx.values.json_documents import check_size, invalid_json, parse_at
from raytx.values.text_files import compression_of, encoding_of

_PIECE_CHARS = 16 * 1024
_SHOWN_CHARS = 20
# Concatenated files have a byte-order mark in each part, and RFC 7464 puts U+001E before an object.
_BEFORE_OBJECT = re.compile("[\ufeff\x1e]")
# ijson converts every number, and fails without naming the cause if one has thousands of digits.
_MORE_DIGITS = re.compile(r"(?<=\d{4})\d+", re.ASCII)
_KINDS: Final = {
    "start_array": "a list",
    "string": "a string",
    "number": "a number",
    "boolean": "true or false",
    "null": "null",
}


class Document(NamedTuple):
    """A parsed object, and the line on which it begins (counted from 1)."""

    line: int
    value: dict[str, Any]


def read_documents(stream: IO[bytes]) -> Iterator[Document]:
    """Yield the objects of a seekable file in UTF-8, -16 or -32, whether or not they are in a list.

    Raises:
        DefiniteError: E_INVALID_INPUT or E_TOO_LARGE, naming the line.
    """
    head = stream.read(8)
    stream.seek(0)
    if compression := compression_of(head):
        raise invalid_json(1, f"not JSON: it is compressed with {compression}: unpack it")
    text = io.TextIOWrapper(stream, encoding_of(head), errors="surrogateescape")
    splitter = _Splitter()
    try:
        for piece in iter(partial(text.readline, _PIECE_CHARS), ""):
            yield from splitter.feed(piece)
        # ijson does not report a number before something follows it.
        yield from splitter.feed(" ")
        splitter.finish()
    except UnicodeError:
        raise invalid_json(splitter.line, "it is not valid UTF-8: save the file as UTF-8") from None
    finally:
        # The wrapper would close the stream, which the caller may read again.
        if not stream.closed:
            text.detach()


class _Splitter:
    def __init__(self) -> None:
        self._events = ijson.sendable_list()
        self._parser = ijson.basic_parse_coro(self._events, multiple_values=True)
        self.line = 1
        self._open_objects = 0
        self._is_in_list = False
        # The text after the last complete object, and the line on which that text begins.
        self._pending = io.StringIO()
        self._pending_line = 1

    def feed(self, piece: str) -> Iterator[Document]:
        """Yield the objects that end in a line or a part of one."""
        data = _MORE_DIGITS.sub("", _BEFORE_OBJECT.sub(" ", piece)).encode()
        self._pending.write(piece)
        is_valid = True
        try:
            self._parser.send(data)
        except ijson.JSONError, UnicodeDecodeError:
            is_valid = False
        for event, _ in self._events:
            if self._ends_object(event):
                yield self._take_object()
        self._events.clear()
        if not is_valid:
            self._explain()
        if self._pending.tell() > json_documents.DOCUMENT_CHARS_MAX:
            check_size(self._pending.getvalue(), self._pending_line)
        if piece.endswith("\n"):
            self.line += 1

    def finish(self) -> None:
        if self._is_in_list and not self._open_objects:
            raise invalid_json(self.line, "the list is never closed: the file is cut off")
        if _BEFORE_OBJECT.sub("", self._pending.getvalue()).strip("[] \t\n"):
            self._explain()

    def _ends_object(self, event: str) -> bool:
        if event == "start_map":
            self._open_objects += 1
        elif event == "end_map":
            self._open_objects -= 1
            return not self._open_objects
        elif self._open_objects:
            return False
        elif event == ("end_array" if self._is_in_list else "start_array"):
            self._is_in_list = not self._is_in_list
        else:
            raise invalid_json(self.line, f"expected an object, not {_KINDS[event]}")
        return False

    def _take_object(self) -> Document:
        text = self._pending.getvalue()
        start = text.index("{")
        value, end = parse_at(text, self._pending_line, start)
        found = Document(self._pending_line + text.count("\n", 0, start), value)
        self._pending = io.StringIO()
        self._pending.write(text[end:])
        self._pending_line = self.line
        return found

    def _explain(self) -> NoReturn:
        """Raise the error for the pending text, which is invalid or incomplete."""
        if self._open_objects:
            self._take_object()
            # The only text that Python accepts and ijson does not is an escape such as \\udc00.
            raise invalid_json(self.line, "a string contains half of a surrogate pair")
        found = self._pending.getvalue().strip()[:_SHOWN_CHARS]
        raise invalid_json(
            self.line,
            "not JSON: write one object {...} on each line, or all of them between [ and ] with "
            f"commas between them; found {found!r}",
        )
