"""Formats numbers, sizes, durations and times for display, never in exponent notation."""

import math
from datetime import UTC, datetime, tzinfo
from decimal import Decimal
from itertools import pairwise
from zoneinfo import ZoneInfo

UNKNOWN = "-"
_SIZES = ((1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "B"))
_DURATIONS = ((86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"))
_SECOND_MS = 1_000
_MINUTE_MS = 60_000
_WHOLE_FROM = 10
_ZONE_LENGTH_MAX = 64
_PREFIXES = ((1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k"))
_SHORTENED_FROM = 10_000


def plain_number(value: float, digits: int = 4) -> str:
    if not math.isfinite(value) or abs(value) >= 10**digits:
        return f"{value:,.0f}"
    return format(Decimal(f"{value:.{digits}g}"), ",f")


def short_number(value: float) -> str:
    if abs(value) < _SHORTENED_FROM:
        return plain_number(value)
    unit, prefix = next(unit for unit in _PREFIXES if abs(value) >= unit[0])
    return plain_number(value / unit) + prefix


def number(value: float | None, unit: str = "") -> str:
    """Format a measurement with at least two significant digits; None becomes `UNKNOWN`."""
    if value is None:
        return UNKNOWN
    if value == int(value) or value >= _WHOLE_FROM:
        return f"{value:,.0f}{unit}"
    return f"{value:.1f}{unit}" if value >= 1 else plain_number(value, 2) + unit


def plural(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def size(value: float | None) -> str:
    if value is None:
        return UNKNOWN
    unit, name = next((unit for unit in _SIZES if value >= unit[0]), _SIZES[-1])
    return number(value / unit, f" {name}")


def format_duration(duration_ms: float) -> str:
    """Format a duration such as 35 ms, 2.10 s, 3m20s or 3d04h.

    The duration may be negative because of clock skew.
    """
    if duration_ms < 0:
        return f"-{format_duration(-duration_ms)}"
    if duration_ms < _SECOND_MS:
        return f"{duration_ms:.0f} ms"
    if duration_ms < _MINUTE_MS:
        return f"{duration_ms / _SECOND_MS:.2f} s"
    whole = int(duration_ms)
    (unit_ms, name), (part_ms, part) = next(
        pair for pair in pairwise(_DURATIONS) if whole >= pair[0][0]
    )
    return f"{whole // unit_ms}{name}{whole % unit_ms // part_ms:02d}{part}"


def age(at_ms: int, now_ms: int) -> str:
    distance_ms = abs(now_ms - at_ms)
    if distance_ms < _SECOND_MS:
        return "just now"
    is_short = distance_ms < _MINUTE_MS
    text = f"{distance_ms // _SECOND_MS} s" if is_short else format_duration(distance_ms)
    return f"{text} ago" if at_ms < now_ms else f"in {text}"


def zone_of(name: str) -> tzinfo:
    """Look up an IANA time zone such as Europe/London; unknown names mean UTC."""
    try:
        return ZoneInfo(name) if 0 < len(name) <= _ZONE_LENGTH_MAX else UTC
    except OSError, ValueError, KeyError:
        return UTC


def local_time(at_ms: int, zone: tzinfo, now_ms: int) -> str:
    """Format a time such as 13:05:11 CET. The date is included unless it is today's."""
    at, now = (datetime.fromtimestamp(ms / 1_000, zone) for ms in (at_ms, now_ms))
    day = "" if at.date() == now.date() else f"{at:%Y-%m-%d} "
    return f"{day}{at:%H:%M:%S} {zone_label(at)}"


def zone_label(at: datetime) -> str:
    label = at.tzname() or ""
    return f"UTC{label}" if label[:1] in "+-" else label
