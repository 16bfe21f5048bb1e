"""A text is exactly one valid JSON document, or is refused."""

import pytest

from raytx.errors import DefiniteError
from raytx.values import json_documents


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (b"", "the input contains no JSON"),
        (b"{} []", r"there is extra text after the document: '\['"),
        (b'{"a": 1, "a": 2}', 'an object has "a" twice'),
        (b'{"a": [NaN]}', "a.0: NaN is not a JSON number"),
        (b'{"a": ', "its end is missing"),
    ],
)
def test_text_that_is_not_exactly_one_document_is_refused(text: bytes, problem: str) -> None:
    with pytest.raises(DefiniteError, match=problem):
        json_documents.read_document(text)


def test_a_single_document_is_parsed() -> None:
    assert json_documents.read_document(b' {"a": [1, 2.5, "\xc3\xa4"]}\n') == {
        "a": [1, 2.5, "\xe4"]
    }
    assert json_documents.read_document(b"12") == 12
