"""How the log and the messages name pivots, query steps and turns. Stored data relies on this.

A *pivot* is a provider's `perform_x` that a flow awaits. It is logged and sent like a compensating
step, so the ledger has its first call and its answer. Its service acknowledges the commit or
rollback without a call. `policy/pivots.py` has its rules.

A *query step* is a `query_x` handler that a flow awaits. It too is logged and sent like a
compensating step, but the flow abandons it as soon as it has answered. It is therefore never among
a decision's commits, and no ledger or receipt has it. Its service acknowledges the rollback without
doing anything.
"""

from typing import Final, Protocol

# No name of an app's operation has a colon. This prefix is stored.
PIVOT_PREFIX: Final = "perform:"
# The event by which a cancel reaches the successors of a flow that cannot be cancelled itself. No
# event of an app can have this name.
END_OF_SERIES: Final = "(cancel series)"

# No name of an app's operation has a colon. This prefix is stored.
QUERY_PREFIX: Final = "query:"

TURNS: Final = "raytx_turns"
# The step that joins the queues. Its commit or rollback gives the turn up.
JOIN: Final = "turn"
# The step that votes once the transaction is first in all of its queues.
WAIT: Final = "turn_wait"


def is_pivot(operation: str) -> bool:
    return operation.startswith(PIVOT_PREFIX)


def pivot_method(operation: str) -> str:
    """Return the name of a pivot's handler."""
    return f"perform_{operation.removeprefix(PIVOT_PREFIX)}"


def is_query(operation: str) -> bool:
    return operation.startswith(QUERY_PREFIX)


def query_name(operation: str) -> str:
    return operation.removeprefix(QUERY_PREFIX)


def query_method(operation: str) -> str:
    return f"query_{query_name(operation)}"


class _Step(Protocol):
    @property
    def service(self) -> str: ...

    @property
    def operation(self) -> str: ...


def is_turn(step: _Step) -> bool:
    return step.service == TURNS and step.operation == JOIN
