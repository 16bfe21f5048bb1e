"""A number or a time in a table means what it says, or is refused."""

from __future__ import annotations

from decimal import Decimal

import pytest

from raytx.tables.cells import NS, AmbiguousError, DecimalMark, Numbers, date_reader


def numbers(mark=None, *, point_is_usual=False):
    return Numbers(mark, point_is_usual=point_is_usual)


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
        ("£3.50", 3.5),
        ("3,50 €", 3.5),
        ("1.5E+03", 1500),
        ("12.", 12),
        ("+7", 7),
    ],
)
def test_a_single_number_is_parsed(text, number):
    assert numbers().read(text) == Decimal(str(number))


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
        "3.5-",
        "(3.5)",
        "12,3456.7",
        "9" * 50,
    ],
)
def test_text_that_is_not_a_number_is_refused(text):
    assert numbers().read(text) is None


def test_an_ambiguous_number_is_refused_unless_an_earlier_one_has_shown_the_mark():
    with pytest.raises(AmbiguousError, match=r"'1,234' may be 1234 or 1\.234"):
        numbers().read("1,234")
    for earlier, number in (("2,5", Decimal("1.234")), ("2.5", Decimal(1234))):
        of_table = numbers()
        of_table.read(earlier)
        assert of_table.read("1,234") == number


def test_a_table_has_only_one_decimal_mark():
    of_table = numbers(point_is_usual=True)
    assert of_table.read("1.000") == 1
    assert of_table.read("2,5") is None


def test_an_option_settles_the_mark():
    assert numbers(DecimalMark.COMMA, point_is_usual=True).read("1.234") == 1234
    assert numbers(DecimalMark.POINT).read("1,234") == 1234


@pytest.mark.parametrize("text", ["1970-01-02 10:30", "1970-01-02T11:30:00+01:00"])
def test_a_clear_time_is_read(text: str) -> None:
    assert date_reader(None)(text) == (86_400 + 37_800) * NS


@pytest.mark.parametrize(
    "text",
    [
        "2026-12-18+01:00",
        "2026-12-18-05:00",
        "2026-12-18 10.30",
        "2026-12-18 13:00 AM",
        "2026-12-18 10:00 +01:75",
    ],
)
def test_a_time_that_would_be_misread_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="is not a"):
        date_reader(None)(text)
