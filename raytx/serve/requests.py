"""Reads a request's idempotency key, wait and JSON body; invalid ones raise `RequestError`."""

import asyncio
import gzip
import io
import re
import zlib
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import datetime
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from starlette.requests import Request

from raytx.definitions.definition import INPUT_BYTES_MAX
from raytx.errors import DefiniteError, ErrorCode
from raytx.limits import ECHO_CHARS_MAX, clipped
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.serve.documents import ENCODING_HEADER, KEY_HEADER, RequestError
from raytx.values.codec import field_name
from raytx.values.json_documents import read_document
from raytx.values.labels import parse_labels
from raytx.values.text_files import compression_of

# The limit is twice that of an input, because JSON takes more space than the stored encoding.
BODY_BYTES_MAX: Final = 2 * INPUT_BYTES_MAX
# A longer body is read in a thread, so that other requests are served meanwhile.
INLINE_BYTES_MAX: Final = 64 * 1024
BODY_S_MAX: Final = 30
WAIT_S_MAX: Final = 60
# The default wait for submits and cancels. Most of these requests take milliseconds, so they return
# with the outcome.
WAIT_S: Final = 10
_PREFERRED_WAIT: Final = re.compile(
    r'(?:^|[\s,;])wait\s*=\s*"?(\d{1,15})(?:\.\d+)?"?\s*(?:[,;]|$)', re.IGNORECASE
)
_RESPOND_ASYNC: Final = re.compile(r"(?:^|[\s,;])respond-async\b", re.IGNORECASE)
_BARE_PERCENT: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")
_CANCEL_PARAMETERS: Final = ("key", "wait")
EVENT_PARAMETERS: Final = ("key", "item", "wait")
SEARCH_LIMIT: Final = 50
CHANGES_LIMIT: Final = 100
SEARCH_LIMIT_MAX: Final = 1_000
_SEARCH_TEXTS: Final = ("flow", "state", "after")
_UTF_8: Final = re.compile(r'charset\s*=\s*"?utf-?8"?\s*(;|$)', re.IGNORECASE)


def key_of(request: Request) -> str:
    """Return the idempotency key, which may be plain or quoted as in structured headers."""
    given = request.headers.getlist(KEY_HEADER)
    if len(given) != 1:
        what = "is missing" if not given else "appears more than once"
        raise RequestError(
            HTTPStatus.BAD_REQUEST,
            f"the header {KEY_HEADER} {what}: send one key that identifies the transaction, "
            "such as the order's number, and reuse it when you retry",
            KEY_HEADER,
            ErrorCode.INVALID_KEY,
        )
    return _key(given[0].encode("latin-1"), KEY_HEADER)


def identity_of(request: Request, allowed: Collection[str] = _CANCEL_PARAMETERS) -> dict[str, Any]:
    """Return client arguments that identify the transaction by its id or else by its key."""
    if "transaction" in request.path_params:
        return {"transaction": request.path_params["transaction"]}
    return {"key": _key_in_url(request, allowed)}


def _key_in_url(request: Request, allowed: Collection[str]) -> str:
    """Return the URL's `key` parameter, which is the percent-encoded idempotency key.

    An encoding that clients interpret differently is rejected, because a POST must not act on a
    guessed key.
    """
    pairs = _parameters(request)
    given = [value for name, _, value in pairs if name == b"key"]
    if len(given) != 1:
        raise _invalid_key("give the transaction's key exactly once, as ?key=...")
    # If a key contains an unencoded &, the rest of the key looks like another parameter.
    is_strict = request.method == "POST"
    if any(
        not equals or (is_strict and name.decode("latin-1") not in allowed)
        for name, equals, _ in pairs
    ):
        raise _invalid_key("the URL has an unknown parameter: write an & in a key as %26")
    if problem := _ambiguity(given[0]):
        raise _invalid_key(problem)
    value = unquote_to_bytes(given[0])
    if value != value.strip(b" "):
        raise _invalid_key(
            "leading and trailing spaces are stripped from headers: put the key in double "
            "quotes (%22)"
        )
    return _key(value, "key")


def wait_of(request: Request, default_s: float) -> float:
    given = request.query_params.get("wait")
    if given is not None:
        return min(_whole_number("wait", given), WAIT_S_MAX)
    preferred = request.headers.get("prefer", "")
    if found := _PREFERRED_WAIT.search(preferred):
        return min(int(found[1]), WAIT_S_MAX)
    return 0 if _RESPOND_ASYNC.search(preferred) else default_s


def deadline_of(request: Request) -> int | None:
    given = request.query_params.get("deadline_ms")
    return None if given is None else _whole_number("deadline_ms", given)


