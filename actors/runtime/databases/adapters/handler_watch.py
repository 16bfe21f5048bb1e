"""Watches for the hazards of a handler to which no engine or Django connection is lent."""

from collections.abc import Callable
from dataclasses import replace
from functools import wraps
from typing import Any

from raytx.actors.runtime.databases.adapters.lender import SQL_SERVICE, watch_connections
from raytx.actors.runtime.handlers.invocation import RefusedRequest
from raytx.app_code.user_code import app_line, location_of
from raytx.errors import ErrorCode
from raytx.hazards.rules import HazardRules
from raytx.lending.app_errors import HazardError
from raytx.lending.link import Link, PsycopgLink
from raytx.lending.loan import Loan
from raytx.lending.savepoints.app_savepoints import SharedSavepoints
from raytx.lending.watched_threads import watching
from raytx.limits import clipped
from raytx.values.redaction import redact


class HandlerWatch:
    def __init__(self, rules: HazardRules, warn: Callable[[str], None] | None) -> None:
        self._lender = replace(SQL_SERVICE, rules=rules)
        self._warn = warn

    def watched(self, handler: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a handler of a `SqlService`."""
        return wraps(handler)(lambda db, *more: self.call(PsycopgLink(db), handler, db, *more))

    def call(self, link: Link, handler: Callable[..., Any], *arguments: Any) -> Any:
        """Raise `RefusedRequest` for a refused hazard, even if the handler has caught it."""
        watch_connections()
        loan = Loan(self._lender, link, SharedSavepoints(link), warn=self._warn)
        try:
            return watching(loan, handler, *arguments)
        except HazardError as error:
            loan.failure = error
        finally:
            loan.has_ended = True
            found = loan.failure
            if isinstance(found, HazardError):
                text = found.describe(app_line(found.stack) or location_of(handler))
                raise RefusedRequest(ErrorCode.SERVICE_DEFINITION, clipped(redact(text)))
