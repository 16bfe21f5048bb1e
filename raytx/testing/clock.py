"""The date on which the simulated clock begins."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import datetime
from typing import Final

# 14 November 2023
DEFAULT_MS: Final = 1_700_000_000_000
_first_ms = ContextVar("first_ms", default=DEFAULT_MS)


def first_ms() -> int:
    """Return the time at which the app's opening begins, in Unix ms."""
    return _first_ms.get()


@contextmanager
def beginning_at(now: datetime | None) -> Iterator[None]:
    """Let the deployments that the block sets up begin at this time, or at the default."""
    token = _first_ms.set(DEFAULT_MS if now is None else int(now.timestamp()) * 1_000)
    try:
        yield
    finally:
        _first_ms.reset(token)
