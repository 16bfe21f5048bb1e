"""Translates MySQL's errors into psycopg's, by number, because their SQLSTATE is often HY000."""

import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import psycopg
import pymysql
from pymysql.constants import ER

from raytx.lending.drivers.driver_errors import chain_of, package_of

# The server has rolled the whole transaction back.
ROLLED_BACK: Final = "40P01"
INTERRUPTED, NOT_IN_XA, TEMPORARY_TABLE = 1317, 1399, 4091
# The server is closing the session, or has become a replica, which only a new connection can leave.
ENDS_SESSION: Final = (1053, 1152, 1290, 1836, 3032, 3169, 4031)
# The texts of these errors quote no values, unless the app has written them itself.
_STATES: Final = {
    ROLLED_BACK: (1206, 1213, 1402, 1440, 1613, 1614, 3058, 3101),
    "55P03": (1205, 3572),
    "57014": (INTERRUPTED, 3024),
    "25006": (1792,),
    "23000": (1048, 1364, 1451, 1452, 3819),
    "42000": (1052, 1136, 1153, 1197, 1264, 1406, TEMPORARY_TABLE),
    "42501": (1044, 1045, 1095, 1130, 1142, 1143, 1227, 1251, 1370, 1820, 1862, 3118, 3159),
    "3D000": (1046, 1049),
    "42P01": (1146,),
    "42703": (1054,),
    "42704": (1094, 1397),
    "42883": (1305,),
    "53000": (1021, 1030, 1037, 1038, 1040, 1041, 1114, 1129, 1135, 1203, 1226, 1637),
    "57000": (*ENDS_SESSION, *range(1154, 1162), 1180, NOT_IN_XA, 1401, 1412, 1598, 1615, 3100),
    "P0001": (1644,),
}
_STATE_OF: Final = {number: state for state, numbers in _STATES.items() for number in numbers}
_NAMES: Final = {number: name for name, number in vars(ER).items() if isinstance(number, int)}
_DUPLICATES, _LOCK_TIMEOUT, _READ_ONLY, _NO_TLS = (1062, 1586), 1205, 1792, 2026
_OF_CLIENT: Final = range(2000, 3000)


def number_of(error: pymysql.Error) -> int:
    return error.args[0] if error.args and isinstance(error.args[0], int) else 0


def translated(error: pymysql.Error) -> psycopg.Error:
    """Return the nearest of PostgreSQL's errors, without the values that MySQL quotes."""
    number, text = number_of(error), str(error.args[1] if len(error.args) > 1 else "")
    is_untrusted = isinstance(getattr(error, "original_exception", 0), ssl.SSLCertVerificationError)
    if is_untrusted or number == _NO_TLS:
        return psycopg.errors.InsufficientPrivilege(text)
    if not number and isinstance(error, pymysql.ProgrammingError):
        # PyMySQL cannot send a parameter, or the app has used a closed cursor.
        return psycopg.DataError()
    if not number or number in _OF_CLIENT:
        return psycopg.OperationalError(text or "the connection to MySQL is closed")
    state = _STATE_OF.get(number, "")
    if number in _DUPLICATES:
        state, text = "23505", f"duplicate entry for key{text.rpartition(' for key')[2]}"
    elif number == _READ_ONLY:
        text = "cannot write in a read-only transaction"
    elif number == NOT_IN_XA and "ROLLBACK ONLY" in text:
        state = ROLLED_BACK
    elif not state:
        name = f"{_NAMES[number]}; " if number in _NAMES else ""
        state, text = "42000", f"{name}its text is left out, since it may quote a value"
    found = psycopg.errors.lookup(state)(f"MySQL error {number}: {text}")
    if number == _LOCK_TIMEOUT:
        # This is how `is_nowait` tells a timeout from a lock that the app would not wait for.
        vars(found)["server_source_function"] = "ProcessInterrupts"
    return found


def explain(raised: BaseException) -> None:
    """Give a handler's database errors a cause that the lanes understand, and no values."""
    text = ""
    for error in reversed(chain_of(raised)):
        if isinstance(error, pymysql.Error):
            if not isinstance(error.__cause__, psycopg.Error):
                error.__cause__ = translated(error)
            text = str(error.__cause__)
        if text and package_of(error) in ("pymysql", "sqlalchemy", "django"):
            error.args = (text,)


@contextmanager
def as_psycopg() -> Iterator[None]:
    try:
        yield
    except pymysql.Error as error:
        found = translated(error)
    else:
        return
    # Raised here, the error has no context that quotes values.
    raise found
