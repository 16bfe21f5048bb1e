"""Decides what the result of an envelope means for its step, without I/O."""

from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from raytx.actors.runtime.databases.postgres.errors import NO_SLOT
from raytx.actors.runtime.databases.protocol.jobs import (
    Failure,
    FailureCause,
    StepFailedError,
    without_slot,
)
from raytx.actors.runtime.databases.web.client import StatusError
from raytx.actors.runtime.databases.web.envelope import (
    REDIRECTS,
    CannotConnectError,
    EndpointError,
    NoAnswerError,
    RejectedError,
    WebEnvelope,
    WebOutcome,
    WebReason,
    WebReply,
    WebRequest,
    is_success,
    redirect_remedy,
    retry_after_ms,
)
from raytx.errors import ErrorCode
from raytx.limits import clipped
from raytx.values.redaction import redact
from raytx.wire.reasons import Reason

# These statuses say nothing about the request itself, so a later attempt may succeed.
_RETRIED: Final = (401, 403, 408, 425, 429)
# These statuses show an outage or a conflict, and no bug.
_PASSING: Final = (408, 409, 425, 429, 502, 503, 504)
_REQUEST_CHARS_MAX: Final = 200
_LOCK_NOT_AVAILABLE = "55P03"
_SERIALIZATION_FAILURE = "40001"
_CODES: Final[Mapping[str | None, str]] = {
    WebReason.TOO_LARGE: ErrorCode.TOO_LARGE,
    WebReason.MALFORMED: ErrorCode.INVALID_INPUT,
}
_UNCLAIMED: Final = "the app does not see raytx's lock: check that both use the same database"
UPGRADE_MIDDLEWARE: Final = "use the current raytx-web on every replica"


class Mistake(NamedTuple):
    """A mistake in the set-up of a web service, and its remedy."""

    found: str
    remedy: str = ""

    @classmethod
    def reported(cls, text: str) -> Mistake:
        """Pass on the middleware's own words, which include any remedy."""
        return cls(clipped(redact(text)))

    def __str__(self) -> str:
        return f"{self.found}: {self.remedy}" if self.remedy else self.found


def refusal_code(status: int, refusals: Mapping[Any, str]) -> str:
    """Return the code with which an app's status refuses the step, or "" if it is retried."""
    is_final = HTTPStatus.BAD_REQUEST <= status < HTTPStatus.INTERNAL_SERVER_ERROR
    return refusals.get(status) or (f"HTTP_{status}" if is_final and status not in _RETRIED else "")


def failure_of_status(error: StatusError, *, has_written: bool) -> Failure:
    """Classify a response of the app that does not refuse the step."""
    response = error.response
    if has_written and response.has_redirect_location:
        message = (
            f"{error}, so its writes were rolled back: {redirect_remedy(response.status_code)}"
        )
        return failure(FailureCause.MISFIT, ErrorCode.SERVICE_DEFINITION, message)
    found = failure(
        FailureCause.RAISED, ErrorCode.SERVICE_ERROR, str(error), retry_after_ms(response)
    )
    return (
        found._replace(reason=Reason.PASSING_ERROR) if response.status_code in _PASSING else found
    )


def failure_of_error(error: EndpointError) -> Failure:
    """Classify a missing reply. A gateway's 5xx may hide a request that the app has run."""
    if error.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
        message = f"{error}: send less, or raise the limit of the middleware or the gateway"
        return failure(FailureCause.MISFIT, ErrorCode.TOO_LARGE, message)
    if isinstance(error, RejectedError) and error.status == HTTPStatus.BAD_REQUEST:
        return failure(FailureCause.MISFIT, ErrorCode.INVALID_INPUT, str(error))
    is_turned_away = HTTPStatus.MULTIPLE_CHOICES <= error.status < HTTPStatus.INTERNAL_SERVER_ERROR
    is_definite = isinstance(error, CannotConnectError) or (
        is_turned_away and not isinstance(error, NoAnswerError)
    )
    cause = FailureCause.RAISED if is_definite else FailureCause.LOST
    return failure(cause, ErrorCode.UNAVAILABLE, str(error), error.retry_after_ms)


