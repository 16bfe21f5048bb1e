"""Tells the exceptions that correct code meets too, such as outages and conflicts, from bugs."""

import re
from typing import Final

from raytx.actors.runtime.steps import ledger
from raytx.errors import ErrorCode, IndefiniteError
from raytx.wire.messages import Command, Reply, Status
from raytx.wire.reasons import Reason

# Libraries and apps share no classes for these errors, so only names and texts identify them.
_PASSING: Final = re.compile(
    # An outage.
    r"^(Connection\w*Error|TimeoutError)\b| answered (408|409|425|429|50[2-4])\b"
    r"|^OperationalError: (\(\S+\) )?(connection |database is locked)"
    # A provider is still busy with an earlier attempt.
    r"|^(HTTP\w*Error|ClientResponseError): (Client error '|HTTP Error )?(408|409|425)\b"
    # A conflict or a cancelled statement.
    r"|\b(DeadlockDetected|LockNotAvailable|SerializationFailure|QueryCanceled)"
    r"|^OperationalError: (canceling statement|\((1317|3024),)"
)


class PassingError(IndefiniteError):
    """An error that raytx itself raises in a handler's place, and that is no bug of the app."""


def reason_of(error: BaseException, description: str) -> Reason:
    """Classify a handler's exception. Its description begins with the name of its class."""
    is_passing = isinstance(error, PassingError) or _PASSING.search(description)
    return Reason.PASSING_ERROR if is_passing else Reason.OTHER


def error_reply(
    command: Command, error: BaseException, description: str, code: str = ErrorCode.SERVICE_ERROR
) -> Reply:
    reason = reason_of(error, description)
    return ledger.answer(command, Status.ERROR, code, description, reason_code=reason)
