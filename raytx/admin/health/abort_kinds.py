"""Tells the aborts that bugs cause from those of outages and of ordinary business."""

import re
from enum import StrEnum
from typing import Final

from raytx.admin.message_details import blames_provider, last_raised_in
from raytx.errors import ErrorCode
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
    if blames_provider(message):
        return AbortKind.OUTAGE
    raised = last_raised_in(message)
    is_bug = code in _BUGS or (raised and not _NO_ANSWER.search(raised))
    return AbortKind.BUG if is_bug else AbortKind.OUTAGE
