"""Looks after Django's connections on the threads of external calls, where no request ever ends.

Nothing here imports Django, and no error of this housekeeping may change a call's outcome.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any


@contextmanager
def as_django_request() -> Iterator[None]:
    """Close this thread's old and broken connections before and after the block."""
    _close_if_due()
    try:
        yield
    finally:
        _close_if_due()


def close_django_connections() -> None:
    """Close even the persistent connections of a thread that is about to end."""
    _for_each(lambda connection: connection.close())


def close_broken_django_connections() -> None:
    """Use this on a thread whose jobs may share a cursor, as those of the asynchronous ORM do."""
    _for_each(_close_if_broken)


def _close_if_due() -> None:
    _for_each(lambda connection: connection.close_if_unusable_or_obsolete())


def _close_if_broken(connection: Any) -> None:
    if connection.errors_occurred and not connection.is_usable():
        connection.close()


def _for_each(act: Callable[[Any], object]) -> None:
    if django := sys.modules.get("django.db"):
        # Django may have been imported without settings.
        with suppress(Exception):
            for connection in django.connections.all(initialized_only=True):
                act(connection)
