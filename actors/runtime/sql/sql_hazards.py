"""Notices a handler of a `SqlService` that writes outside its step, or drops a write."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import wraps
from typing import Any

from raytx.actors.runtime.databases.lender import SQL_SERVICE, watch_connections
from raytx.actors.runtime.handlers.invocation import RefusedRequest
from raytx.actors.runtime.handlers.operation import Operation
from raytx.lending.app_errors import HazardError
from raytx.lending.app_savepoints import SharedSavepoints
from raytx.lending.hazards import HazardRules
from raytx.lending.link import PsycopgLink
from raytx.lending.loan import Loan
from raytx.lending.watched_threads import watching
from raytx.orchestrator.app_code.user_code import app_line, location_of
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.limits import clipped
from raytx.orchestrator.values.redaction import redact


def with_hazards(
    operations: Mapping[str, Operation], rules: HazardRules, warn: Callable[[str], None]
) -> dict[str, Operation]:
    lender = replace(SQL_SERVICE, rules=rules)

    def watched(handler: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(handler)
        def call(db: Any, *arguments: Any) -> Any:
            watch_connections()
            loan = Loan(lender, link := PsycopgLink(db), SharedSavepoints(link), warn=warn)
            try:
                return watching(loan, handler, db, *arguments)
            except HazardError as error:
                loan.failure = error
            finally:
                loan.has_ended = True
                if isinstance(found := loan.failure, HazardError):
                    text = found.describe(app_line(found.stack) or location_of(handler))
                    raise RefusedRequest(ErrorCode.SERVICE_DEFINITION, clipped(redact(text)))

        return call

    return {
        name: operation
        if operation.is_async
        else replace(
            operation,
            run=watched(operation.run),
            commit=operation.commit and watched(operation.commit),
            rollback=operation.rollback and watched(operation.rollback),
        )
        for name, operation in operations.items()
    }
