"""`Web`: the HTTP client that a `WebService`'s handlers receive."""

import logging
from collections.abc import Callable, Iterable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum
from json import dumps
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeAlias
from urllib.parse import quote, urlsplit

import httpx2

from raytx.actors.runtime.databases.web.envelope import (
    READS,
    CookieRules,
    Reference,
    WebRequest,
    WebResponse,
    is_success,
)
from raytx.actors.runtime.handlers.invocation import RefusedRequest
from raytx.errors import ErrorCode

# Runs requests in one transaction, and returns the responses up to the first that is not 2xx.
Exchange = Callable[[list[WebRequest]], list[WebResponse]]
_Place = tuple[str | int, ...]
_Path = httpx2.URL | str | Sequence[object]

_REFERENCES: Final = "raytx_references"
# References are looked up in the plain JSON of a response.
_HEADERS: Final = {"accept-encoding": "identity", "user-agent": "raytx"}
_OF_THE_CONNECTION: Final = (b"connection", b"transfer-encoding")
# The Cookie header as the client has built it, and the names of the request's own `cookies=`.
_COOKIES: Final = "raytx_cookies"
_IS_SENDING: Final = ContextVar("raytx_web_is_sending", default=False)


class StatusError(httpx2.HTTPStatusError):
    """The app has not answered 2xx. Unlike that of httpx2, the message has no query string."""


class MissingFieldError(Exception):
    """A field that `Web.earlier` names is missing, so the call's writes were discarded.

    Attributes:
        responses: the responses to the requests that have run.
    """

    def __init__(self, message: str, received: Sequence[WebResponse] = ()) -> None:
        super().__init__(message)
        self.received = received
        self.responses: list[httpx2.Response] = []


class _Mark(Enum):
    SLASH = "/"


@dataclass(frozen=True, slots=True)
class Earlier:
    """Stands for a field of an earlier response in the same `send_all`."""

    response: int
    field: _Place

    def __str__(self) -> NoReturn:
        raise _misuse(
            "web.earlier has no value yet, so it cannot become text: use it as a value in `json=`, "
            'or give the path as a list, such as ["orders", web.earlier(0, "id"), "lines"]'
        )


