"""The time at which the simulated clock begins.

Runs in memory begin on a fixed date, so that a seed always gives the same run. Runs on real
databases begin at the present time, because their SQL sees the server's clock.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Final

# 14 November 2023
DEFAULT_MS: Final = 1_700_000_000_000
_first_ms = ContextVar("first_ms", default=DEFAULT_MS)


def first_ms() -> int:
    """Return the time at which the app's opening begins, in Unix ms."""
    return _first_ms.get()


def present() -> datetime:
    """Return the real time in whole seconds, which a replay can name exactly."""
    return datetime.now(UTC).replace(microsecond=0)


@contextmanager
def beginning_at(now: datetime | None) -> Iterator[None]:
    """Let the deployments that the block sets up begin at this time, or at the default."""
    token = _first_ms.set(DEFAULT_MS if now is None else int(now.timestamp()) * 1_000)
    try:
        yield
    finally:
        _first_ms.reset(token)