def start_of(request: Request) -> datetime | None:
    if "at" not in request.query_params:
        return None
    with suppress(ValueError):
        at = datetime.fromisoformat(_single_text(request, "at"))
        if at.tzinfo is not None:
            return at
    raise _invalid_parameter("at", "must be a time with a zone, such as 2030-01-02T09:00:00Z")


def wants_applied(request: Request) -> bool:
    given = request.query_params.get("until", "outcome")
    if given not in ("outcome", "applied"):
        raise _invalid_parameter("until", "must be outcome or applied")
    return given == "applied"


def item_of(request: Request) -> str:
    """Return the `item` parameter.

    Misspelt parameters are rejected, because an event cannot be taken back once it is sent.
    """
    refuse_parameters_except(request, *EVENT_PARAMETERS)
    return _single_text(request, "item")


def redrive_of(request: Request) -> tuple[str, list[str]]:
    """Return the parameters `reason` and `include`."""
    refuse_parameters_except(request, "reason", "include")
    return _single_text(request, "reason"), _texts(request, "include")


def search_of(request: Request) -> TransactionQuery:
    """Return the query of a search.

    Misspelt parameters are rejected, because ignoring a filter would list other customers' data.
    """
    refuse_parameters_except(request, "label", "limit", *_SEARCH_TEXTS)
    limit = _limit_of(request, SEARCH_LIMIT)
    texts: dict[str, Any] = {name: _single_text(request, name) or None for name in _SEARCH_TEXTS}
    labels = parse_labels(_texts(request, "label"), "label")
    return TransactionQuery(labels=labels, limit=limit, **texts)


def changes_of(request: Request) -> tuple[str | None, int]:
    """Return the position and the page size of a request for changes.

    A misspelt or empty `after` is rejected, because the feed would otherwise begin again.
    """
    refuse_parameters_except(request, "after", "limit", "wait")
    after = _single_text(request, "after") if "after" in request.query_params else None
    return after, _limit_of(request, CHANGES_LIMIT)


def refuse_parameters_except(request: Request, *known: str) -> None:
    if "saga" in request.query_params and "flow" in known:
        raise _invalid_parameter("saga", "is unknown: write flow")
    if unknown := request.query_params.keys() - set(known):
        raise _invalid_parameter(clipped(min(unknown), ECHO_CHARS_MAX), "is unknown")


def _limit_of(request: Request, default: int) -> int:
    limit = _whole_number("limit", _single_text(request, "limit") or str(default))
    if not 1 <= limit <= SEARCH_LIMIT_MAX:
        raise _invalid_parameter("limit", f"must be 1 to {SEARCH_LIMIT_MAX}")
    return limit


def _single_text(request: Request, name: str) -> str:
    given = _texts(request, name)
    if len(given) > 1:
        raise _invalid_parameter(name, "appears more than once")
    return given[0] if given else ""


def _texts(request: Request, name: str) -> list[str]:
    """Decode all values of a parameter, and reject an ambiguous encoding."""
    given = [
        value for key, _, value in _parameters(request) if unquote_to_bytes(key) == name.encode()
    ]
    if problem := next(filter(None, map(_ambiguity, given)), ""):
        raise RequestError(HTTPStatus.BAD_REQUEST, f"{name}: {problem}", name)
    try:
        return [unquote_to_bytes(value).decode() for value in given]
    except UnicodeDecodeError:
        raise _invalid_parameter(name, "is not UTF-8: write é as %C3%A9") from None


def _parameters(request: Request) -> list[tuple[bytes, bytes, bytes]]:
    """The name, the equals sign and the value of each parameter, still percent-encoded."""
    return [part.partition(b"=") for part in request.scope["query_string"].split(b"&") if part]


def _ambiguity(value: bytes) -> str:
    """Explain why clients disagree on what this encoded key means; "" if it is unambiguous."""
    if b"+" in value:
        return "a + is ambiguous in a URL: write %2B for a plus, and %20 for a space"
    return "it is not percent-encoded: write a % as %25" if _BARE_PERCENT.search(value) else ""


async def document_of(request: Request) -> Any:
    return await parsed(json_of, await body_of(request))


async def parsed(parse: Callable[[bytes], Any], body: bytes) -> Any:
    return await asyncio.to_thread(parse, body) if len(body) > INLINE_BYTES_MAX else parse(body)


def queries_of(document: Any) -> dict[str, tuple[str, str, Any]]:
    if not isinstance(document, dict):
        raise _invalid_body("", "must be a JSON object")
    queries = document.get("queries")
    if document.keys() != {"queries"} or not isinstance(queries, dict):
        raise _invalid_body("queries", 'write {"queries": {"NAME": QUERY, ...}}')
    return {label: _query_of(label, query) for label, query in queries.items()}


