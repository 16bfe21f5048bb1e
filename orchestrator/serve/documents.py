"""The JSON documents that the HTTP API sends; the OpenAPI page is generated from them."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from raytx.orchestrator.client.json_results import json_results
from raytx.orchestrator.errors import CATALOGUE, ErrorCode
from raytx.orchestrator.values.redaction import REDACTED
from raytx.orchestrator.values.secret_fields import Secret

if TYPE_CHECKING:
    from raytx.orchestrator.client.handle import Outcome
    from raytx.orchestrator.runtime.app import App

OPEN: Final = "OPEN"
COMMITTED: Final = "COMMITTED"
# As `describe_failure` and `location_of` write it
_SOURCE_LINE: Final = re.compile(r", line \d+, ")
# A slash in their messages comes from the caller's request
_QUOTE_REQUEST: Final = frozenset(
    {
        ErrorCode.INVALID_INPUT,
        ErrorCode.INVALID_KEY,
        ErrorCode.KEY_CONFLICT,
        ErrorCode.UNKNOWN,
        ErrorCode.UNKNOWN_SAGA,
    }
)


class Transaction(msgspec.Struct, frozen=True, kw_only=True):
    """A transaction, with its outcome once there is one."""

    transaction: Annotated[str, Meta(description="The id.")]
    status: Annotated[
        Literal["COMMITTED", "ABORTED", "OPEN"],
        Meta(description="COMMITTED and ABORTED are final. OPEN: there is no decision yet."),
    ]
    key: Annotated[
        str | None, Meta(description="The idempotency key; null in answers to requests by id.")
    ] = None
    results: Annotated[
        dict[str, Any] | None,
        Meta(
            description="Of a commit: what each step that prepared returned, by its name; null if "
            "all results are missing."
        ),
    ] = {}
    results_missing: Annotated[
        bool, Meta(description="Of a commit: the result of at least one step is unavailable.")
    ] = False
    code: Annotated[
        str, Meta(description="Of an abort: the service's code, or one of raytx (E_...).")
    ] = ""
    message: Annotated[str, Meta(description="Of an abort: the reason, for people.")] = ""
    service: Annotated[str, Meta(description="Where it was aborted, if a step was the reason.")] = (
        ""
    )
    step: str = ""
    attempts: int = 0


class Event(msgspec.Struct, frozen=True, kw_only=True):
    """What a webhook gets when a transaction has its outcome."""

    type: Literal["transaction.committed", "transaction.aborted"]
    timestamp: Annotated[str, Meta(description="When it was decided (ISO 8601, UTC).")]
    saga: str
    data: Transaction


class Problem(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Why a request was not carried out (RFC 9457)."""

    title: Annotated[str, Meta(description="The HTTP status in words.")]
    status: int
    code: Annotated[str, Meta(description="Stable, for programs.")]
    detail: Annotated[str, Meta(description="What is wrong, for people.")]
    field: Annotated[
        str, Meta(description="The header, the parameter or the member of the body that is wrong.")
    ] = ""
    remedy: Annotated[str, Meta(description="What to do.")] = ""
    retry_after_ms: Annotated[
        int, Meta(description="When to try again; the header Retry-After has it in seconds.")
    ] = 0


def as_document(outcome: Outcome, app: App | None = None, saga: str = "") -> Transaction:
    """The document of an outcome, without file names or source lines of the server.

    Args:
        outcome: of the transaction.
        app: its models define the JSON form of the results; without it they stay plain data.
        saga: name of the transaction's saga, if it is known.
    """
    message = outcome.message
    if reveals_server(outcome.code, message):
        meaning = CATALOGUE[ErrorCode(outcome.code)].meaning
        message = f"{meaning}; `raytx show {outcome.transaction}` has the details"
    results = outcome.results if outcome.has_results else None
    if results and app is not None:
        results = json_results(app, saga, results)
    return Transaction(
        transaction=outcome.transaction,
        status=outcome.status.value,
        key=outcome.key or None,
        results=results,
        results_missing=outcome.results_missing,
        code=outcome.code,
        message=message,
        service=outcome.service,
        step=outcome.step,
        attempts=outcome.attempts,
    )


def reveals_server(code: str, message: str) -> bool:
    """Whether a message of raytx may quote a path, a URL or a source line of the server."""
    if code not in CATALOGUE:
        # A service's refusal, which is written for the caller
        return False
    return bool(_SOURCE_LINE.search(message)) or ("/" in message and code not in _QUOTE_REQUEST)


def encode(document: msgspec.Struct) -> bytes:
    """JSON of a document; values typed as secrets are redacted."""
    return _ENCODER.encode(document)


def _plain(value: Any) -> Any:
    return REDACTED if isinstance(value, Secret) else str(value)


_ENCODER = msgspec.json.Encoder(enc_hook=_plain)