def failure_of_reply(
    envelope: WebEnvelope, reply: WebReply, *, is_prepared: bool, waited_ms: int
) -> Failure | None:
    """Return None if the handler gets the responses. `is_prepared` is true if the vote exists."""
    match reply.outcome:
        case WebOutcome.CONFLICT if reply.sqlstate == NO_SLOT:
            return _out_of_memory(redact(reply.message))
        case WebOutcome.CONFLICT:
            # Only a real wait is repeated in the same execution, and only if its name is free.
            may_repeat = waited_ms >= envelope.lock_timeout_ms and not is_prepared
            cause = _conflict_cause(reply.sqlstate, may_repeat=may_repeat)
            return failure(cause, "", reply.message or "a conflict in the web service's database")
        case WebOutcome.REFUSED:
            code = _CODES.get(reply.reason, ErrorCode.SERVICE_DEFINITION)
            return failure(FailureCause.MISFIT, code, reply.message)
        case WebOutcome.UNCLAIMED:
            return failure(FailureCause.RAISED, ErrorCode.UNAVAILABLE, _UNCLAIMED)
        case WebOutcome.ERROR:
            state = f" (SQLSTATE {reply.sqlstate})" if reply.sqlstate else ""
            problem = f"has failed: {reply.message}{state}"
        case _:
            problem = _contradiction(envelope, reply, is_prepared=is_prepared)
    message = f"the middleware {problem}"
    return failure(FailureCause.LOST, ErrorCode.UNAVAILABLE, message) if problem else None


def settled(found: Failure, has_left_trace: Callable[[], bool]) -> Failure:
    """Let a lost request be retried alone, if it is neither running nor prepared.

    Call this after releasing the claim, when no further copy of the request can begin.
    """
    is_gone = found.cause is FailureCause.LOST and not has_left_trace()
    return found._replace(cause=FailureCause.RAISED) if is_gone else found


def summaries(requests: list[WebRequest], reply: WebReply | None, error: str = "") -> list[str]:
    """Give each request's method, path and status, and nothing that may be a credential."""
    statuses = [str(response.status) for response in reply.responses] if reply else []
    why = clipped(redact(reply.message if reply else error))
    statuses += [f"no response, because {why}"] if why else []
    statuses += ["no response"] * len(requests)
    return [
        f"{clipped(request.describe(), _REQUEST_CHARS_MAX)}: {status}"
        for request, status in zip(requests, statuses, strict=False)
    ]


def failure(cause: FailureCause, code: str, message: str, retry_after_ms: int = 0) -> Failure:
    return Failure(cause, code, clipped(redact(message)), retry_after_ms)


def misfit(message: str) -> StepFailedError:
    return StepFailedError(failure(FailureCause.MISFIT, ErrorCode.SERVICE_DEFINITION, message))


def _out_of_memory(text: str) -> Failure:
    """Only the server's words tell apart the limits that share this state, and only in English."""
    if "prepared transactions" in text:
        return without_slot(text)
    message = (
        f"its database is out of memory ({text}). At SERIALIZABLE, that usually means predicate "
        "locks: raise PostgreSQL's max_pred_locks_per_transaction. Otherwise check "
        "max_locks_per_transaction and max_prepared_transactions"
    )
    return failure(FailureCause.CONFLICT, ErrorCode.UNAVAILABLE, message)


def _conflict_cause(sqlstate: str, *, may_repeat: bool) -> FailureCause:
    if sqlstate == _LOCK_NOT_AVAILABLE and may_repeat:
        return FailureCause.LOCKED
    return FailureCause.STALE if sqlstate == _SERIALIZATION_FAILURE else FailureCause.CONFLICT


def _contradiction(envelope: WebEnvelope, reply: WebReply, *, is_prepared: bool) -> str:
    """Describe a reply that would let a flow commit without its writes, or with a part of them."""
    accepts = envelope.redirects_succeed and REDIRECTS in reply.knows
    successes = [is_success(one.status, redirects_succeed=accepts) for one in reply.responses]
    is_complete = len(successes) == len(envelope.requests) and all(successes)
    is_refused = 0 < len(successes) <= len(envelope.requests) and not successes[-1]
    is_due = is_complete and envelope.prepare is not None
    if reply.outcome is WebOutcome.OPEN:
        return "" if is_due and envelope.open else "has kept writes that it should not have kept"
    if not (is_complete or is_refused) or is_due != (reply.outcome is WebOutcome.PREPARED):
        return f"answered {reply.outcome}, which does not fit its responses"
    return "answered prepared, but the database disagrees" if is_due and not is_prepared else ""
