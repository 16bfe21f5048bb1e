"""The messages between raytx and a web service's middleware, and the connection that carries them.

docs/reference/web-protocol.md specifies the messages.
"""

import ssl
import time
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager
from enum import StrEnum
from functools import cache
from http import HTTPStatus
from typing import Any, Final

import httpx2
import msgspec

from raytx.hazards.rules import OF_MIDDLEWARE, ON_REQUEST, HazardRules
from raytx.rpc.http_connections import CONNECT_S_MAX, HttpAnswer, Signer, proxy_for

PATH: Final = "/_raytx/v1"
READS: Final = ("GET", "HEAD")
# With these redirects, an app says that it has carried a request out.
AFTER_A_FORM: Final = (302, 303)
# A middleware names these optional fields of the envelope in `knows`, if it follows them.
REDIRECTS = "redirects_succeed"
EFFECTS = "lists_effects"
REPLY_BYTES_MAX: Final = 32 << 20
# The middleware stops at the envelope's time limit, and needs a moment to say so.
GRACE_MS: Final = 1_000
# Web servers close an idle connection after 2 s or more. A request that crosses the close is lost.
_IDLE_S_MAX: Final = 1.0
_NOT_FOUND: Final = (
    "check that every replica has `raytx_web.Join`, and that `base_url` leaves out any prefix of "
    "the app's own routes, such as /api"
)


class WebOutcome(StrEnum):
    OPEN = "open"
    PREPARED = "prepared"
    ROLLED_BACK = "rolled_back"
    CONFLICT = "conflict"
    UNCLAIMED = "unclaimed"
    REFUSED = "refused"
    ERROR = "error"


class WebReason(StrEnum):
    """The failures that raytx treats in a way of their own. A later middleware may know more."""

    MISSING_FIELD = "missing_field"
    UNUSED = "unused"
    EXPIRED = "expired"
    TOO_LARGE = "too_large"
    MALFORMED = "malformed"


class Reference(msgspec.Struct, frozen=True, omit_defaults=True):
    """Copies a field of an earlier response to a segment of the path, or into the JSON body."""

    response: int
    field: tuple[str | int, ...]
    segment: int | None = None
    json: tuple[str | int, ...] | None = None


class CookieRules(msgspec.Struct, frozen=True):
    """Asks for the cookies that the envelope's earlier responses set, except the `fixed` ones."""

    base_url: str
    fixed: list[str]


class WebRequest(msgspec.Struct, frozen=True):
    """`target` is the path and query, relative to the app's mount point."""

    method: str
    target: str
    headers: list[tuple[str, str]] = []
    body: bytes = b""
    references: list[Reference] = []
    cookies: CookieRules | None = None

    @property
    def writes(self) -> bool:
        return self.method not in READS

    def describe(self) -> str:
        """Name the request without its query, which may contain credentials."""
        return f"{self.method} {self.target.partition('?')[0]}"


class Prepare(msgspec.Struct, frozen=True):
    """`receipt` has the store, identity, transaction, execution and number."""

    name: str
    role: str
    schema: str
    receipt: tuple[str, str, str, str, str]


class Open(msgspec.Struct, frozen=True):
    """Asks to wait for another envelope, which `key` encrypts. A middleware may ignore this."""

    key: str
    timeout_ms: int
    heartbeat_ms: int = 0


class WebEnvelope(msgspec.Struct, frozen=True, omit_defaults=True):
    """Requests for one transaction. raytx holds the advisory lock `claim` while it waits."""

    claim: int
    session: str
    lock_timeout_ms: int
    timeout_ms: int
    prepare: Prepare | None
    requests: list[WebRequest]
    open: Open | None = None
    # How many of the open transaction's earlier requests stay.
    kept: int = 0
    redirects_succeed: bool = False
    lists_effects: bool = False
    # The names of hazards, and that of the service, for the messages of their refusals.
    refuses: list[str] = []
    allows: list[str] = []
    service: str = ""


def is_success(status: int, *, redirects_succeed: bool) -> bool:
    is_accepted = redirects_succeed and status in AFTER_A_FORM
    return is_accepted or HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES


def is_redirect(status: int) -> bool:
    return HTTPStatus.MULTIPLE_CHOICES <= status < HTTPStatus.BAD_REQUEST


def redirect_remedy(status: int) -> str:
    """Say how to keep the writes of a request that has been answered with this status."""
    setting = ", or set `redirects_mean_success = True` on the service"
    return f"call an endpoint that answers with 2xx{setting if status in AFTER_A_FORM else ''}"


def options_of(service: Any, rules: HazardRules) -> dict[str, Any]:
    """Return the fields that all of a service's envelopes have."""
    return {
        "redirects_succeed": service.redirects_mean_success,
        "refuses": [one for one in (*OF_MIDDLEWARE, *ON_REQUEST) if rules.refuses(one)],
        "allows": sorted(rules.allowed),
        "service": rules.owner,
    }


class WebResponse(msgspec.Struct, frozen=True):
    status: int
    headers: list[tuple[str, str]] = []
    body: bytes = b""


class WebEffect(msgspec.Struct, frozen=True, array_like=True):
    """Something that a request has done outside its database, as the parts of a sentence."""

    request: str
    action: str
    target: str
    place: str = ""


class WebReply(msgspec.Struct, frozen=True):
    outcome: WebOutcome
    message: str = ""
    sqlstate: str = ""
    responses: list[WebResponse] = []
    reason: str | None = None
    is_read: bool = False
    has_written: bool = False
    warnings: list[str] = []
    claim: int = 0
    knows: list[str] = []
    effects: list[WebEffect] = []


