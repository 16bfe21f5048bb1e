"""Outgoing HTTP: every request to a participant, a webhook receiver or the payment provider."""

from __future__ import annotations

import asyncio
import base64
import binascii
import codecs
import gzip
import hashlib
import hmac
import io
import ipaddress
import os
import re
import ssl
import time
import zlib
from collections import deque
from contextlib import aclosing
from datetime import UTC
from email.utils import parsedate_to_datetime
from functools import partial
from time import monotonic
from types import NoneType
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import unquote_to_bytes, urlsplit

from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, config_error
from raytx.limits import RESULT_BYTES_MAX
from raytx.retry import RETRY_AFTER_MS_MAX
from raytx.values.json_documents import read_document
from raytx.version import VERSION

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping

    import httpx2

    _Sender = Callable[[httpx2.Request], Awaitable["HttpAnswer"]]

# The timeout for establishing a connection, in seconds.
CONNECT_S_MAX = 5.0
# How long an idle connection is kept. Many servers, including Node's, close idle connections after
# 5 s, and a request sent at that moment would be lost.
IDLE_S_MAX = 4.0
# raytx ignores HTTP_PROXY and NO_PROXY, which are often set machine-wide for other programs.
PROXY_VARIABLE = "RAYTX_PROXY"
NO_PROXY_VARIABLE = "RAYTX_NO_PROXY"
SECRET_PREFIX: Final = "whsec_"  # noqa: S105 - no secret
SECRET_BYTES_MIN: Final = 24


class UnknownEffectError(IndefiniteError):
    """A request got no valid answer, so its effect is unknown.

    The provider's circuit breaker reads `response`. `retry_after_ms` is the minimum delay before a
    retry.
    """

    def __init__(self, message: str, response: HttpAnswer | None = None) -> None:
        super().__init__(ErrorCode.SERVICE_ERROR, message)
        self.response = response
        self.retry_after_ms = response.retry_after_ms if response else 0


class NoConnectionError(UnknownEffectError):
    """A request could not connect, and so was not sent. An earlier request may have been."""


class HttpAnswer(NamedTuple):
    """A decompressed HTTP response, whose content is truncated soon after `RESULT_BYTES_MAX`."""

    status: int
    headers: Mapping[str, str]
    content: bytes

    @property
    def retry_after_ms(self) -> int:
        """The delay in `Retry-After` (RFC 9110, 10.2.3), up to an hour; 0 if missing or invalid."""
        text = self.headers.get("Retry-After", "").strip()
        if re.fullmatch(r"[0-9]+(\.[0-9]+)?", text):
            wait_s = float(text)
        elif until_s := _unix_s(text):
            # The server's own clock is preferred, because ours may differ from it.
            wait_s = until_s - (_unix_s(self.headers.get("Date", "")) or time.time())
        else:
            return 0
        return int(min(max(wait_s * 1_000, 0), RETRY_AFTER_MS_MAX))

    @property
    def is_replay(self) -> bool:
        """Whether the server marked this answer as the stored reply to an idempotent request."""
        return self.headers.get("Idempotent-Replayed", "").lower() == "true"

    def json_object(self) -> dict[str, Any]:
        """Parse the content, with or without a byte-order mark; numbers keep their digits.

        Raises:
            ValueError: the content is too long, or is not a JSON object. The message is worded to
                follow a prefix such as "answered 200".
        """
        if len(self.content) > RESULT_BYTES_MAX:
            raise ValueError(f"with more than {RESULT_BYTES_MAX:,} bytes")
        detail = ""
        try:
            found = read_document(self.content)
            if isinstance(found, dict):
                return found
        except DefiniteError as error:
            # Give details only for content that looks like JSON. Otherwise the message could quote
            # an error page.
            if self.content.removeprefix(codecs.BOM_UTF8).lstrip().startswith(b"{"):
                detail = f": {error.message}"
        raise ValueError(f"without a JSON object{detail}")


