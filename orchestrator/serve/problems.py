"""Turns errors into answers: the HTTP status, and a problem document with the error's code."""

from __future__ import annotations

import logging
import re
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from starlette.responses import Response

from raytx.orchestrator.errors import (
    CATALOGUE,
    DefiniteError,
    ErrorCode,
    RaytxError,
    RefusedForNowError,
)
from raytx.orchestrator.limits import clipped
from raytx.orchestrator.serve.documents import Problem, encode, reveals_server
from raytx.orchestrator.values.redaction import redact

if TYPE_CHECKING:
    from collections.abc import Mapping

# For refusals that do not say when to try again
RETRY_AFTER_MS: Final = 1_000
KEY_HEADER: Final = "Idempotency-Key"
ENCODING_HEADER: Final = "Content-Encoding"
DETAIL_CHARS_MAX: Final = 2_000
_NAMED: Final = re.compile(r"([a-z_]+): ")
_STATUS_OF: Final = {
    ErrorCode.INVALID_INPUT: HTTPStatus.UNPROCESSABLE_ENTITY,
    ErrorCode.INVALID_KEY: HTTPStatus.BAD_REQUEST,
    ErrorCode.UNAUTHORIZED: HTTPStatus.UNAUTHORIZED,
    ErrorCode.UNKNOWN: HTTPStatus.NOT_FOUND,
    ErrorCode.UNKNOWN_SAGA: HTTPStatus.NOT_FOUND,
    ErrorCode.KEY_CONFLICT: HTTPStatus.CONFLICT,
    ErrorCode.TOO_LARGE: HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    ErrorCode.OVERLOADED: HTTPStatus.TOO_MANY_REQUESTS,
    ErrorCode.DISK_FULL: HTTPStatus.SERVICE_UNAVAILABLE,
}


class RequestError(DefiniteError):
    """A request that is not carried out, with the status of the answer.

    Args:
        status: of the answer.
        code: one of `ErrorCode`.
        message: what is wrong and what to do.
        field: the header, parameter or member of the body that is wrong.
    """

    def __init__(self, status: int, code: str, message: str, field: str = "") -> None:
        super().__init__(code, message)
        self.status, self.field = status, field


def answer_to(error: RaytxError) -> Response:
    """The answer to a request that ended with an error."""
    field = _field_of(error)
    status = _status_of(error)
    retry_after_ms = 0
    if isinstance(error, RefusedForNowError):
        retry_after_ms = error.retry_after_ms
    elif status == HTTPStatus.SERVICE_UNAVAILABLE:
        retry_after_ms = RETRY_AFTER_MS
    entry = CATALOGUE.get(error.code)  # type: ignore[call-overload]  # a text may be no code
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
    status: int,
    code: str,
    detail: str,
    *,
    field: str = "",
    remedy: str = "",
    retry_after_ms: int = 0,
    headers: Mapping[str, str] | None = None,
) -> Response:
    """An answer with a problem document."""
    document = Problem(
        title=HTTPStatus(status).phrase,
        status=int(status),
        code=str(code),
        detail=detail,
        field=field,
        remedy=remedy,
        retry_after_ms=retry_after_ms,
    )
    return Response(encode(document), status, headers, "application/problem+json")


def _field_of(error: RaytxError) -> str:
    if isinstance(error, RequestError):
        return error.field
    if error.code == ErrorCode.KEY_CONFLICT:
        return KEY_HEADER
    # The message may begin with it, as in "key: ..."
    named = _NAMED.match(error.message)
    return named[1] if named else ""


def _detail_of(error: RaytxError) -> str:
    if not reveals_server(error.code, error.message):
        return clipped(error.message, DETAIL_CHARS_MAX)
    logging.getLogger("raytx").warning("a request failed: %s", redact(str(error)))
    return f"{CATALOGUE[ErrorCode(error.code)].meaning}; the server's log has the details"


def _status_of(error: RaytxError) -> int:
    if isinstance(error, RequestError):
        return error.status
    if error.code in _STATUS_OF:
        return _STATUS_OF[ErrorCode(error.code)]
    if isinstance(error, DefiniteError) and not isinstance(error, RefusedForNowError):
        return HTTPStatus.INTERNAL_SERVER_ERROR
    # Refused for now, or the deployment cannot be reached
    return HTTPStatus.SERVICE_UNAVAILABLE
