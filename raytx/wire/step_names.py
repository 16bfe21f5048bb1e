"""The kinds of steps, and the names by which the log and the messages tell them apart.

Stored data relies on these names. Only `kind_of` parses them, and other code asks for a `kind`.
No operation of an app has a colon or a parenthesis in its name.
"""

from enum import Enum, auto
from functools import lru_cache
from typing import Final

PIVOT_PREFIX: Final = "perform:"
QUERY_PREFIX: Final = "query:"
# The service of `Tx.start` and `Tx.signal`. No service of an app can have this name.
OWN_SERVICE: Final = "(raytx)"
TURNS: Final = "raytx_turns"
JOIN: Final = "turn"
WAIT: Final = "turn_wait"
RESUME: Final = "(resume)"
UNDO: Final = "(undo)"
SEAL: Final = "(seal)"
HOLD: Final = "(held)"
RECEIPT: Final = "(receipt)"
FENCE_OFF: Final = "(fence)"
# Asks a service how long the calls of the step in its request may still take effect. The service
# answers at once, so this is the operation of no step.
UNDER_WAY: Final = "(under way)"
# Up to data format 31, this event marked a protected flow whose series was cancelled. No event of
# an app can have this name.
END_OF_SERIES: Final = "(cancel series)"


class StepKind(Enum):
    # A `prepare_`, `transact_` or after-commit `perform_` handler of the app.
    HANDLER = auto()
    # A provider's `perform_x` that a flow awaits. It is logged and sent like a compensating step,
    # so the ledger has its first call and its answer. Its service acknowledges the commit or
    # rollback without a call. `policy/pivots.py` has its rules.
    PIVOT = auto()
    # A `query_x` that a flow awaits. It too is logged and sent like a compensating step, but the
    # flow abandons it as soon as it has answered. It is therefore never among a decision's commits,
    # and no ledger or receipt has it. Its service acknowledges the rollback without doing anything.
    QUERY = auto()
    # A start or a signal, which raytx itself performs after the commit.
    SEND = auto()
    # Joins the queues of `Turns`. Its commit or rollback gives the turn up.
    TURN = auto()
    # Votes once the transaction is first in all of those queues.
    TURN_WAIT = auto()
    # Locks the flow's held changes again.
    RESUME = auto()
    # Discards the changes of the steps that its request lists.
    UNDO = auto()
    # Prepares or commits the flow's open transaction in a service's own database.
    SEAL = auto()
    # The lock row that stores a hold.
    HOLD = auto()
    # Asks a service's own database whether an order has committed; see `receipt_checks`.
    RECEIPT = auto()
    # Asks a database with `commits_last` for a final answer; see `in_doubt`.
    FENCE_OFF = auto()


# The locking steps that raytx adds to a flow.
BUILT_IN: Final = StepKind.RESUME, StepKind.UNDO, StepKind.SEAL
AT_TURNS: Final = StepKind.TURN, StepKind.TURN_WAIT
_BY_OPERATION: Final = {
    RESUME: StepKind.RESUME,
    UNDO: StepKind.UNDO,
    SEAL: StepKind.SEAL,
    HOLD: StepKind.HOLD,
    RECEIPT: StepKind.RECEIPT,
    FENCE_OFF: StepKind.FENCE_OFF,
}


class NamedStep:
    """Gives its kind to a record that names a service and an operation."""

    __slots__ = ()

    @property
    def kind(self) -> StepKind:
        return kind_of(self.operation, self.service)  # type: ignore[attr-defined]


@lru_cache(maxsize=4_096)
def kind_of(operation: str, service: str = "") -> StepKind:
    """Without its service, a send or a turn counts as `HANDLER`, which is how a service sees it."""
    if operation.startswith(QUERY_PREFIX):
        return StepKind.QUERY
    if operation.startswith(PIVOT_PREFIX):
        return StepKind.PIVOT
    if service == OWN_SERVICE:
        return StepKind.SEND
    if service == TURNS:
        return StepKind.TURN if operation == JOIN else StepKind.TURN_WAIT
    return _BY_OPERATION.get(operation, StepKind.HANDLER)


def seal_name(service: str) -> str:
    return f"(seal {service})"


def pivot_method(operation: str) -> str:
    """Return the name of a pivot's handler."""
    return f"perform_{operation.removeprefix(PIVOT_PREFIX)}"


def query_name(operation: str) -> str:
    return operation.removeprefix(QUERY_PREFIX)


def query_method(operation: str) -> str:
    return f"query_{query_name(operation)}"
