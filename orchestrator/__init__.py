"""The engine of raytx: the commit protocol, and its log, shards and storage.

This module also exports public names, including the client's, which earlier releases had here.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from raytx.orchestrator.application.app import App
from raytx.orchestrator.application.participant import LedgerRow, ServiceAudit
from raytx.orchestrator.application.schedule import Schedule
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

if TYPE_CHECKING:
    from raytx.client.changes import Change, Changes
    from raytx.client.client import Client
    from raytx.client.connecting import connect
    from raytx.client.handle import (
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
    if name in __all__:
        for module in ("handle", "changes", "client", "connecting"):
            if found := getattr(import_module(f"raytx.client.{module}"), name, None):
                return found
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
