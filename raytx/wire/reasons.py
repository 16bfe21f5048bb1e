"""Reason codes, which tell apart failures and waits that share an `ErrorCode`.

Records and messages carry them in the field `reason_code`. `stored_messages.py` reads the stored
records that lack the field.
"""

from enum import StrEnum
from typing import Final

DEADLOCK: Final = ": a deadlock, because that transaction is waiting for a key that this one holds"
SIXTH_CALL: Final = "another try would call its provider a sixth time"
TOO_MANY_CALLS: Final = "its calls have been replaced too often"
CURES: Final = "lock those rows before the call, or leave generated ids out of its request"
TIMED_OUT: Final = "timed out while "
ENDED_TRY: Final = "this try was ended: "
UNKNOWN_KEY: Final = "cancelled before it was submitted"
RESOLVED: Final = "resolved by an operator: a provider had served it before a failover or restore"


class Reason(StrEnum):
    """The values are stored. Fields have the type `str`, so a later release may add values."""

    # The error code says all that a rule needs to know.
    OTHER = ""

    # An E_SERVICE_ERROR is an outage or a conflict, which correct code meets too. A flow that is
    # parked for this reason keeps the timeouts of its steps running.
    PASSING_ERROR = "passing_error"

    # A step waits because a provider's rate limit holds back its call.
    RATE_LIMIT = "rate_limit"
    # A step waits because of the simulated faults of its service.
    SIMULATED_DELAY = "simulated_delay"
    # A step's rollback waits for that of a later step.
    ROLLBACK_ORDER = "rollback_order"
    # An E_KEY_FORGOTTEN concerns a rollback's own call. Before its flow's decision, it is a wait.
    FORGOTTEN_ROLLBACK = "forgotten_rollback"
    # A rollback waits in the same way, because it must first repeat its prepare or `ask_x`.
    FORGOTTEN_PREPARE = "forgotten_prepare"
    # A transaction that a fault had parked is being retried.
    RUNNING_AGAIN = "running_again"
    # An E_FAILOVER was found on loading the transaction, so no retry has failed.
    LOADED_IN_DOUBT = "loaded_in_doubt"

    # A flow has aborted because one of its steps has reached its own `timeout`.
    STEP_TIMEOUT = "step_timeout"
    # A flow with the lower limit on calls has used them up during an outage.
    SIXTH_CALL = "sixth_call"
    # A subflow's child has aborted to make room for another try.
    ENDED_TRY = "ended_try"
    # An abort leaves its effects in place, because an operator has finished the work by hand.
    RESOLVED = "resolved"
    # An abort only records the cancel of a key that no transaction had.
    UNKNOWN_KEY = "unknown_key"


# The reasons for which a rollback waits.
KEY_WAITS: Final = (Reason.FORGOTTEN_ROLLBACK, Reason.FORGOTTEN_PREPARE)
ROLLBACK_WAITS: Final = (Reason.ROLLBACK_ORDER, *KEY_WAITS)
