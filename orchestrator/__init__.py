"""The engine of raytx: the commit protocol, its log and shards, deployment and the client.

This module also exports the public names that users import through `raytx`.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from raytx.orchestrator.definitions.event import Event, ReceivedEvent
from raytx.orchestrator.definitions.flow import Flow
from raytx.orchestrator.definitions.saga import AbortReason, Context, RollbackOrder, Saga, Step
from raytx.orchestrator.definitions.settings import FaultSettings, Settings
from raytx.orchestrator.definitions.tx import Abort, StepError, StepFailed, Tx, WaitTimeout
from raytx.orchestrator.errors import (
    DefiniteError,
    ErrorCode,
    IndefiniteError,
    InvariantViolation,
    MissingResultsError,
    OverloadedError,
    RaytxError,
    RefusedForNowError,
)
from raytx.orchestrator.retry import RetryPolicy
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.runtime.participant import LedgerRow, ServiceAudit
from raytx.orchestrator.runtime.schedule import Schedule

if TYPE_CHECKING:
    from raytx.orchestrator.client.changes import Change, Changes
    from raytx.orchestrator.client.client import Client
    from raytx.orchestrator.client.connecting import connect
    from raytx.orchestrator.client.handle import (
        AnswerHandle,
        Handle,
        Outcome,
        OutcomeKind,
        QueryHandle,
        Snapshot,
        Waiting,
    )

__all__ = [
    "Abort",
    "AbortReason",
    "AnswerHandle",
    "App",
    "Change",
    "Changes",
    "Client",
    "Context",
    "DefiniteError",
    "ErrorCode",
    "Event",
    "FaultSettings",
    "Flow",
    "Handle",
    "IndefiniteError",
    "InvariantViolation",
    "LedgerRow",
    "MissingResultsError",
    "Outcome",
    "OutcomeKind",
    "OverloadedError",
    "QueryHandle",
    "RaytxError",
    "ReceivedEvent",
    "RefusedForNowError",
    "RetryPolicy",
    "RollbackOrder",
    "Saga",
    "Schedule",
    "ServiceAudit",
    "Settings",
    "Snapshot",
    "Step",
    "StepError",
    "StepFailed",
    "Tx",
    "WaitTimeout",
    "Waiting",
    "connect",
]


def __getattr__(name: str) -> object:
    """Import the client on first use, so that commands such as `raytx list` start quickly."""
    for module in ("handle", "changes", "client", "connecting") if name in __all__ else ():
        if found := getattr(import_module(f"raytx.orchestrator.client.{module}"), name, None):
            return found
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


# If imported under the first release's name, share the modules of the package in `raytx`.
if __name__ == "orchestrator":
    from raytx.old_names import alias

    alias(__name__)
