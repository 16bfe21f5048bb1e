"""Reads the facts that some stored rows state only in the English of their message.

Those are the `Parked` and `Decided` records of releases up to 0.8.0, and the refusals in lock rows.
The words here are the stored ones, so they never change.
"""

import re
from typing import Final

from raytx.wire.reasons import Reason

_BY_BEGINNING: Final = {
    "waiting for its turn under the provider's rate limit": Reason.RATE_LIMIT,
    "the transaction is running again after a fault": Reason.RUNNING_AGAIN,
    "timed out while ": Reason.STEP_TIMEOUT,
    "another try would call its provider a sixth time": Reason.SIXTH_CALL,
    "this try was ended: ": Reason.ENDED_TRY,
    "resolved by an operator: a provider had served it before a failover": Reason.RESOLVED,
    "cancelled before it was submitted": Reason.UNKNOWN_KEY,
}
_HELD_KEY: Final = re.compile(r"key .(.*). is held by transaction ([0-9a-f]{32})\b")
_CONFIRMATION: Final = re.compile(r"--served ([\w.]+@[0-9a-f]+)")
_FAILED_STEP: Final = re.compile(r"step .(.*?). failed at ")


def reason_in(message: str) -> Reason:
    """Return the reason of an abort, a parking or a wait."""
    found = (reason for words, reason in _BY_BEGINNING.items() if message.startswith(words))
    return next(found, Reason.OTHER)


def held_key_in(message: str) -> tuple[str, str] | None:
    """Return the key and holder of an E_HELD that a service has loaded from a lock row."""
    found = _HELD_KEY.match(message)
    return (found[1], found[2]) if found else None


def confirmation_in(message: str) -> str:
    """Return the `STEP@DIGEST` with which an operator can confirm a request, or ""."""
    found = _CONFIRMATION.search(message)
    return found[1] if found else ""


def failed_step_in(message: str) -> str:
    """Return the name of the step that has caused a parking with E_SERVICE_ERROR, or ""."""
    found = _FAILED_STEP.match(message)
    return found[1] if found else ""
