"""The faults of a rehearsal that end by themselves, and the messages that announce them."""

from enum import StrEnum

import msgspec


class FaultKind(StrEnum):
    # Some of a service's `FaultSettings`.
    SIMULATED = "simulated"
    # Every message between the actor and the other actors is lost.
    PARTITION = "partition"
    # The requests between the actor and the other actors arrive, but their replies are lost.
    LOST_REPLIES = "lost_replies"
    FREEZE = "freeze"
    KILL = "kill"

    @property
    def needs_process(self) -> bool:
        return self in (FaultKind.FREEZE, FaultKind.KILL)

    @property
    def loses_messages(self) -> bool:
        return self in (FaultKind.PARTITION, FaultKind.LOST_REPLIES)


class TimedFault(msgspec.Struct, frozen=True):
    """One fault of one actor.

    Attributes:
        id: unique within a start of the deployment, so that a repeated message does no harm.
        actor: the actor's full name, such as "service-payment".
        values: for `SIMULATED`, the fields of `FaultSettings` that the fault sets.
    """

    id: str
    actor: str
    kind: FaultKind
    values: dict[str, int | float] = {}


class FaultOrder(msgspec.Struct, frozen=True):
    """Has a fault last until a time. A further order can bring that time forward, but not back."""

    fault: TimedFault
    begun_ms: int
    until_ms: int


class FaultReport(msgspec.Struct, frozen=True):
    """What one actor knows about a fault. `strikes` counts the messages or attempts it has hit."""

    fault: TimedFault
    left_ms: int
    strikes: int
