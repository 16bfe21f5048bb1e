"""The public names of raytx."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raytx.actors.database_service import DatabaseService, DjangoService
    from raytx.actors.http_service import HttpService
    from raytx.actors.runtime.migrations.state_migrations import backward_compatible
    from raytx.actors.runtime.providers.rate_limits import RateLimit, RateLimited
    from raytx.actors.service import (
        Call,
        Hold,
        NotYet,
        Refused,
        SerializableService,
        Service,
        State,
        TooLittle,
    )
    from raytx.actors.sql_service import SqlService
    from raytx.actors.subflow import Subflow
    from raytx.actors.web_service import Web, WebService
    from raytx.admin.operator import Operator
    from raytx.orchestrator import (
        Abort,
        AbortReason,
        AnswerHandle,
        App,
        Change,
        Changes,
        Client,
        Context,
        DefiniteError,
        ErrorCode,
        Event,
        FaultSettings,
        Flow,
        Handle,
        IndefiniteError,
        InvariantViolation,
        LedgerRow,
        MissingResultsError,
        Outcome,
        OutcomeKind,
        OverloadedError,
        QueryHandle,
        RaytxError,
        ReceivedEvent,
        RefusedForNowError,
        RetryPolicy,
        RollbackOrder,
        Saga,
        Schedule,
        ServiceAudit,
        Settings,
        Snapshot,
        Step,
        StepError,
        StepFailed,
        Tx,
        Waiting,
        WaitTimeout,
        connect,
    )
    from raytx.orchestrator.transaction_log.queries import TransactionQuery, TransactionSummary

__all__ = [
    "Abort",
    "AbortReason",
    "AnswerHandle",
    "App",
    "Call",
    "Change",
    "Changes",
    "Client",
    "Context",
    "DatabaseService",
    "DefiniteError",
    "DjangoService",
    "ErrorCode",
    "Event",
    "FaultSettings",
    "Flow",
    "Handle",
    "Hold",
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
    "RateLimit",
    "RateLimited",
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
    "StepError",
    "StepFailed",
    "Subflow",
    "TooLittle",
    "TransactionQuery",
    "TransactionSummary",
    "Tx",
    "WaitTimeout",
    "Waiting",
    "Web",
    "WebService",
    "backward_compatible",
    "connect",
]

# Names are imported on first use, because pytest imports this package for its plugin in every
# project. The public names that are not listed here come from `raytx.orchestrator`.
_LATER = {
    **dict.fromkeys(
        (
            "Call",
            "Hold",
            "NotYet",
            "Refused",
            "SerializableService",
            "Service",
            "State",
            "TooLittle",
        ),
        "raytx.actors.service",
    ),
    **dict.fromkeys(("DatabaseService", "DjangoService"), "raytx.actors.database_service"),
    **dict.fromkeys(("RateLimit", "RateLimited"), "raytx.actors.runtime.providers.rate_limits"),
    **dict.fromkeys(("Web", "WebService"), "raytx.actors.web_service"),
    "HttpService": "raytx.actors.http_service",
    "SqlService": "raytx.actors.sql_service",
    "Subflow": "raytx.actors.subflow",
    "backward_compatible": "raytx.actors.runtime.migrations.state_migrations",
    "Operator": "raytx.admin.operator",
    "TransactionQuery": "raytx.orchestrator.transaction_log.queries",
    "TransactionSummary": "raytx.orchestrator.transaction_log.queries",
}


def __getattr__(name: str) -> object:
    from importlib import import_module  # noqa: PLC0415 - not a public name of this package

    if name == "orchestrator":
        return import_module("raytx.orchestrator")
    if name == "__version__":
        return import_module("raytx.orchestrator.version").VERSION
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = getattr(import_module(_LATER.get(name, "raytx.orchestrator")), name)
    return globals()[name]


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
