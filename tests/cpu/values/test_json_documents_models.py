"""JSON numbers reach a model digit for digit, and models are output in their own JSON form."""

from __future__ import annotations

import tracemalloc
from datetime import timedelta
from decimal import Decimal
from typing import Annotated, Any

import pytest
from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainSerializer,
    RootModel,
    SecretStr,
    ValidationError,
    create_model,
    model_validator,
)

from raytx.errors import DefiniteError
from raytx.values.codec import describe, encode_plain
from raytx.values.json_documents import json_form, read_document, read_model, redacted_form
from raytx.values.redaction import redact


def read(kind: Any, number: str, *, strict: bool = False) -> Any:
    line = create_model("Line", __config__=ConfigDict(strict=strict), price=(kind, ...))
    order: Any = create_model("Order", lines=(list[line], ...))  # type: ignore[valid-type]
    found: Any = read_model(order, read_document(f'{{"lines": [{{"price": {number}}}]}}'.encode()))
    return found.lines[0].price


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize(
    "number",
    [
        "1.234567890123456789",
        "99999999999999.99",
        "19.90",
        "0.1",
        "-0.00",
        "5.0",
        "1E+3",
        "20000000000000000000",
        "9007199254740993.0",
        "0." + "123456789" * 9,
    ],
)
def test_a_decimal_field_gets_every_digit(number: str, *, strict: bool) -> None:
    found = read(Decimal, number, strict=strict)
    assert (type(found), found.as_tuple()) == (Decimal, Decimal(number).as_tuple())


@pytest.mark.parametrize(
    ("kind", "number", "expected"),
    [
        (int, "9007199254740993.0", 9007199254740993),
        (int, "1.2345678901234567e+18", 1234567890123456700),
        (int, "2.00", 2),
        (int, "18446744073709551615", 2**64 - 1),
        (float, "0.10000000000000001", 0.1),
        (float, "19.90", 19.9),
        (float, "20000000000000000000", 2e19),
        (Any, "19.90", 19.9),
        (Any, "1.2345678901234568e+18", 1.2345678901234568e18),
        (Annotated[float, BeforeValidator(lambda price: price * 2.0)], "1.50", 3.0),
    ],
)
def test_other_fields_get_the_value_in_their_own_type(
    kind: Any, number: str, expected: Any
) -> None:
    found = read(kind, number)
    assert (type(found), found) == (type(expected), expected)


@pytest.mark.parametrize(
    ("kind", "number", "problem"),
    [
        (int, "1.0000000000000000001", "fractional part"),
        (int, "9007199254740993.5", "fractional part"),
        (int, "20000000000000000000", "64 bits"),
        (int, "-9223372036854775809", "64 bits"),
        (Any, "20000000000000000000", "64 bits"),
        (Any, "99999999999999.99", "more digits than a float can hold"),
    ],
)
def test_a_number_that_would_lose_precision_is_refused_and_its_field_is_named(
    kind: Any, number: str, problem: str
) -> None:
    with pytest.raises(ValidationError) as caught:
        read(kind, number)
    assert describe(caught.value).startswith("lines.0.price: ")
    assert problem in describe(caught.value)


def test_an_error_in_an_untyped_model_names_the_member() -> None:
    with pytest.raises(ValidationError) as caught:
        read_model(RootModel[dict[str, Any]], read_document(b'{"a": [1, 99999999999999.99]}'))
    assert describe(caught.value).startswith("a.1: ")


@pytest.mark.parametrize(
    ("number", "problem"),
    [("1e-999999999", "small"), ("1e400", "large"), ("0." + "1" * 5000, "long")],
)
def test_the_parser_refuses_extreme_numbers(number: str, problem: str) -> None:
    with pytest.raises(DefiniteError, match=f"line 1: a: .{{5,80}} is too {problem} for a number"):
        read_document(f'{{"a": {number}}}'.encode())


class Receipt(BaseModel):
    model_config = ConfigDict(ser_json_bytes="hex", ser_json_timedelta="float")

    total: Annotated[Decimal, PlainSerializer(lambda total: f"{total} EUR", when_used="json")]
    rate: Decimal = Field(serialization_alias="exchangeRate")
    signature: bytes
    valid_for: timedelta
    tags: set[str]
    pins: dict[int, list[SecretStr]]
    password: str = Field(serialization_alias="pw")
    note: str


RECEIPT = Receipt(
    total=Decimal("19.90"),
    rate=Decimal("1.234567890123456789"),
    signature=b"\xff\x00",
    valid_for=timedelta(minutes=1),
    tags={"d", "b", "c", "a"},
    pins={7: [SecretStr("1234")]},
    password="open",
    note="card 4242424242424242",
)
FORM = {
    "total": "19.90 EUR",
    "exchangeRate": "1.234567890123456789",
    "signature": "ff00",
    "valid_for": 60.0,
    "tags": ["a", "b", "c", "d"],
    "pins": {"7": ["[redacted]"]},
    "pw": "open",
    "note": "card 4242424242424242",
}


