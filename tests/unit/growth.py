"""Measures how work grows with input in executed lines, which do not depend on machine load."""

from __future__ import annotations

import sys
from collections.abc import Callable

# Ten times the input may execute this many times as many lines. A quadratic algorithm gives about
# 100.
LINEAR = 15


def growth(prepare: Callable[[int], Callable[[], object]], size: int) -> float:
    """Return the factor by which executed lines grow for ten times the size, without `prepare`."""
    small, large = (_lines_of(prepare(one)) for one in (size, 10 * size))
    return large / small


def _lines_of(work: Callable[[], object]) -> int:
    before = sys.gettrace()
    lines = 0

    def count(_frame, _event, _argument):
        nonlocal lines
        lines += 1
        return count

    sys.settrace(count)
    try:
        work()
    finally:
        sys.settrace(before)
    return lines
