"""A strict grammar for ISO 8601, in front of the standard library's lenient parser.

`datetime.fromisoformat` takes any character for the separator and any fraction for a second's, so
it reads `2026-12-18+01:00` as one o'clock and `10.30` as ten o'clock.
"""

import re
from datetime import datetime
from typing import Final

_FLAGS: Final = re.ASCII | re.IGNORECASE | re.VERBOSE
ISO_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d | \d{8} | \d{4}-?W\d\d-?\d", _FLAGS)
# Real offsets lie between -12 and +14 hours. Anything else is more likely the end of a range.
_HOURS: Final = r"(?: [+-](?:0\d|1[0-2]) | \+1[34] )"
_ISO_TIME: Final = re.compile(
    rf"""(?:{ISO_DATE.pattern}) (?:
        # Outside of ISO 8601, the second number in 10-05 may be the minute.
        (?: T | [ _](?!\d\d-\d\d$) )
        \d\d (?: :?\d\d (?: :?\d\d (?:[.,]\d+)? )? )?
        (?: [ ]? (?: Z | {_HOURS} (?: :?[0-5]\d (?::00)? )? ) )?
    )?""",
    _FLAGS,
)


def read_iso(text: str) -> datetime | None:
    """Read an ISO 8601 date, with or without a time; return None for any other text."""
    try:
        return datetime.fromisoformat(text) if _ISO_TIME.fullmatch(text) else None
    except ValueError:
        return None
