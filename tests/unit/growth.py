"""How work grows with its input, in lines of Python, which do not depend on the machine's load."""

from __future__ import annotations

import sys
from collections.abc import Callable

# Ten times the input may take this many times the lines; a quadratic algorithm takes about 100
LINEAR = 15


def growth(prepare: Callable[[int], Callable[[], object]], size: int) -> float:
    """Return how many times the lines ten times a size takes; `prepare` is not counted."""
    small, large = (_lines_of(prepare(one)) for one in (size, 10 * size))
    return large / small


def _lines_of(work: Callable[[], object]) -> int:
    lines, before = 0, sys.gettrace()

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
