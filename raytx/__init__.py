"""The public names of raytx."""

from typing import TYPE_CHECKING

from raytx import old_names
from raytx.orchestrator import (
    Abort,
    AbortReason,
    App,
    Context,
    DefiniteError,
    ErrorCode,
    Event,
    FaultSettings,
    Flow,
    IndefiniteError,
    InvariantViolation,
    LedgerRow,
    MissingResultsError,
    OverloadedError,
    RaytxError,
    ReceivedEvent,
    RefusedForNowError,
    RetryPolicy,
    RollbackOrder,
    Saga,
    Schedule,
    ServiceAudit,
    Settings,
    Step,
    StepFailed,
    Tx,
    WaitTimeout,
)

if TYPE_CHECKING:
    from raytx.actors.http_service import HttpService
    from raytx.actors.service import Call, NotYet, Refused, SerializableService, Service, State
    from raytx.actors.sql_service import SqlService
    from raytx.orchestrator import (
        AnswerHandle,
        Client,
        Handle,
        Outcome,
        OutcomeKind,
        QueryHandle,
        Snapshot,
        Waiting,
        connect,
    )
    from raytx.orchestrator.admin.operator import Operator
    from raytx.orchestrator.transaction_log.queries import TransactionQuery, TransactionSummary

__all__ = [
    "Abort",
    "AbortReason",
    "AnswerHandle",
    "App",
    "Call",
    "Client",
    "Context",
    "DefiniteError",
    "ErrorCode",
    "Event",
    "FaultSettings",
    "Flow",
    "Handle",
    "HttpService",
    "IndefiniteError",
    "InvariantViolation",
    "LedgerRow",
    "MissingResultsError",
    "NotYet",
    "Operator",
    "Outcome",
    "OutcomeKind",
    "OverloadedError",
    "QueryHandle",
    "RaytxError",
    "ReceivedEvent",
    "Refused",
    "RefusedForNowError",
    "RetryPolicy",
    "RollbackOrder",
    "Saga",
    "Schedule",
    "SerializableService",
    "Service",
    "ServiceAudit",
    "Settings",
    "Snapshot",
    "SqlService",
    "State",
    "Step",
    "StepFailed",
    "TransactionQuery",
    "TransactionSummary",
    "Tx",
    "WaitTimeout",
    "Waiting",
    "connect",
]

old_names.install()

# These names are imported on first use, because importing them takes most of a second and commands
# such as `raytx list` do not need them.
_LATER = {
    **dict.fromkeys(
        (
            "Client",
            "AnswerHandle",
            "Handle",
            "Outcome",
            "OutcomeKind",
            "QueryHandle",
            "Snapshot",
            "Waiting",
            "connect",
        ),
        "raytx.orchestrator",
    ),
    **dict.fromkeys(
        ("Call", "NotYet", "Refused", "SerializableService", "Service", "State"),
        "raytx.actors.service",
    ),
    "HttpService": "raytx.actors.http_service",
    "SqlService": "raytx.actors.sql_service",
    "Operator": "raytx.orchestrator.admin.operator",
    "TransactionQuery": "raytx.orchestrator.transaction_log.queries",
    "TransactionSummary": "raytx.orchestrator.transaction_log.queries",
}


def __getattr__(name: str) -> object:
    from importlib import import_module  # noqa: PLC0415 - not a public name of this package

    if name in _LATER:
        return getattr(import_module(_LATER[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