def test_a_model_is_written_in_the_json_form_that_it_defines() -> None:
    assert json_form(RECEIPT) == FORM


def test_secrets_are_revealed_on_request() -> None:
    assert json_form(RECEIPT, reveal_secrets=True) == FORM | {"pins": {"7": ["1234"]}}


def test_an_alias_does_not_hide_a_secret_from_redaction() -> None:
    assert redacted_form(RECEIPT) == FORM | {"pw": "[redacted]"}


def test_a_validator_that_mutates_its_argument_always_sees_the_original_document() -> None:
    class Renamed(BaseModel):
        amount: Decimal

        @model_validator(mode="before")
        @classmethod
        def rename(cls, data: Any) -> Any:
            data["amount"] = data.pop("sum")
            return data

    assert read_model(Renamed, read_document(b'{"sum": 1.50}')) == Renamed(sum="1.5")


def test_the_encoder_names_the_field_that_it_refuses() -> None:
    with pytest.raises(OverflowError, match=r"lines\.1: an integer must fit in 64 bits"):
        encode_plain({"lines": [1, 2**64]})
    with pytest.raises(UnicodeEncodeError, match=r"in lines\.0"):
        encode_plain({"lines": ["\ud800"]})


class Line(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True)

    price: Decimal = Field(alias="unitPrice")


class Basket(BaseModel):
    model_config = ConfigDict(extra="forbid")

    metadata: dict[str, list[Line]]


MANY = 5_000
LONG_NAME = "n" * 10_000
UNKNOWN = {f"k{number}": 0 for number in range(MANY)}


@pytest.mark.parametrize(
    ("document", "field"),
    [
        ({**UNKNOWN, "metadata": {}}, "k0"),
        ({"metadata": {"a": [{**UNKNOWN, "unitPrice": 1}]}}, "metadata.a.0.k0"),
        ({"metadata": {"a": [{}] * MANY}}, "metadata.a.0.unitPrice"),
        ({"metadata": UNKNOWN}, "metadata.k0"),
        ({"metadata": {LONG_NAME: [0] * MANY}}, f"metadata.{'n' * 58}... (10000 characters).0"),
    ],
    ids=["unknown", "unknown inside", "list", "map", "long name"],
)
def test_a_large_document_is_refused_at_its_first_error(document: Any, field: str) -> None:
    with pytest.raises(ValidationError) as caught:
        read_model(Basket, document)
    assert caught.value.error_count() == 1
    assert describe(caught.value).startswith(f"{field}: ")


def test_describing_many_errors_does_not_create_a_python_object_per_error() -> None:
    with pytest.raises(ValidationError) as caught:
        Basket.model_validate(UNKNOWN | {"metadata": {}})
    tracemalloc.start()
    text = describe(caught.value)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert text.endswith(f"k4: Extra inputs are not permitted; and {MANY - 5} more")
    assert peak < 150 * MANY


def test_a_large_document_that_fits_is_read_whole() -> None:
    text = '{"metadata": {"a": [' + ", ".join(['{"unitPrice": 1.50}'] * MANY) + "]}}"
    basket: Any = read_model(Basket, read_document(text.encode()))
    assert [str(line.price) for line in basket.metadata["a"]] == ["1.50"] * MANY


def test_a_duplicate_member_is_detected_in_a_very_large_object() -> None:
    # Quadratic work would take minutes
    members = "".join(f'"k{number}": 0, ' for number in range(200_000))
    with pytest.raises(DefiniteError, match='an object has "name" twice'):
        read_document(f'{{{members}"name": 1, "name": 2}}'.encode())


def test_a_long_member_name_is_truncated_in_errors_and_not_copied_for_each_item() -> None:
    text = f'{{"{LONG_NAME}": [{"0, " * MANY}NaN]}}'.encode()
    tracemalloc.start()
    with pytest.raises(DefiniteError, match=rf"characters\)\.{MANY}: NaN") as caught:
        read_document(text)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(caught.value.message) < 200
    assert peak < 40 * len(text)


@pytest.mark.parametrize("part", ["input_value=", "token", "a_", "basic ", "1234 ", "token='"])
def test_redaction_handles_long_texts(part: str) -> None:
    # Quadratic work would take minutes
    text = redact(f"input_value=1234, input_type=int {part * 100_000} tok_1")
    assert text.startswith("input_value=[redacted], input_type=int ")
    assert text.endswith(" [redacted]")