def _query_of(label: str, given: Any) -> tuple[str, str, Any]:
    match given:
        case {"service": str(service), "query": str(name), **rest} if rest.keys() <= {"request"}:
            return service, name, rest.get("request", {})
    form = '{"service": "...", "query": "...", "request": {...}}'
    raise _invalid_body(field_name(["queries", label]), f"write {form}")


async def body_of(request: Request) -> bytes:
    _check_type(request)
    is_gzip = _is_gzip(request)
    try:
        async with asyncio.timeout(BODY_S_MAX):
            body = await _body(request)
    except TimeoutError:
        raise RequestError(
            HTTPStatus.REQUEST_TIMEOUT, f"the body did not arrive within {BODY_S_MAX} s"
        ) from None
    return await asyncio.to_thread(_decompressed, body) if is_gzip else body


def json_of(body: bytes) -> Any:
    try:
        body.decode()
        return read_document(body)
    except UnicodeDecodeError:
        problem = "the body is not UTF-8"
        if compression_of(body) == "gzip":
            problem = f"the body is compressed: send {ENCODING_HEADER}: gzip"
    except DefiniteError as error:
        if error.code == ErrorCode.TOO_LARGE:
            raise
        problem = f"the body is not JSON: {error.message}"
    raise RequestError(HTTPStatus.BAD_REQUEST, problem)


def _key(value: bytes, field: str) -> str:
    try:
        key = value.decode()
    except UnicodeDecodeError:
        raise RequestError(
            HTTPStatus.BAD_REQUEST, "the key is not UTF-8", field, ErrorCode.INVALID_KEY
        ) from None
    if len(key) > 1 and key[0] == key[-1] == '"':
        return re.sub(r'\\(["\\])', r"\1", key[1:-1])
    return key


def _invalid_key(problem: str) -> RequestError:
    return RequestError(HTTPStatus.BAD_REQUEST, f"key: {problem}", "key", ErrorCode.INVALID_KEY)


def _check_type(request: Request) -> None:
    kind, _, parameters = request.headers.get("content-type", "").partition(";")
    is_json = kind.strip().lower() == "application/json"
    if not is_json or ("charset" in parameters.lower() and not _UTF_8.search(parameters)):
        raise RequestError(
            HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
            "the body must be JSON in UTF-8: send Content-Type: application/json",
            "Content-Type",
        )


def _is_gzip(request: Request) -> bool:
    encoding = ",".join(request.headers.getlist(ENCODING_HEADER)).strip().lower()
    if encoding in ("", "identity", "gzip", "x-gzip"):
        return encoding.endswith("gzip")
    raise RequestError(
        HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
        f"{ENCODING_HEADER} {clipped(encoding, ECHO_CHARS_MAX)!r} is not supported: send the body "
        "uncompressed, or as gzip",
        ENCODING_HEADER,
    )


def _decompressed(body: bytes) -> bytes:
    try:
        with gzip.GzipFile(fileobj=io.BytesIO(body)) as stream:
            content = stream.read(BODY_BYTES_MAX + 1)
    except (OSError, EOFError, zlib.error) as error:
        raise RequestError(
            HTTPStatus.BAD_REQUEST, f"the body is not valid gzip: {error}", ENCODING_HEADER
        ) from None
    _check_size(len(content), "the decompressed body")
    return content


async def _body(request: Request) -> bytes:
    length = request.headers.get("content-length", "0")
    _check_size(int(length) if length.isdecimal() else 0, "the body")
    body = bytearray()
    async for piece in request.stream():
        body += piece
        _check_size(len(body), "the body")
    return bytes(body)


def _check_size(size: int, what: str) -> None:
    if size > BODY_BYTES_MAX:
        raise RequestError(
            HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
            f"{what} is longer than {BODY_BYTES_MAX} bytes",
            code=ErrorCode.TOO_LARGE,
        )


def _whole_number(name: str, text: str) -> int:
    if not (text.isascii() and text.isdecimal() and len(text) < 16):  # noqa: PLR2004 - fits 64 bits
        raise _invalid_parameter(name, "must be a whole number")
    return int(text)


def _invalid_parameter(name: str, problem: str) -> RequestError:
    message = f"the parameter {name} {problem}"
    return RequestError(HTTPStatus.BAD_REQUEST, message, name)


def _invalid_body(field: str, problem: str) -> RequestError:
    message = f"{field or 'the body'}: {problem}"
    return RequestError(HTTPStatus.UNPROCESSABLE_ENTITY, message, field)