class Connections:
    """Reusable connections to one URL. Credentials in the URL are sent as Basic authentication.

    This class uses the transport of httpx2 without its client, so there are no cookies, redirects,
    passwords from `.netrc` or logged URLs. If `transport` is given, the proxy setting is ignored.
    """

    def __init__(
        self, url: str, call_s_max: float, transport: httpx2.AsyncBaseTransport | None
    ) -> None:
        self._url = url
        self._call_s_max = call_s_max
        self._given = transport
        self._headers = {"User-Agent": f"raytx/{VERSION}", "Accept-Encoding": "identity"}
        if login := re.fullmatch(r"(\w+://)([^/?#]*)@(.*)", url):
            scheme, credentials, rest = login.groups()
            # Remove the login from the URL, so that it cannot appear in a library's error messages.
            self._url = scheme + rest
            user, _, password = credentials.partition(":")
            encoded = base64.b64encode(unquote_to_bytes(f"{user}:{password}")).decode()
            self._headers["Authorization"] = f"Basic {encoded}"
        self._open: _Open | None = None

    @property
    def origin(self) -> str:
        """The scheme, host and port. Messages omit the rest of the URL, which may hold secrets."""
        parts = urlsplit(self._url)
        return f"{parts.scheme}://{parts.netloc}"

    async def send(
        self,
        headers: Mapping[str, str],
        body: bytes,
        *,
        method: str = "POST",
        path: str = "",
        name: str = "request",
    ) -> HttpAnswer:
        """Send a request and read its bounded answer, or raise `UnknownEffectError`.

        `path` is appended to the URL, and `name` describes the request in errors.
        """
        import httpx2  # noqa: PLC0415 - loaded where a request is sent, not by commands such as `raytx list`

        timeout = httpx2.Timeout(self._call_s_max, connect=min(self._call_s_max, CONNECT_S_MAX))
        request = httpx2.Request(
            method,
            self._url + path,
            headers={**self._headers, **headers},
            content=body,
            extensions={"timeout": timeout.as_dict()},
        )
        try:
            return await (await self._sender())(request)
        except httpx2.TransportError as error:
            if isinstance(error, httpx2.TimeoutException):
                problem = "no answer in time"
            elif isinstance(error, httpx2.ProxyError):
                problem = f"the proxy in {PROXY_VARIABLE} answered {error}"
            elif isinstance(error, httpx2.ConnectError):
                problem = f"no connection: {error}"
            else:
                problem = f"no whole answer: {error}"
            kind = NoConnectionError if self._is_unsent(error) else UnknownEffectError
            raise kind(f"{name} at {self.origin}: {problem}") from error

    async def aclose(self) -> None:
        """Close the connections now, instead of when the event loop shuts down."""
        opened = self._open
        self._open = None
        if opened is not None:
            await opened.senders.aclose()

    def _is_unsent(self, error: httpx2.TransportError) -> bool:
        """Another transport than httpx2's own may have retried, or followed a redirect."""
        import httpx2  # noqa: PLC0415 - as above

        plain = (NoneType, httpx2.AsyncHTTPTransport, httpx2.MockTransport)
        unconnected = (httpx2.ConnectError, httpx2.ConnectTimeout, httpx2.ProxyError)
        return type(self._given) in plain and isinstance(error, unconnected)

    async def _sender(self) -> _Sender:
        """Return the running event loop's sender, since loops cannot share connections."""
        loop = asyncio.get_running_loop()
        if self._open is None or self._open.loop is not loop:
            senders = self._senders()
            self._open = _Open(loop, await anext(senders), senders)
        return self._open.sender

    async def _senders(self) -> AsyncGenerator[_Sender]:
        """Yield one sender. `asyncio.run` finalizes this generator, closing the connections."""
        if self._given is None:
            async with aclosing(_Pool(self._url)) as pool:
                yield pool.exchange
        else:
            async with self._given:
                yield partial(_exchange, self._given)


class Signer:
    """Signs messages as Standard Webhooks specifies (https://www.standardwebhooks.com).

    A secret must be `whsec_` followed by at least 24 random bytes in base64. Any other value
    raises E_CONFIG. If several secrets are separated by white space, a message gets one signature
    for each, so that the receiver can switch secrets at any time.
    """

    def __init__(self, secret: str) -> None:
        texts = [part.removeprefix(SECRET_PREFIX) for part in secret.split()]
        try:
            self._keys = [base64.b64decode(text, validate=True) for text in texts]
        except binascii.Error, ValueError:
            self._keys = []
        if min(map(len, self._keys), default=0) < SECRET_BYTES_MIN:
            raise config_error(
                f"the secret that signs messages must be {SECRET_PREFIX} followed by at least "
                f"{SECRET_BYTES_MIN} random bytes in base64: make one with "
                f'`echo "{SECRET_PREFIX}$(openssl rand -base64 32)"`'
            )

    def headers(self, identity: str, at_s: int, body: bytes) -> dict[str, str]:
        signed = b".".join((identity.encode(), str(at_s).encode(), body))
        digests = (hmac.digest(key, signed, hashlib.sha256) for key in self._keys)
        return {
            "webhook-id": identity,
            "webhook-timestamp": str(at_s),
            "webhook-signature": " ".join(
                f"v1,{base64.b64encode(digest).decode()}" for digest in digests
            ),
        }


