"""Tells the aborts that bugs cause from those of outages and of ordinary business."""

import re
from enum import StrEnum
from typing import Final

from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.retry import PROVIDER_IS_DOWN
from raytx.orchestrator.transaction_log.undone_work import is_failure

# raytx reports these outcomes, but correct code meets them in the ordinary course of business.
_EXPECTED: Final = (ErrorCode.TOO_LITTLE, ErrorCode.HELD, ErrorCode.WAIT_TIMEOUT)
_BUGS: Final = (
    ErrorCode.FLOW_FAILED,
    ErrorCode.REPLAY,
    ErrorCode.BUILDER_FAILED,
    ErrorCode.INVALID_INPUT,
    ErrorCode.TOO_LARGE,
    ErrorCode.FINGERPRINT,
    ErrorCode.SERVICE_ERROR,
    ErrorCode.QUARANTINED,
    ErrorCode.SAGA_DEFINITION,
    ErrorCode.SERVICE_DEFINITION,
)
# A step whose handler keeps raising ends with E_SERVICE_UNAVAILABLE, like a step that gets no
# answer. The log keeps the exception only in the message.
_RAISED: Final = re.compile(rf"; last: {ErrorCode.SERVICE_ERROR}: (_?[A-Z]\w*)(?::| \(|$)")
# Exceptions with these names say that another system did not answer.
_NO_ANSWER: Final = re.compile("Connect|Timeout|^IndefiniteError$")


class AbortKind(StrEnum):
    """Why a transaction has failed. The most urgent kind comes first."""

    BUG = "bug"
    OUTAGE = "outage"
    BUSINESS = "business"


def abort_kind(code: str, message: str = "") -> AbortKind:
    """Classify an abort. Without its message, a handler's exception counts as an outage."""
    if not is_failure(code) or code in _EXPECTED:
        return AbortKind.BUSINESS
    if PROVIDER_IS_DOWN in message:
        return AbortKind.OUTAGE
    raised = _RAISED.search(message)
    is_bug = code in _BUGS or (raised is not None and not _NO_ANSWER.search(raised[1]))
    return AbortKind.BUG if is_bug else AbortKind.OUTAGE