class Web(httpx2.Client):
    """The HTTP client that a `WebService` handler gets. It extends the httpx2 package's `Client`.

    Paths are relative to the service's `base_url`. A path may also be a list of segments, such as
    `["items", sku, "take"]`. Each is percent-encoded, and one that would change the route refuses
    the step with E_INVALID_INPUT. End the list with `Web.SLASH` for a trailing slash.

    A response other than 2xx raises `httpx2.HTTPStatusError`, and the request's writes are
    discarded. So are those of a GET or HEAD. With `redirects_mean_success`, 302 and 303 count as
    2xx. After any other request has written, the flow can send nothing more to this service, unless
    the service sets `stays_open`.

    The client's requests join the flow. Each step gets a new client.
    """

    SLASH: Final = _Mark.SLASH
    MissingFieldError: TypeAlias = MissingFieldError  # noqa: UP040 - `except` needs the class

    def __init__(
        self, base_url: str, exchange: Exchange, *, redirects_succeed: bool = False
    ) -> None:
        self._redirects_succeed = redirects_succeed
        self._exchange = exchange
        self._mount = httpx2.URL(f"{base_url}/")
        transport = httpx2.MockTransport(lambda request: self._send_together([request])[0])
        super().__init__(
            base_url=self._mount, headers=_HEADERS, transport=transport, trust_env=False
        )

    @staticmethod
    def earlier(response: int, *field: str | int) -> Earlier:
        """Refer to a field in the JSON of an earlier response of the same `send_all`.

        `earlier` returns a placeholder for the field's value. Use the placeholder anywhere in the
        `json=` of a later request. You can also use it as a segment of the path, as in
        `["shipments", placeholder, "parcels"]`.

        Args:
            response: the position of the earlier request, from 0.
            *field: the keys and indexes that lead to the field, as in `earlier(0, "lines", 0)`.
        """
        is_valid = all(type(part) in (str, int) for part in field)
        if not (type(response) is int and response >= 0 and is_valid):
            raise _misuse('web.earlier takes a position and a field, as in web.earlier(0, "id")')
        return Earlier(response, field)

    def send_all(self, requests: Iterable[httpx2.Request]) -> list[httpx2.Response]:
        """Run requests from `build_request` in order, in one transaction.

        Each request sees the writes of the earlier ones, and may refer to their responses with
        `earlier`.

        Raises:
            httpx2.HTTPStatusError: a response was not 2xx. The later requests have not run, and
                the writes of all are discarded.
            Web.MissingFieldError: the same, because a response lacks a field that `earlier` names.
                The error's `responses` has the responses so far.
        """
        if self.is_closed:
            raise RuntimeError("the step of this client has ended")
        given = list(requests)
        if not all(isinstance(request, httpx2.Request) for request in given):
            raise _misuse("web.send_all takes a list of the results of web.build_request")
        if self.auth is not None:
            given = [next(self.auth.sync_auth_flow(request)) for request in given]
        responses = self._send_together(given) if given else []
        for response in responses:
            self.cookies.extract_cookies(response)
        return list(map(self._checked, responses))

    def send(self, request: httpx2.Request, **options: Any) -> httpx2.Response:
        """Send one request, and raise `httpx2.HTTPStatusError` unless its response is 2xx."""
        token = _IS_SENDING.set(True)
        try:
            response = super().send(request, **options)
        finally:
            _IS_SENDING.reset(token)
        # A redirect can turn a write into a read, whose success would hide the discarded write.
        writes = [one for one in (*response.history, response) if one.request.method not in READS]
        if writes and request.method not in READS:
            self._checked(writes[-1])
        return self._checked(response)

    def build_request(self, method: str, url: _Path, **options: Any) -> httpx2.Request:
        """Build a request for `send_all`. `url` may be a list of segments: `["items", sku]`.

        Note:
            The arguments are those of httpx2's `build_request`. A segment of the path, or any value
            in `json=`, may be a placeholder from `earlier`.
        """
        references: list[Reference] = []
        if not isinstance(url, str | httpx2.URL):
            url = _joined(url, references)
        if isinstance(options.get("json"), Earlier):
            raise _misuse("web.earlier cannot be the whole body: put it in a dict or a list")
        options["json"] = _without_placeholders(options.get("json"), (), references)
        request = super().build_request(method, url, **options)
        request.extensions[_REFERENCES] = references
        if not any(
            "cookie" in httpx2.Headers(one) for one in (self.headers, options.get("headers"))
        ):
            own = list(httpx2.Cookies(options.get("cookies")))
            request.extensions[_COOKIES] = request.headers.get("cookie"), own
        return request

    if TYPE_CHECKING:
        # The inherited methods pass their path to `build_request`.
        def get(self, url: _Path, **options: Any) -> httpx2.Response: ...
        def head(self, url: _Path, **options: Any) -> httpx2.Response: ...
        def options(self, url: _Path, **options: Any) -> httpx2.Response: ...
        def post(self, url: _Path, **options: Any) -> httpx2.Response: ...
        def put(self, url: _Path, **options: Any) -> httpx2.Response: ...
        def patch(self, url: _Path, **options: Any) -> httpx2.Response: ...
        def delete(self, url: _Path, **options: Any) -> httpx2.Response: ...
        def request(self, method: str, url: _Path, **options: Any) -> httpx2.Response: ...

    def _checked(self, response: httpx2.Response) -> httpx2.Response:
        if is_success(response.status_code, redirects_succeed=self._redirects_succeed):
            return response
        request = response.request
        status = f"{response.status_code} {response.reason_phrase}"
        message = f"{request.method} {request.url.path} answered {status.strip()}"
        raise StatusError(message + _redirection(response), request=request, response=response)

    def _send_together(self, requests: list[httpx2.Request]) -> list[httpx2.Response]:
        try:
            responses = self._exchange([self._packed(*pair) for pair in enumerate(requests)])
        except MissingFieldError as error:
            error.responses = list(map(_unpacked, error.received, requests, strict=False))
            raise
        return list(map(_unpacked, responses, requests, strict=False))

    def _packed(self, position: int, request: httpx2.Request) -> WebRequest:
        url = request.url
        mount = self._mount
        is_same_server = (url.scheme, url.netloc) == (mount.scheme, mount.netloc)
        if not (is_same_server and url.raw_path.startswith(mount.raw_path)):
            raise _misuse(f"`web` can only call {mount}, and not {url.host}{url.path}")
        references = request.extensions.get(_REFERENCES, [])
        if any(reference.response >= position for reference in references):
            raise _misuse(
                f"{request.method} {url.path} uses web.earlier for a request that does not come "
                "before it in the same web.send_all; positions begin at 0"
            )
        # The app should see the envelope's Host, which a proxy may have changed.
        headers = [
            (name.decode("latin-1"), value.decode("latin-1"))
            for name, value in request.headers.raw
            if name.lower() not in _OF_THE_CONNECTION
            and (name.lower(), value) != (b"host", mount.netloc)
        ]
        target = url.raw_path[len(mount.raw_path) - 1 :].decode()
        return WebRequest(
            request.method, target, headers, request.read(), references, self._cookie_rules(request)
        )

    def _cookie_rules(self, request: httpx2.Request) -> CookieRules | None:
        """As in httpx2, a Cookie header that the handler has written is sent unchanged."""
        built, own = request.extensions.get(_COOKIES, ("", []))
        is_built = built == request.headers.get("cookie")
        return CookieRules(str(self._mount).rstrip("/"), own) if is_built else None


