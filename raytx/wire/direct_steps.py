"""What the log and the messages say about a *direct step*, which a database commits at once.

Such a step is a `prepare_x` of a `DatabaseService`. The service keeps no ledger for it: the log has
the request, and a *barrier* among the service's receipts has the result and the step's progress.
"""

from enum import IntFlag
from typing import Final

import msgspec


class Direct(IntFlag):
    """The handlers that a step had when it began. These values are stored."""

    PREPARE = 1
    COMMIT = 2
    UNDO = 4


NOT_DIRECT: Final = 0


class DirectTerms(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The part of a command that only a direct step has."""

    # An encoded `OrderName` with the step's barrier, and the order's key for an operator.
    identity: str
    key: str
    # A `Direct`.
    handlers: int
    # Whether the log has the step's result, so that its barrier must exist.
    is_applied: bool = False
    # Whether an operator has let the order go on, although a lost run may have committed it.
    may_replay: bool = False


def is_kept(handlers: int) -> bool:
    """Whether a step is a direct one without an undo, whose changes outlast an abort."""
    return bool(handlers) and not handlers & Direct.UNDO
