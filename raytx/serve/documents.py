"""The JSON documents of the HTTP API: outcomes, webhook events, and problems with their status."""

import logging
import re
from collections.abc import Mapping
from http import HTTPStatus
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta
from starlette.requests import Request
from starlette.responses import Response

from raytx.application.app import App
from raytx.client.handle import Outcome, Waiting
from raytx.client.json_forms import json_outcome
from raytx.errors import (
    CATALOGUE,
    DefiniteError,
    ErrorCode,
    IndefiniteError,
    RaytxError,
    RefusedForNowError,
    entry_of,
)
from raytx.limits import clipped
from raytx.orchestrator.transaction_log.queries import TransactionSummary
from raytx.telemetry.event_log import iso
from raytx.values.json_styles import NO_STYLES, JsonStyles
from raytx.values.redaction import REDACTED, redact
from raytx.values.value_types import Secret
from raytx.wire.records import StoredTransaction

OPEN: Final = "OPEN"
COMMITTED: Final = "COMMITTED"
# This matches source locations as `describe_failure` and `location_of` format them.
_SOURCE_LINE: Final = re.compile(r", line \d+, ")
# The messages of these errors quote the caller's request, so a slash in them does not reveal a
# server path.
_QUOTE_REQUEST: Final = frozenset(
    {
        ErrorCode.INVALID_INPUT,
        ErrorCode.INVALID_KEY,
        ErrorCode.KEY_CONFLICT,
        ErrorCode.KEY_SPENT,
        ErrorCode.KEY_LOST,
        ErrorCode.UNKNOWN,
        ErrorCode.UNKNOWN_SAGA,
        ErrorCode.UNKNOWN_EVENT,
        ErrorCode.EVENT_CONFLICT,
        ErrorCode.TOO_LATE,
        ErrorCode.WAIT_TIMEOUT,
        ErrorCode.RESULTS_MISSING,
    }
)
# The default delay for refusals that do not say when to retry.
RETRY_AFTER_MS: Final = 1_000
KEY_HEADER: Final = "Idempotency-Key"
ENCODING_HEADER: Final = "Content-Encoding"
DETAIL_CHARS_MAX: Final = 2_000
_STATUS_OF: Final = {
    ErrorCode.INVALID_INPUT: HTTPStatus.UNPROCESSABLE_ENTITY,
    ErrorCode.INVALID_KEY: HTTPStatus.BAD_REQUEST,
    ErrorCode.UNAUTHORIZED: HTTPStatus.UNAUTHORIZED,
    ErrorCode.UNKNOWN: HTTPStatus.NOT_FOUND,
    ErrorCode.UNKNOWN_SAGA: HTTPStatus.NOT_FOUND,
    ErrorCode.UNKNOWN_EVENT: HTTPStatus.NOT_FOUND,
    ErrorCode.KEY_CONFLICT: HTTPStatus.CONFLICT,
    ErrorCode.KEY_SPENT: HTTPStatus.GONE,
    ErrorCode.KEY_LOST: HTTPStatus.GONE,
    ErrorCode.KEY_ABORTED: HTTPStatus.CONFLICT,
    ErrorCode.EVENT_CONFLICT: HTTPStatus.CONFLICT,
    ErrorCode.NOT_REDRIVABLE: HTTPStatus.CONFLICT,
    ErrorCode.REDRIVEN: HTTPStatus.CONFLICT,
    ErrorCode.TOO_LATE: HTTPStatus.GONE,
    ErrorCode.POSITION_EXPIRED: HTTPStatus.GONE,
    ErrorCode.POSITION_LOST: HTTPStatus.GONE,
    ErrorCode.RESULTS_MISSING: HTTPStatus.GONE,
    ErrorCode.TOO_LARGE: HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    ErrorCode.OVERLOADED: HTTPStatus.TOO_MANY_REQUESTS,
    ErrorCode.DISK_FULL: HTTPStatus.SERVICE_UNAVAILABLE,
}


_Reformatted = Annotated[
    list[str],
    Meta(
        description="Present only if a deploy has changed a model: the values whose JSON may "
        "differ from their earlier JSON, as `input`, `results.STEP` or `value`."
    ),
]
_RedriveOf = Annotated[
    str,
    Meta(
        description="Present only after a redrive: the id of the aborted transaction whose key "
        "this one has taken over. This outcome replaces that abort."
    ),
]
_NotFound = Annotated[
    bool,
    Meta(
        description="Present only if a cancel has found no transaction with the key, and so has "
        "undone nothing. The key was never used, or has expired and may have committed."
    ),
]


