"""Strict grammars for written times, in front of the standard library's lenient parsers.

`datetime.fromisoformat` takes any character for the separator and any fraction for a second's, so
it reads `2026-12-18+01:00` as one o'clock and `10.30` as ten o'clock. `parsedate_to_datetime` reads
the offset `+01` as one minute, and ignores whatever follows it.
"""

import re
import time
from datetime import datetime
from email.utils import parsedate_to_datetime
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
_ZONE: Final = rf"(?P<zone> UTC? | GMT | Z | [AECMP][SD]T | {_HOURS}[0-5]\d )"
_CLOCK: Final = r"\d\d?:\d\d (?::\d\d)?"
_MONTH: Final = r"[a-z]{3,9}"
# The formats of e-mail and HTTP headers, and of the command `date`. With a year of two digits, only
# the weekday shows that the day and the year are not swapped.
_MAIL_TIMES: Final = tuple(
    re.compile(rf"(?: (?P<weekday>[a-z]{{3}})[a-z]* (?:,[ ]?|[ ]) )? {form}", _FLAGS)
    for form in (
        rf"""(?: \d\d?[ -]{_MONTH}[ -] | {_MONTH}[ ]\d\d?,?[ ] ) (?(weekday)(?:\d\d)?|\d\d)\d\d
            [ ]{_CLOCK} (?:[ ]|(?=[+-])) {_ZONE} (?:[ ]\([a-z ]+\))?""",
        rf"{_MONTH}[ ]\d\d?[ ]{_CLOCK}[ ]{_ZONE}[ ]\d{{4}}",
        rf"{_MONTH}[ ]\d\d?[ ]{_CLOCK}[ ]\d{{4}}[ ]{_ZONE}",
    )
)
_WEEKDAYS: Final = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")


def read_iso(text: str) -> datetime | None:
    """Read an ISO 8601 date, with or without a time; return None for any other text."""
    try:
        return datetime.fromisoformat(text) if _ISO_TIME.fullmatch(text) else None
    except ValueError:
        return None


def read_mail_time(text: str) -> datetime | None:
    """Read a time with a month's name and a certain offset; return None for any other text."""
    parts = next(filter(None, (form.fullmatch(text) for form in _MAIL_TIMES)), None)
    if parts is None:
        return None
    try:
        found = parsedate_to_datetime(text)
    except ValueError:
        return None
    offset = found.utcoffset()
    if offset is None:
        return None
    if parts["weekday"] and parts["weekday"].lower() != _WEEKDAYS[found.weekday()]:
        return None
    # The parser knows the American zones, but `date` also prints CST in China.
    is_local = parts["zone"].upper() in time.tzname
    return (
        None if is_local and -offset.total_seconds() not in (time.timezone, time.altzone) else found
    )
