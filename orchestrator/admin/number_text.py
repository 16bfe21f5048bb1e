"""Measured values as text for people, never in exponent notation."""

from __future__ import annotations

import math
from decimal import Decimal

_PREFIXES = ((1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k"))
_SHORTENED_FROM = 10_000


def plain_number(value: float, digits: int = 4) -> str:
    """Return a number such as 1,234,567 or 0.00025; only decimals are rounded away.

    Args:
        value: the number.
        digits: how many significant digits are kept at least.
    """
    if not math.isfinite(value) or abs(value) >= 10**digits:
        return f"{value:,.0f}"
    return format(Decimal(f"{value:.{digits}g}"), ",f")


def short_number(value: float) -> str:
    """Return a number for a narrow axis, such as 2,500, 300k or 1.25M."""
    if abs(value) < _SHORTENED_FROM:
        return plain_number(value)
    unit, prefix = next(one for one in _PREFIXES if abs(value) >= one[0])
    return plain_number(value / unit) + prefix
