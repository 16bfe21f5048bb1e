"""Tells a caller of a handler, such as `raytx test`, of writes that a bound session has dropped."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

_REPORTS: Final[ContextVar[list[str] | None]] = ContextVar("raytx_dropped_writes", default=None)


@contextmanager
def dropped_writes() -> Iterator[list[str]]:
    """Yield a list that gets a description of each such session."""
    reports = list[str]()
    token = _REPORTS.set(reports)
    try:
        yield reports
    finally:
        _REPORTS.reset(token)


def report_dropped_writes(description: str) -> bool:
    """Return whether a caller is listening."""
    if (reports := _REPORTS.get()) is not None:
        reports.append(description)
    return reports is not None
