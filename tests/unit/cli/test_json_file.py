"""Every accepted format of JSON files, and the errors for invalid files."""

from __future__ import annotations

import io
import json
import tracemalloc
import zipfile

import pytest

from raytx.cli import json_file
from raytx.cli.json_file import read_documents
from raytx.errors import DefiniteError
from raytx.values import json_documents

ONE = {"street": "Am Bühl 3\u2028\u2029\x85 links", "name": "Žofie 😀", "amount": 1.5, "none": None}
TWO = {"n": [1, {"m": [[]]}], "text": 'a \\ " \n end'}

# Python's parser points at the comma instead of the brace after it
TRAILING_COMMA_COLUMN = 8


def read(data: str | bytes) -> list[object]:
    return [
        one.value
        for one in read_documents(io.BytesIO(data.encode() if isinstance(data, str) else data))
    ]


def lines_of(data: str) -> list[int]:
    return [one.line for one in read_documents(io.BytesIO(data.encode()))]


def raw(value: object, **options: object) -> str:
    return json.dumps(value, ensure_ascii=False, **options)


@pytest.fixture(params=[17, 256 * 1024])
def _chunks(request, monkeypatch):
    """A file is read in chunks, whose boundaries may fall anywhere."""
    monkeypatch.setattr(json_file, "_PIECE_CHARS", request.param)


@pytest.mark.usefixtures("_chunks")
@pytest.mark.parametrize(
    "encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]
)
@pytest.mark.parametrize(
    "text",
    [
        f"{raw(ONE)}\n{raw(TWO)}",
        f"{raw(ONE)}\r\n\r\n{raw(TWO)}\r\n\r\n",
        f"{raw(ONE)}\r{raw(TWO)}\r",
        f"[{raw(ONE)},{raw(TWO)}]",
        f"\n\n{raw([ONE, TWO], indent=4)}\n",
        f"{raw(ONE, indent=1)}\n{raw(TWO, indent=2)}",
        f"[{raw(ONE)}][]\n[{raw(TWO)}]",
        f"\x1e{raw(ONE)}\n\x1e{raw(TWO)}\n",
        f"{json.dumps(ONE)}{json.dumps(TWO)}",
        f"{raw(ONE)}\n\ufeff{raw(TWO)}",
        f"{raw(ONE)}\ufeff{raw(TWO)}",
    ],
)
def test_every_supported_file_form_is_read(text, encoding):
    assert read(text.encode(encoding)) == [ONE, TWO]


@pytest.mark.parametrize("text", ["", "\n \r\n", "[]", "\ufeff", "[ ] [\n]"])
def test_empty_files_have_no_documents(text):
    assert read(text) == []


def test_line_numbers_match_those_of_an_editor():
    assert lines_of('{"a": "\u2028\x85"}\r\n\r\n{\n"a": 2}\r[{},\n{}]') == [1, 3, 5, 6]


@pytest.mark.usefixtures("_chunks")
@pytest.mark.parametrize(
    ("text", "told"),
    [
        ('{"a": 1}\n{"a": 1, }', f"line 2: not JSON: column {TRAILING_COMMA_COLUMN}"),
        ('{"a": 1}\n\n{"a": 1', "line 3: not JSON: the value that begins here is incomplete"),
        ('\n[{"a": 1},\n{"a": 2}', "line 3: the list is never closed"),
        ('[{"a": 1},\n{"a": 2},\n]', "line 3: not JSON: write one object"),
        ('[{"a": 1}\n{"a": 2}]', "line 2: not JSON: write one object"),
        ('{"a": 1},\n{"a": 2}', "all of them between [ and ]"),
        ('{"a": "x\ny"}', "line 1: not JSON: column 9: a string has no closing quote"),
        ('{"a": "x', "column 7: a string has no closing quote"),
        ("{'a': 1}", "a name in double quotes"),
        ('{"a": True}', "column 7: expected a value"),
        ("a;b\n1;2", "line 1: not JSON: write one object {...} on each line"),
        ('{"a": 1}\n"a', "line 2: not JSON: write one object"),
        ('{"a": 1}\n7', "line 2: expected an object, not a number"),
        ('{"a": "\\udc00"}', "half of a surrogate pair"),
        ('{"a": 1e99999999999999999999}', "is too large"),
        (
            '{"a": 1}\n{"b": {"price": [1, NaN]}}',
            "line 2: b.price.1: NaN is not a JSON number: write null",
        ),
        ('{"a": -Infinity}', "a: -Infinity is not a JSON number"),
        ('{"a": 1e400}', "a: 1e400 is too large"),
        ('{"b": [{"sku": "A", "n": 1, "sku": "B"}]}', 'line 1: b.0: an object has "sku" twice'),
        (f'{{"a": {"7" * 5_000}}}', "line 1: Exceeds the limit"),
        ('{"a":' + "[" * 100_000, "nested too deeply"),
    ],
)
def test_the_error_for_an_invalid_file_names_the_line_and_the_member(text, told):
    with pytest.raises(DefiniteError) as caught:
        read(text)
    assert caught.value.code == "E_INVALID_INPUT"
    assert told in caught.value.message


@pytest.mark.parametrize("encoding", ["cp1252", "latin-1", "cp850", "mac-roman", "iso8859-15"])
def test_an_encoding_error_names_the_line(encoding):
    with pytest.raises(
        DefiniteError, match=r"line 3: it is not valid UTF-8: save the file as UTF-8"
    ):
        read('{"a": "b"}\n\n{"city": "Köln"}\n'.encode(encoding))


def test_the_size_of_a_document_is_limited(monkeypatch):
    monkeypatch.setattr(json_documents, "DOCUMENT_CHARS_MAX", 1_000)
    monkeypatch.setattr(json_file, "_PIECE_CHARS", 100)
    assert len(read("\n".join([raw({"a": "x" * 800})] * 5))) == 5
    with pytest.raises(DefiniteError, match="more than 1000 characters"):
        read(raw({"a": "x" * 5_000}))


def test_an_archive_is_reported_as_an_archive():
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        archive.writestr("orders.json", "{}")
    with pytest.raises(DefiniteError, match="compressed with zip: unpack"):
        list(read_documents(io.BytesIO(packed.getvalue())))


@pytest.mark.parametrize(("begin", "between", "end"), [("", "\n", ""), ("[", ",", "]")])
def test_a_long_file_takes_no_more_memory_than_a_short_one(begin, between, end):
    def peak_bytes(count):
        stream = io.BytesIO(
            (begin + between.join([raw({"a": "x" * 2_000})] * count) + end).encode()
        )
        tracemalloc.start()
        try:
            assert sum(1 for _ in read_documents(stream)) == count
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak_bytes(1_000) < 2 * peak_bytes(50)


def test_the_stream_may_be_closed_before_all_objects_are_read():
    with io.BytesIO(b'{"a": 1}\n{}') as stream:
        documents = read_documents(stream)
        assert next(documents).value == {"a": 1}
    documents.close()
