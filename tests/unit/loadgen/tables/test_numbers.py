"""Number formats in tables, and how a table's other numbers resolve ambiguous ones."""

from __future__ import annotations

from decimal import Decimal

import pytest

from raytx.loadgen.tables.numbers import COMMA, POINT, AmbiguousError, Numbers, is_number


@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("12", 12),
        (" 12.50 ", 12.5),
        ("12,5", 12.5),
        (".5", 0.5),
        ("1,234.5", 1234.5),
        ("1.234,5", 1234.5),
        ("1 234,5", 1234.5),
        ("1'234.5", 1234.5),
        ("1.234.567", 1234567),
        ("0,125", 0.125),
        ("-3", -3),
        ("−3.5", -3.5),  # noqa: RUF001
        ("3.5-", -3.5),
        ("(3.5)", -3.5),
        ("£3.50", 3.5),
        ("3,50 €", 3.5),
        ("-$3.50", -3.5),
        ("1.5E+03", 1500),
        ("12.", 12),
        ("+7", 7),
    ],
)
def test_a_single_number_is_parsed(text, number):
    assert Numbers().read(text) == Decimal(str(number))
    assert is_number(text)


@pytest.mark.parametrize(
    "text",
    [
        "",
        " ",
        "-",
        ".",
        "n/a",
        "NaN",
        "inf",
        "1_000",
        "12 34",
        "1,23,456.0.0",
        "1.2.3",
        "12a",
        "0x10",
        "1:5",
        "٣",
        "12,3456.7",
        "9" * 50,
    ],
)
def test_text_that_is_not_a_number_is_refused(text):
    assert not is_number(text)
    with pytest.raises(ValueError, match="is not a number"):
        Numbers().read(text)


def test_an_ambiguous_number_is_resolved_by_the_other_values():
    with pytest.raises(AmbiguousError, match=r"'1,234' may be 1234 or 1\.234"):
        Numbers().read("1,234")
    for message, number in (("2,5", Decimal("1.234")), ("2.5", Decimal(1234))):
        numbers = Numbers()
        numbers.learn(["7", message, "x"])
        assert numbers.read("1,234") == number
        numbers = Numbers()
        numbers.read(message)
        assert numbers.read("1,234") == number


def test_one_malformed_value_does_not_change_how_the_others_are_read():
    numbers = Numbers()
    numbers.learn(["2,5", "2.5", "3.75"])
    with pytest.raises(ValueError, match="'2,5' is not a number"):
        numbers.read("2,5")
    assert numbers.read("3.75") == Decimal("3.75")


def test_an_integer_column_is_less_ambiguous():
    assert Numbers().read("1,450", whole=True) == Numbers().read("1.450", whole=True) == 1450
    with pytest.raises(AmbiguousError):
        Numbers().read("1,000", whole=True)


def test_in_a_comma_separated_file_a_point_is_decimal_unless_an_option_says_otherwise():
    assert Numbers(point=True).read("1.234") == Decimal("1.234")
    assert Numbers(COMMA, point=True).read("1.234") == 1234
    assert Numbers(POINT).read("1,234") == 1234
