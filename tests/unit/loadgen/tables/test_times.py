"""A time in a table means what it says, or is refused."""

import pytest

from raytx.loadgen.tables.times import NS, DateOrder, _date_ns


@pytest.mark.parametrize(
    "text", ["1970-01-02 10:30", "1970-01-02T11:30:00+01:00", "1970-01-02 10:30 AM"]
)
def test_a_clear_time_is_read(text: str) -> None:
    assert _date_ns(text, DateOrder.YEAR_FIRST) == (86_400 + 37_800) * NS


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
        _date_ns(text, DateOrder.YEAR_FIRST)