def _without_query(record: logging.LogRecord) -> bool:
    """httpx2 logs the URL of each request, whose query may contain credentials."""
    if _IS_SENDING.get() and isinstance(record.args, tuple):
        record.args = tuple(
            one.copy_with(query=None) if isinstance(one, httpx2.URL) else one for one in record.args
        )
    return True


logging.getLogger("httpx2").addFilter(_without_query)


def _unpacked(response: WebResponse, request: httpx2.Request) -> httpx2.Response:
    headers = [
        (name.encode(), text.encode("latin-1", "replace")) for name, text in response.headers
    ]
    return httpx2.Response(response.status, headers=headers, content=response.body, request=request)


def _redirection(response: httpx2.Response) -> str:
    """Name the target of a redirect, without the login and the query, which may be credentials."""
    if not response.has_redirect_location:
        return ""
    try:
        target = urlsplit(response.headers["location"])
        own = urlsplit(str(response.request.url))
    except ValueError:
        return ""
    is_local = not target.netloc or target[:2] == own[:2]
    server = "" if is_local else f"{target.scheme or own.scheme}://{target.netloc.split('@')[-1]}"
    return f" to {server}{target.path}"


def _joined(path: Sequence[object], references: list[Reference]) -> str:
    segments = []
    for at, part in enumerate(path):
        if isinstance(part, Earlier):
            references.append(Reference(part.response, part.field, segment=at))
            segments.append("_")
        else:
            segments.append("" if part is _Mark.SLASH else _segment(part))
    if "" in segments[:-1]:
        raise _misuse("Web.SLASH must be the last element of a path")
    return "/" + "/".join(segments)


def _segment(part: object) -> str:
    text = str(part.value if isinstance(part, Enum) else part)
    # Web servers decode an escaped slash before they choose the route.
    if part is None or text in ("", ".", "..") or "/" in text:
        hint = "" if text else ": for a trailing slash, end the list with Web.SLASH"
        message = f"{text[:80]!r} cannot be a path's segment{hint}"
        raise RefusedRequest(ErrorCode.INVALID_INPUT, message)
    return quote(text, safe="")


def _without_placeholders(value: object, place: _Place, references: list[Reference]) -> object:
    if isinstance(value, Earlier):
        references.append(Reference(value.response, value.field, json=place))
        return None
    if isinstance(value, dict):
        named = {key if isinstance(key, str) else dumps(key): one for key, one in value.items()}
        return {
            key: _without_placeholders(one, (*place, key), references) for key, one in named.items()
        }
    if isinstance(value, list | tuple):
        return [
            _without_placeholders(one, (*place, at), references) for at, one in enumerate(value)
        ]
    return value


def _misuse(message: str) -> RefusedRequest:
    return RefusedRequest(ErrorCode.SERVICE_DEFINITION, message)