class Wait(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The event or timer that a sleeping flow is waiting for."""

    event: Annotated[str, Meta(description="The event's name; empty for a timer.")]
    item: Annotated[str, Meta(description="Distinguishes several events with the same name.")]
    since: Annotated[str, Meta(description="When the wait began (ISO 8601, UTC).")]
    until: Annotated[str, Meta(description="When it times out, or the timer is due.")]
    any_of: Annotated[
        list[str], Meta(description="All events that end the wait, if there are several.")
    ] = []


class Transaction(msgspec.Struct, frozen=True, kw_only=True):
    """A transaction, with its outcome once there is one."""

    transaction: Annotated[str, Meta(description="The id.")]
    status: Annotated[
        Literal["COMMITTED", "ABORTED", "OPEN"],
        Meta(description="COMMITTED and ABORTED are final for this id. OPEN: no decision yet."),
    ]
    key: Annotated[
        str | None, Meta(description="The idempotency key; null in answers to requests by id.")
    ] = None
    results: Annotated[
        dict[str, Any] | None,
        Meta(
            description="After a commit: the result of each prepared step, by name; null if "
            "all results are missing. While a flow waits: its results so far."
        ),
    ] = {}
    results_missing: Annotated[
        bool, Meta(description="After a commit: the result of at least one step is unavailable.")
    ] = False
    code: Annotated[
        str, Meta(description="After an abort: the service's code, or a raytx code (E_...).")
    ] = ""
    message: Annotated[str, Meta(description="After an abort: the human-readable reason.")] = ""
    service: Annotated[str, Meta(description="The service whose step caused the abort.")] = ""
    step: str = ""
    attempts: int = 0
    applied: Annotated[
        bool, Meta(description="Every service has applied the decision, so later requests see it.")
    ] = False
    value: Annotated[Any, Meta(description="After a commit: what the flow returned.")] = None
    waiting: Annotated[
        Wait | None, Meta(description="Set while the status is OPEN because a flow sleeps.")
    ] = None
    reformatted: _Reformatted | msgspec.UnsetType = msgspec.UNSET
    redrive_of: _RedriveOf | msgspec.UnsetType = msgspec.UNSET
    not_found: _NotFound | msgspec.UnsetType = msgspec.UNSET


class ChangeDocument(msgspec.Struct, frozen=True, kw_only=True):
    """A committed transaction in the change feed."""

    position: Annotated[str, Meta(description="The `after` that continues behind this change.")]
    transaction: Annotated[str, Meta(description="The id.")]
    key: str
    saga: str
    version: int
    at: Annotated[str, Meta(description="The time of the commit (ISO 8601, UTC).")]
    labels: dict[str, str]
    input: Any
    results: Annotated[dict[str, Any], Meta(description="The result of each step, by name.")]
    value: Annotated[Any, Meta(description="What the flow returned.")]
    results_missing: Annotated[bool, Meta(description="A result is erased or has expired.")]
    erased: Annotated[bool, Meta(description="An operator has erased the transaction's content.")]
    reformatted: _Reformatted | msgspec.UnsetType = msgspec.UNSET


class ChangePage(msgspec.Struct, frozen=True, kw_only=True):
    """The next changes, oldest first."""

    changes: list[ChangeDocument]
    position: Annotated[str, Meta(description="The `after` of the next request.")]
    more: Annotated[bool, Meta(description="The log has more records, so ask again at once.")]


class Listed(msgspec.Struct, frozen=True, kw_only=True):
    """A transaction in a list. Look it up to get its results."""

    transaction: Annotated[str, Meta(description="The id.")]
    status: Literal["COMMITTED", "ABORTED", "OPEN"]
    key: Annotated[str, Meta(description="The idempotency key.")]
    saga: str
    began: Annotated[str, Meta(description="When it began (ISO 8601, UTC).")]
    code: Annotated[str, Meta(description="After an abort: the reason as a code.")]
    labels: dict[str, str]
    waiting: Annotated[Wait | None, Meta(description="Set while a flow sleeps.")]
    value: (
        Annotated[
            Any,
            Meta(
                description="What a committed flow returned. It is left out if the caller may not "
                "look the transaction up, or the value is larger than 4 KiB."
            ),
        ]
        | msgspec.UnsetType
    ) = msgspec.UNSET


class Page(msgspec.Struct, frozen=True, kw_only=True):
    """One page of a search for transactions, newest first."""

    transactions: list[Listed]
    next: Annotated[
        str | None, Meta(description="The value of `after` for the next page; null on the last.")
    ]


class Started(msgspec.Struct, frozen=True, kw_only=True):
    """A transaction that has been stored durably, now or by an earlier request with its key."""

    transaction: Annotated[str, Meta(description="The id.")]
    key: Annotated[str, Meta(description="The idempotency key.")]


class Redriven(msgspec.Struct, frozen=True, kw_only=True):
    """A new attempt that has been stored durably, now or by an earlier redrive."""

    transaction: Annotated[str, Meta(description="The id of the key's newest attempt.")]
    redrive_of: Annotated[str, Meta(description="The id in the request.")]


class AcceptedEvent(msgspec.Struct, frozen=True, kw_only=True):
    """An event that has been stored durably. The transaction's outcome shows its effect."""

    transaction: str
    event: str
    item: str


class Event(msgspec.Struct, frozen=True, kw_only=True):
    """The body of a webhook, sent when a transaction has its outcome."""

    type: Literal["transaction.committed", "transaction.aborted"]
    timestamp: Annotated[str, Meta(description="When it was decided (ISO 8601, UTC).")]
    saga: str
    data: Transaction


class Problem(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The reason why a request failed (RFC 9457)."""

    title: Annotated[str, Meta(description="The HTTP status in words.")]
    status: int
    code: Annotated[str, Meta(description="Stable, for programs.")]
    detail: Annotated[str, Meta(description="A human-readable description of the problem.")]
    field: Annotated[
        str, Meta(description="The header, the parameter or the member of the body that is wrong.")
    ] = ""
    remedy: Annotated[str, Meta(description="What to do.")] = ""
    retry_after_ms: Annotated[
        int, Meta(description="When to try again; the header Retry-After has it in seconds.")
    ] = 0


def as_page(found: list[TransactionSummary], limit: int, values: Mapping[str, Any]) -> Page:
    """Make a page of the first `limit` transactions; a further one means that more pages follow."""
    return Page(
        transactions=[
            _listed(one, values.get(one.transaction, msgspec.UNSET)) for one in found[:limit]
        ],
        next=found[limit - 1].transaction if len(found) > limit else None,
    )


def _listed(one: TransactionSummary, value: Any) -> Listed:
    wait = None if one.decided_ms else one.wait
    status: Literal["OPEN", "ABORTED", "COMMITTED"] = "OPEN"
    if one.decided_ms:
        status = "ABORTED" if one.code else "COMMITTED"
    return Listed(
        transaction=one.transaction,
        status=status,
        key=one.key,
        saga=one.flow,
        began=iso(one.began_ms),
        code=one.code,
        labels=one.labels,
        value=value,
        waiting=None
        if wait is None
        else Wait(
            event=wait.event, item=wait.item, since=iso(wait.since_ms), until=iso(wait.until_ms)
        ),
    )


def as_document(
    found: Outcome | Waiting,
    key: str,
    app: App,
    flow: str,
    stored: StoredTransaction | None,
    *,
    styles: JsonStyles = NO_STYLES,
) -> Transaction:
    """Build the document of an outcome or a sleeping flow, hiding server paths and source lines."""
    fields = json_outcome(app, flow, found, stored, styles)
    if isinstance(found, Waiting):
        fields |= {"status": OPEN, "waiting": Wait(**fields["waiting"])}
    else:
        key = key or found.key
        fields["attempts"] = found.attempts
        if reveals_server(found.code, found.message):
            meaning = CATALOGUE[ErrorCode(found.code)].meaning
            fields["message"] = f"{meaning}; `raytx show {found.transaction}` has the details"
    return Transaction(key=key or None, **fields)


def without_content(found: Transaction, key: str | None) -> Transaction:
    """Reduce the answer to a cancel to whether it worked, for a caller who may not look up."""
    return Transaction(
        transaction=found.transaction,
        status=found.status,
        key=key,
        code=found.code if found.code == ErrorCode.CANCELLED else "",
        applied=found.applied,
    )


def without_details(error: DefiniteError) -> DefiniteError:
    """Replace a message that describes a transaction, for a caller who may not look it up."""
    return DefiniteError(error.code, CATALOGUE[ErrorCode(error.code)].meaning, field=error.field)


def reveals_server(code: str, message: str) -> bool:
    """Return whether a raytx message may contain a server path, URL or source line."""
    if code not in CATALOGUE:
        # This is a service's refusal, whose message is meant for the caller.
        return False
    return bool(_SOURCE_LINE.search(message)) or ("/" in message and code not in _QUOTE_REQUEST)


def encode(document: Any) -> bytes:
    """Encode a document as JSON, redacting values that are typed as secrets."""
    return _ENCODER.encode(document)


_ENCODER = msgspec.json.Encoder(
    enc_hook=lambda value: REDACTED if isinstance(value, Secret) else str(value)
)


class RequestError(DefiniteError):
    """A refused request, with its HTTP status and the header, parameter or field at fault."""

    def __init__(
        self, status: int, message: str, field: str = "", code: str = ErrorCode.INVALID_INPUT
    ) -> None:
        super().__init__(code, message)
        self.status = status
        self.field = field

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.status, self.message, self.field, self.code), self.__dict__


async def error_response(request: Request, error: RaytxError) -> Response:  # noqa: ARG001 - Starlette's signature
    """Turn a `RaytxError` into an HTTP response, for your own Starlette or FastAPI app.

    Register this function with `exception_handlers={RaytxError: error_response}`. The response is a
    problem document (RFC 9457) with the error's code and a matching status, such as 404 for an
    unknown transaction.

    Note:
        The response reveals no path on the server.

        The status is 409 for a reused key or a conflicting event, 410 for a late event or missing
        results, and 429 or 503 with `Retry-After` if the request should be retried.
    """
    return answer_to(error)


def answer_to(error: RaytxError) -> Response:
    field = error.field
    status = _status_of(error)
    retry_after_ms = 0
    if isinstance(error, RefusedForNowError):
        retry_after_ms = error.retry_after_ms
    elif status == HTTPStatus.SERVICE_UNAVAILABLE:
        retry_after_ms = RETRY_AFTER_MS
    entry = entry_of(error.code)
    headers = {"retry-after": str(-(-retry_after_ms // 1_000))} if retry_after_ms else {}
    if status == HTTPStatus.UNAUTHORIZED:
        headers["www-authenticate"] = "Bearer"
    if status == HTTPStatus.UNSUPPORTED_MEDIA_TYPE and field == ENCODING_HEADER:
        headers["accept-encoding"] = "gzip"
    return problem(
        status,
        error.code,
        _detail_of(error),
        field=field,
        remedy=entry.remedy if entry else "",
        retry_after_ms=retry_after_ms,
        headers=headers,
    )


def problem(
    status: int, code: str, detail: str, *, headers: Mapping[str, str] | None = None, **more: Any
) -> Response:
    title = HTTPStatus(status).phrase
    document = Problem(title=title, status=int(status), code=str(code), detail=detail, **more)
    return Response(encode(document), status, headers, "application/problem+json")


def _detail_of(error: RaytxError) -> str:
    if not reveals_server(error.code, error.message):
        return clipped(error.message, DETAIL_CHARS_MAX)
    logging.getLogger("raytx").warning("a request failed: %s", redact(str(error)))
    return f"{CATALOGUE[ErrorCode(error.code)].meaning}; the server's log has the details"


def _status_of(error: RaytxError) -> int:
    if isinstance(error, RequestError):
        return error.status
    if error.code not in CATALOGUE:
        # A query refused the request.
        return HTTPStatus.UNPROCESSABLE_ENTITY
    if not isinstance(error, IndefiniteError) and error.code in _STATUS_OF:
        return _STATUS_OF[ErrorCode(error.code)]
    if isinstance(error, DefiniteError) and not isinstance(error, RefusedForNowError):
        return HTTPStatus.INTERNAL_SERVER_ERROR
    # The request was refused temporarily, or the deployment cannot be reached.
    return HTTPStatus.SERVICE_UNAVAILABLE
