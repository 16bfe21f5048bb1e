"""How the log and the messages name the steps of `Turns`. Stored data relies on this."""

from typing import Final, Protocol

TURNS: Final = "raytx_turns"
# The step that joins the queues. Its commit or rollback gives the turn up.
JOIN: Final = "turn"
# The step that votes once the transaction is first in all of its queues.
WAIT: Final = "turn_wait"


class _Step(Protocol):
    @property
    def service(self) -> str: ...

    @property
    def operation(self) -> str: ...


def is_turn(step: _Step) -> bool:
    return step.service == TURNS and step.operation == JOIN
