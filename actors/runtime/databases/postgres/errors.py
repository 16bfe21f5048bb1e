"""Classifies PostgreSQL's errors by SQLSTATE, whichever driver has raised them."""

import re
from typing import Final

from psycopg import Error, IntegrityError, NotSupportedError

from raytx.actors.runtime.databases.port import Diagnosis, SpecialCase
from raytx.actors.runtime.databases.protocol.jobs import FailureCause
from raytx.lending.drivers import driver_errors as errors
from raytx.storage.postgres.connection import describe, lacks_room

NO_SLOT: Final = "53200"
# These causes share their states with others, but come from other functions of the server.
_BY_FUNCTION: Final = (
    ("40001", "Serializ", FailureCause.ENTANGLED),
    (NO_SLOT, "PredicateLock|RWConflict|UnsafeConflict", FailureCause.NO_PREDICATE_LOCK),
)
_CAUSES: Final = {"40001": FailureCause.STALE, "40P01": FailureCause.CONFLICT}
_CASES: Final = {
    # PostgreSQL 18 reports `ON DELETE RESTRICT` with this state, and earlier versions with 23503.
    "23001": SpecialCase.KEY,
    "23503": SpecialCase.KEY,
    "23505": SpecialCase.KEY,
    "23P01": SpecialCase.KEY,
    "25006": SpecialCase.READ_ONLY,
    "3B001": SpecialCase.NO_SAVEPOINT,
    "42501": SpecialCase.DENIED,
    NO_SLOT: SpecialCase.NO_SLOT,
    "55000": SpecialCase.VOTE_BUSY,
    "57014": SpecialCase.CANCELLED,
}


def diagnose(raised: BaseException) -> Diagnosis | None:
    is_known = isinstance(raised, Error) or errors.package_of(raised) in errors.OTHER_DRIVERS
    error = errors.database_error(raised) if is_known else None
    if not error:
        return None
    cause, case = _classify(error, error.sqlstate or "")
    text = errors.text_of(error)
    if _lacks_memory(error):
        case = None
        text = ". ".join(filter(None, (text, error.diag.message_hint)))
    return Diagnosis(error, cause, errors.may_pass(error), text, describe(error), case)


def _lacks_memory(error: Error) -> bool:
    """A full table of predicate locks has the same state as a lack of prepared transactions."""
    return error.sqlstate == NO_SLOT and errors.source_of(error) not in (None, "MarkAsPreparing")


def _classify(error: Error, state: str) -> tuple[FailureCause, SpecialCase | None]:
    if isinstance(error, IntegrityError):
        case = SpecialCase.SECOND_RECEIPT if "raytx_receipts" in str(error) else _CASES.get(state)
        return FailureCause.CONSTRAINT, case
    if lacks_room(error):
        return FailureCause.RAISED, SpecialCase.NO_ROOM
    if state == "55P03":
        # A lock timeout and NOWAIT differ only in the server's function that reports them.
        if errors.source_of(error) == "ProcessInterrupts":
            return FailureCause.LOCKED, None
        return FailureCause.CONFLICT, SpecialCase.NOWAIT
    for its_state, functions, cause in _BY_FUNCTION:
        if state == its_state and re.search(functions, errors.source_of(error) or ""):
            return cause, None
    usual = FailureCause.INVALID if errors.is_permanent(error) else FailureCause.RAISED
    case = SpecialCase.UNPREPARABLE if isinstance(error, NotSupportedError) else _CASES.get(state)
    return _CAUSES.get(state, usual), case
