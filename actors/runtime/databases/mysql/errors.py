"""Classifies MySQL's errors by number, because their SQLSTATE is often HY000."""

import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import pymysql
from pymysql.constants import ER

from raytx.actors.runtime.databases.dialect import MYSQL
from raytx.actors.runtime.databases.port import Diagnosis, SpecialCase
from raytx.actors.runtime.databases.protocol.jobs import FailureCause
from raytx.lending.drivers.driver_errors import chain_of, package_of

INTERRUPTED = 1317
NOT_IN_XA = 1399
TEMPORARY_TABLE = 4091
LATE_SET_TRANSACTION = 1568
READ_ONLY = 1792
# The server is closing the session, or has become a replica, which only a new connection can leave.
ENDS_SESSION: Final = (1053, 1152, 1290, 1836, 3032, 3169, 4031)
_INTERVENTIONS: Final = (*range(1154, 1162), 1180, NOT_IN_XA, 1401, 1412, 1598, 1615, 3100)
_USER_LIMIT = 1226
_SHORTAGES: Final = (1021, 1030, 1037, 1038, 1041, 1114, 1129, 1135, _USER_LIMIT, 1637)
_DENIALS: Final = (1044, 1045, 1095, 1130, 1142, 1143, 1227, 1251, 1370, 1820, 1862, 3118, 3159)
_MISTAKES: Final = (1052, 1136, 1153, 1197, 1264, 1406, LATE_SET_TRANSACTION, TEMPORARY_TABLE)
_ROLLBACKS: Final = (1206, 1213, 1402, 1440, 1613, 1614, 3058, 3101)
_DUPLICATES = (1062, 1586)
_NO_TLS = 2026
_OF_CLIENT = range(2000, 3000)
_NAMES: Final = {number: name for name, number in vars(ER).items() if isinstance(number, int)}
_LEFT_OUT: Final = "its text is left out, since it may quote a value"
_KIND_OF: Final[dict[int, type[MysqlError]]] = {}


class MysqlError(Exception):
    """An error whose text quotes no values. Its attributes are those of its `Diagnosis`."""

    raytx_dialect = MYSQL
    cause = FailureCause.INVALID
    may_pass = False
    case: SpecialCase | None = None
    # The server's error number, or 0 if the error comes from the client.
    number = 0


def _kind(name: str, *numbers: int, **diagnosis: object) -> type[MysqlError]:
    """Define a class of errors. Its name is fixed, because stored messages begin with it."""
    kind = type(name, (MysqlError,), diagnosis)
    _KIND_OF.update(dict.fromkeys(numbers, kind))
    return kind


_PASSING: Final = {"cause": FailureCause.RAISED, "may_pass": True}
# MySQL's texts for these numbers quote no values, unless the app has written them itself.
RolledBack = _kind("DeadlockDetected", *_ROLLBACKS, cause=FailureCause.CONFLICT, may_pass=True)
_kind("LockNotAvailable", 1205, cause=FailureCause.LOCKED, may_pass=True)
_kind("LockNotAvailable", 3572, cause=FailureCause.CONFLICT, may_pass=True, case=SpecialCase.NOWAIT)
_kind("QueryCanceled", INTERRUPTED, 3024, **_PASSING, case=SpecialCase.CANCELLED)
_kind("ReadOnlySqlTransaction", READ_ONLY, **_PASSING, case=SpecialCase.READ_ONLY)
_kind("InsufficientResources", *_SHORTAGES, **_PASSING)
_NoRoom = _kind("InsufficientResources", 1040, 1203, **_PASSING, case=SpecialCase.NO_ROOM)
_kind("OperatorIntervention", *ENDS_SESSION, *_INTERVENTIONS, **_PASSING)
_kind("IntegrityConstraintViolation", 1048, 1364, 1451, 1452, 3819, cause=FailureCause.CONSTRAINT)
_kind("InvalidCatalogName", 1046, 1049)
_kind("RaiseException", 1644)
Denied = _kind("InsufficientPrivilege", *_DENIALS, _NO_TLS, case=SpecialCase.DENIED)
_Mistake = _kind("SyntaxErrorOrAccessRuleViolation", *_MISTAKES)
# A migration may be about to create the missing object.
UnknownTable = _kind("UndefinedTable", 1146, cause=FailureCause.RAISED)
_kind("UndefinedColumn", 1054, cause=FailureCause.RAISED)
_kind("UndefinedFunction", 1305, cause=FailureCause.RAISED)
UnknownId = _kind("UndefinedObject", 1094, 1397, cause=FailureCause.RAISED)
# These get their texts from raytx or from the driver.
Duplicate = _kind("UniqueViolation", cause=FailureCause.CONSTRAINT)
Unavailable = _kind("OperationalError", **_PASSING)
VoteBusy = _kind("VoteBusy", case=SpecialCase.VOTE_BUSY)
UnfitServer, _Untrusted, _BadCall = map(_kind, ("UnfitServer", "UntrustedCertificate", "DataError"))


def diagnose(error: BaseException) -> Diagnosis | None:
    if not isinstance(error, MysqlError):
        return None
    text = str(error)
    cause = error.cause
    is_second = cause is FailureCause.CONSTRAINT and "raytx_receipts" in text
    case = SpecialCase.SECOND_RECEIPT if is_second else error.case
    return Diagnosis(error, cause, error.may_pass, text, text.strip().partition("\n")[0], case)


def number_of(error: pymysql.Error) -> int:
    return error.args[0] if error.args and isinstance(error.args[0], int) else 0


def classified(error: pymysql.Error) -> MysqlError:
    number = number_of(error)
    text = str(error.args[1] if len(error.args) > 1 else "")
    if isinstance(getattr(error, "original_exception", 0), ssl.SSLCertVerificationError):
        return _Untrusted(text)
    if not number and isinstance(error, pymysql.ProgrammingError):
        # PyMySQL cannot send a parameter, or the app has used a closed cursor.
        return _BadCall(f"SQLSTATE 22000; {_LEFT_OUT}")
    kind = _KIND_OF.get(number)
    if not number or number in _OF_CLIENT:
        return (kind or Unavailable)(text or "the connection to MySQL is closed")
    if number in _DUPLICATES:
        kind = Duplicate
        text = f"duplicate entry for key{text.rpartition(' for key')[2]}"
    elif kind is None:
        kind = _Mistake
        text = f"{_NAMES[number]}; {_LEFT_OUT}" if number in _NAMES else _LEFT_OUT
    elif number == _USER_LIMIT and "max_user_connections" in text:
        kind = _NoRoom
    elif number == READ_ONLY:
        text = "cannot write in a read-only transaction"
    elif number == NOT_IN_XA and "ROLLBACK ONLY" in text:
        kind = RolledBack
    translated = kind(f"MySQL error {number}: {text}")
    translated.number = number
    return translated


def explain(raised: BaseException) -> None:
    """Give a handler's database errors a `MysqlError` as their cause, and no values."""
    text = ""
    for error in reversed(chain_of(raised)):
        if isinstance(error, pymysql.Error):
            if not isinstance(error.__cause__, MysqlError):
                error.__cause__ = classified(error)
            text = "" if isinstance(error.__cause__, _BadCall) else str(error.__cause__)
        if text and package_of(error) in ("pymysql", "sqlalchemy", "django"):
            error.args = (text,)


@contextmanager
def classifying() -> Iterator[None]:
    try:
        yield
    except pymysql.Error as error:
        found = classified(error)
    else:
        return
    # Raised here, the error has no context that quotes values.
    raise found