Replies = Generator[WebReply]


class EndpointError(Exception):
    """The middleware has not answered an envelope. `status` is 0 if there was no response."""

    def __init__(self, message: str, status: int = 0, retry_after_ms: int = 0) -> None:
        super().__init__(message)
        self.status = status
        self.retry_after_ms = retry_after_ms


class CannotConnectError(EndpointError):
    """Nothing was sent."""


class RejectedError(EndpointError):
    """The middleware has turned the envelope away, and has run nothing."""


class WrongSecretError(RejectedError):
    """The middleware does not accept the signature."""


class NoMiddlewareError(EndpointError):
    """Something else has responded, such as an old replica or a gateway."""


class NoAnswerError(EndpointError):
    """The envelope may have been run."""


class SilenceError(NoAnswerError):
    """The time limit has passed."""


_REPLY: Final = msgspec.json.Decoder(WebReply)


class WebEndpoint:
    """The middleware at a base URL. The connection is kept alive until `close`."""

    def __init__(
        self, base_url: str, signer: Signer, timeout_ms: int, tls: ssl.SSLContext | None = None
    ) -> None:
        self.tls = tls
        self.base_url = base_url.rstrip("/")
        self.signer = signer
        self.timeout_ms = timeout_ms
        self._url = httpx2.URL(self.base_url + PATH)
        self._limit_s = limit_s = (timeout_ms + GRACE_MS) / 1_000
        self._timeout = httpx2.Timeout(limit_s, connect=min(limit_s, CONNECT_S_MAX)).as_dict()
        self._transport = httpx2.HTTPTransport(
            verify=tls or _tls(is_used=self._url.scheme == "https"),
            limits=httpx2.Limits(keepalive_expiry=_IDLE_S_MAX),
            proxy=proxy_for(base_url),
        )

    def post(self, envelope: WebEnvelope, traceparent: str = "") -> WebReply:
        """Send an envelope once, and return the reply or raise an `EndpointError`."""
        with closing(self.replies(envelope, traceparent)) as replies:
            return next(replies)

    def replies(self, envelope: WebEnvelope, traceparent: str = "") -> Replies:
        """Like `post`, but go on to yield the replies to an open transaction's later envelopes."""
        body = msgspec.json.encode(envelope)
        claim = str(envelope.claim)
        headers = {"content-type": "application/json", "user-agent": "raytx"}
        headers |= self.signer.headers(claim, int(time.time()), body)
        headers |= {"traceparent": traceparent} if traceparent else {}
        content = bytearray()
        until_s = time.monotonic() + self._limit_s
        with self._exchange(headers, body) as response:
            is_stream = response.headers.get("content-type", "").startswith("text/event-stream")
            for part in response.iter_bytes():
                content += part
                if len(content) > REPLY_BYTES_MAX or time.monotonic() > until_s:
                    raise NoAnswerError(f"the answer of {self._url} does not end")
                while is_stream and b"\n" in part and b"\n\n" in content:
                    event, _, content = content.partition(b"\n\n")
                    # A comment is a heartbeat.
                    if not event.startswith(b":"):
                        yield self._reply(response, claim, event.removeprefix(b"data:"))
                        until_s = time.monotonic() + self._limit_s
        if is_stream:
            raise NoAnswerError(f"{self._url} has ended its answer")
        yield self._reply(response, claim, content)

    def close(self) -> None:
        self._transport.close()

    def _reply(self, response: httpx2.Response, claim: str, content: bytearray) -> WebReply:
        if response.headers.get("raytx-claim") != claim:
            raise self._error_of(response, content)
        try:
            return _REPLY.decode(content)
        except msgspec.DecodeError as error:
            raise NoAnswerError(f"{self._url} gave an invalid answer: {error}") from None

    @contextmanager
    def _exchange(self, headers: dict[str, str], body: bytes) -> Iterator[httpx2.Response]:
        request = httpx2.Request(
            "POST", self._url, headers=headers, content=body, extensions={"timeout": self._timeout}
        )
        try:
            with closing(self._transport.handle_request(request)) as response:
                yield response
        except (httpx2.ConnectError, httpx2.ConnectTimeout, httpx2.ProxyError) as error:
            raise CannotConnectError(f"cannot connect to {self.base_url}: {error}") from None
        except httpx2.TimeoutException:
            message = f"{self._url} did not answer within {self.timeout_ms:,} ms"
            raise SilenceError(message) from None
        except httpx2.RequestError as error:
            raise NoAnswerError(f"{self._url} gave no whole answer: {error}") from None

    def _error_of(self, response: httpx2.Response, content: bytearray) -> EndpointError:
        status = response.status_code
        answered = f"{self._url} answered {status}"
        if "raytx-claim" in response.headers:
            return NoAnswerError(f"{answered} for another request: check for a cache", status)
        if "raytx-version" not in response.headers:
            remedy = "check that the app is running" if response.is_server_error else _NOT_FOUND
            message = f"{answered}, but not from the middleware: {remedy}"
            return NoMiddlewareError(message, status, retry_after_ms(response))
        if status == HTTPStatus.UNAUTHORIZED:
            return WrongSecretError(f"{answered}: give raytx and the app the same secret", status)
        return RejectedError(f"{answered}: {content.decode(errors='replace')}", status)


def retry_after_ms(response: httpx2.Response) -> int:
    return HttpAnswer(response.status_code, response.headers, content=b"").retry_after_ms


@cache
def _tls(*, is_used: bool) -> ssl.SSLContext:
    """Loading the certificates is slow, and plain HTTP does not need them."""
    return httpx2.create_ssl_context() if is_used else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
