"""Classifies the errors of the app's statements, and removes the values that they quote."""

from collections.abc import Iterator
from contextlib import contextmanager
from traceback import clear_frames
from typing import Any, Final

import psycopg

from raytx.lending.drivers.driver_errors import (
    OTHER_DRIVERS,
    chain_of,
    database_error,
    package_of,
    source_of,
)
from raytx.orchestrator.storage.postgres import app_transaction as app

_CONSTRAINT_CLASSES: Final = ("Violation)", "ViolationError)", "IntegrityError)")


def is_nowait(error: psycopg.Error) -> bool:
    """Whether the app has chosen not to wait for a lock.

    A lock timeout has the same SQLSTATE, but comes from another of the server's functions.
    """
    is_timeout = source_of(error) == "ProcessInterrupts"
    return isinstance(error, psycopg.errors.LockNotAvailable) and not is_timeout


@contextmanager
def without_values() -> Iterator[None]:
    """Like `app_transaction.without_values`, but also for the errors of the app's own engine."""
    try:
        with app.without_values():
            yield
    except BaseException as raised:
        for error in chain_of(raised):
            if package_of(error) in (*OTHER_DRIVERS, "sqlalchemy"):
                _strip(error)
        raise


def drop_locals(error: BaseException | None) -> None:
    """Close a failed handler's generators now, or they would close their cursors in later steps."""
    while error is not None:
        clear_frames(error.__traceback__)
        error = error.__context__


def _strip(error: Any) -> None:
    if hasattr(error, "hide_parameters"):
        error.hide_parameters = True
    if package_of(error) == "asyncpg":
        error.detail = error.hint = None
    is_copy = package_of(error) in OTHER_DRIVERS or error.__cause__ is not None
    if is_copy and (original := database_error(error)):
        error.args = (app.text_of(original),)
    elif error.args and " Original exception was: " in str(error.args[0]):
        own, _, copied = error.args[0].partition(" Original exception was: ")
        line = copied.partition("\n")[0]
        # The first line of a constraint's error quotes no values. It begins with the error's class.
        kind = line.partition(" ")[0]
        error.args = (f"{own} {line if kind.endswith(_CONSTRAINT_CLASSES) else kind}",)
