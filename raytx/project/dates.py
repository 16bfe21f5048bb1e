"""The text of `raytx test --now`, and of the project's `test_now`."""

from datetime import UTC, datetime, time
from typing import Final

from raytx.orchestrator.values.time_forms import read_iso

TODAY: Final = "today"
_YEARS: Final = range(1971, 3000)
EXPECTED_DATE: Final = (
    f'must be "{TODAY}", a date such as 2027-03-01, or a time such as 2027-03-01T09:30+01:00, in '
    f"the years {_YEARS[0]} to {_YEARS[-1]}"
)


def parse_now(text: str) -> datetime | None:
    """Return None if the text is invalid. A date means its midnight, and the default is UTC."""
    if text == TODAY:
        return datetime.combine(datetime.now(UTC), time(), UTC)
    found = read_iso(text)
    if found is None or found.year not in _YEARS:
        return None
    return found.replace(tzinfo=found.tzinfo or UTC, microsecond=0).astimezone(UTC)


def format_now(now: datetime) -> str:
    return f"{now:%Y-%m-%dT%H:%M:%S}".removesuffix("T00:00:00")
