"""Finds the database's error behind an exception, and removes the values that it quotes."""

from collections.abc import Iterator
from contextlib import contextmanager
from traceback import clear_frames
from typing import Any, Final

from raytx.actors.runtime.databases.dialect import dialect_of
from raytx.actors.runtime.databases.port import Diagnosis
from raytx.lending.drivers.driver_errors import OTHER_DRIVERS, chain_of, package_of
from raytx.storage.postgres import app_transaction as app

_CONSTRAINT_CLASSES: Final = ("Violation)", "ViolationError)", "IntegrityError)")


def diagnosis_in(raised: BaseException) -> Diagnosis | None:
    """Classify the nearest database error that has led to a handler's exception."""
    return next(filter(None, (dialect_of(one).diagnose(one) for one in chain_of(raised))), None)


def diagnose_or_raise(error: Exception) -> Diagnosis:
    """Classify the failure of one of raytx's own statements, and raise any other error again."""
    found = dialect_of(error).diagnose(error)
    if found is None or found.error is not error:
        raise error
    return found


def original_of(raised: BaseException) -> Exception | None:
    return found.error if (found := diagnosis_in(raised)) else None


@contextmanager
def without_values(*, in_engines: bool = True) -> Iterator[None]:
    """Strip the errors of psycopg, which any handler may use, and of the app's own engines."""
    try:
        with app.without_values():
            yield
    except BaseException as raised:
        if in_engines:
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
        error.detail = None
        error.hint = None
    is_copy = package_of(error) in OTHER_DRIVERS or error.__cause__ is not None
    if is_copy and (found := diagnosis_in(error)):
        error.args = (found.text,)
    elif error.args and " Original exception was: " in str(error.args[0]):
        own, _, copied = error.args[0].partition(" Original exception was: ")
        line = copied.partition("\n")[0]
        # The first line of a constraint's error quotes no values. It begins with the error's class.
        kind = line.partition(" ")[0]
        error.args = (f"{own} {line if kind.endswith(_CONSTRAINT_CLASSES) else kind}",)