def is_http_url(url: str) -> bool:
    try:
        parts = urlsplit(url if url.isprintable() else "")
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False


def is_local_host(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def configured_proxy() -> str:
    """The URL of the proxy for outgoing requests, or ""; raises E_CONFIG if it is invalid."""
    proxy = os.environ.get(PROXY_VARIABLE, "").strip()
    if proxy and not is_http_url(proxy):
        raise config_error(f"{PROXY_VARIABLE} must be http://[USER:PASSWORD@]HOST:PORT, or https")
    return proxy


def proxy_for(url: str) -> str | None:
    return None if _bypasses_proxy(urlsplit(url).hostname or "") else configured_proxy() or None


def _bypasses_proxy(host: str) -> bool:
    listed = os.environ.get(NO_PROXY_VARIABLE, "").lower().replace(",", " ").split()
    return is_local_host(host) or any(
        f".{host}".endswith(f".{domain.lstrip('.')}") for domain in listed
    )


class _Pool:
    """A pool of single-connection transports; a request takes the most recently used one.

    One shared transport would scan all of its connections twice for each request. The setting
    `outside_calls_max` limits the number of connections.
    """

    def __init__(self, url: str) -> None:
        import httpx2  # noqa: PLC0415 - as above

        parts = urlsplit(url)
        proxy = proxy_for(url)
        # Loading the certificates is slow, and plain HTTP does not need them.
        is_secure = parts.scheme == "https"
        tls = httpx2.create_ssl_context() if is_secure else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        limits = httpx2.Limits(keepalive_expiry=IDLE_S_MAX)
        self._make = partial(httpx2.AsyncHTTPTransport, verify=tls, limits=limits, proxy=proxy)
        self._all: set[httpx2.AsyncBaseTransport] = set()
        # The idle transports, each with the time when it became idle, oldest first.
        self._idle: deque[tuple[float, httpx2.AsyncBaseTransport]] = deque()

    async def exchange(self, request: httpx2.Request) -> HttpAnswer:
        """Send a request on a connection that no other request uses."""
        while self._idle and monotonic() - self._idle[0][0] > IDLE_S_MAX:
            _, expired = self._idle.popleft()
            self._all.discard(expired)
            await expired.aclose()
        if self._idle:
            _, transport = self._idle.pop()
        else:
            transport = self._make()
        self._all.add(transport)
        try:
            return await _exchange(transport, request)
        finally:
            # The transport is reusable even after an error, since it replaces a broken connection.
            self._idle.append((monotonic(), transport))

    async def aclose(self) -> None:
        while self._all:
            await self._all.pop().aclose()


async def _exchange(transport: httpx2.AsyncBaseTransport, request: httpx2.Request) -> HttpAnswer:
    response = await transport.handle_async_request(request)
    content = bytearray()
    try:
        async for part in response.stream:  # type: ignore[union-attr]
            content += part
            if len(content) > RESULT_BYTES_MAX:
                break
    finally:
        await response.aclose()
    is_compressed = response.headers.get("Content-Encoding", "").lower() in ("gzip", "x-gzip")
    if is_compressed and len(content) <= RESULT_BYTES_MAX:
        return HttpAnswer(response.status_code, response.headers, _decompressed(bytes(content)))
    return HttpAnswer(response.status_code, response.headers, bytes(content))


def _decompressed(content: bytes) -> bytes:
    """Decompress the content.

    Damaged content yields b"" instead of an error, because the caller may need only the status.
    """
    try:
        with gzip.GzipFile(fileobj=io.BytesIO(content)) as file:
            return file.read(RESULT_BYTES_MAX + 1)
    except OSError, EOFError, zlib.error:
        return b""


def _unix_s(http_date: str) -> float | None:
    try:
        found = parsedate_to_datetime(http_date)
    except ValueError, OverflowError:
        return None
    # The obsolete asctime format names no zone.
    return found.replace(tzinfo=found.tzinfo or UTC).timestamp()


class _Open(NamedTuple):
    """A sender in use, and the generator that keeps its connections open."""

    loop: asyncio.AbstractEventLoop
    sender: _Sender
    senders: AsyncGenerator[_Sender]
