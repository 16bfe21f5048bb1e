"""The transactions that an operator has selected, and the results of acting on them."""

from enum import StrEnum

import msgspec


class ActionStatus(StrEnum):
    """The outcome of an operator action on one transaction."""

    DONE = "done"
    # An erasure is stored, and completes by itself after the transaction's late rollbacks.
    PENDING = "pending"
    # The action was refused, and definitely changed nothing.
    REFUSED = "refused"
    # No answer arrived in time. It is safe to repeat the action.
    UNKNOWN = "unknown"
    # A dry run selected the transaction.
    DRY_RUN = "dry_run"


class ActionResult(msgspec.Struct, frozen=True):
    """The result of an operator action on one transaction.

    `state` is the state that the transaction had before the action.
    """

    transaction: str
    flow: str = msgspec.field(name="saga")
    state: str
    done: ActionStatus
    code: str = ""
    message: str = ""


class Selected(msgspec.Struct, frozen=True):
    transaction: str
    flow: str = msgspec.field(name="saga")
    state: str
    # Whether the transaction is a flow that waits for an event or a timer.
    sleeping: bool = False

    def result(self, done: ActionStatus, code: str = "", message: str = "") -> ActionResult:
        return ActionResult(self.transaction, self.flow, self.state, done, str(code), message)
