"""Connections to a program outside that speaks HTTP."""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from contextlib import aclosing
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

from raytx.orchestrator.errors import ErrorCode, IndefiniteError
from raytx.orchestrator.limits import RESULT_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping

    import httpx2

    _Sender = Callable[[httpx2.Request], Awaitable["HttpAnswer"]]

# How long a connection may take, in seconds
CONNECT_S_MAX = 5.0
# How long an idle connection is kept. Many servers, Node's among them, close theirs after 5 s: a
# request that is sent at that moment is lost
IDLE_S_MAX = 4.0


class UnknownEffectError(IndefiniteError):
    """A request without a valid answer: it is unknown what the request has done.

    Attributes:
        status_code: of the answer, None without one; the provider's circuit breaker reads it.
        retry_after_ms: how long to wait at least before the next attempt.
    """

    def __init__(
        self, message: str, status_code: int | None = None, retry_after_ms: int = 0
    ) -> None:
        super().__init__(ErrorCode.SERVICE_ERROR, message)
        self.status_code, self.retry_after_ms = status_code, retry_after_ms


class Connections:
    """The connections to a URL, which are used again.

    This is the transport of httpx2 without its client, so that nothing else takes part: no proxy
    and no password from the environment, no cookies, no redirects, no log of URLs.

    Args:
        url: the URL.
        call_s_max: how long the parts of a request may take.
        transport: used in the place of an own one.
    """

    def __init__(
        self, url: str, call_s_max: float, transport: httpx2.AsyncBaseTransport | None
    ) -> None:
        self._url, self._call_s_max, self._given = url, call_s_max, transport
        self._open: _Open | None = None

    async def send(
        self, headers: Mapping[str, str], body: bytes, *, method: str = "POST", path: str = ""
    ) -> HttpAnswer:
        """Send a request, and read its answer up to a bound.

        Args:
            headers: of the request.
            body: of the request.
            method: of the request.
            path: what follows the URL.

        Raises:
            httpx2.TransportError: there is no whole answer.
        """
        import httpx2  # noqa: PLC0415 - loaded where a request is sent, not by commands such as `raytx list`

        timeout = httpx2.Timeout(self._call_s_max, connect=min(self._call_s_max, CONNECT_S_MAX))
        request = httpx2.Request(
            method,
            self._url + path,
            headers=headers,
            content=body,
            extensions={"timeout": timeout.as_dict()},
        )
        return await (await self._sender())(request)

    async def _sender(self) -> _Sender:
        """The sender of the running event loop: connections cannot change their loop."""
        loop = asyncio.get_running_loop()
        if self._open is None or self._open.loop is not loop:
            senders = self._senders()
            self._open = _Open(loop, await anext(senders), senders)
        return self._open.sender

    async def _senders(self) -> AsyncGenerator[_Sender]:
        """Yield one sender; `asyncio.run` ends generators, which closes the connections."""
        if self._given is None:
            async with aclosing(_Pool(self._url)) as pool:
                yield pool.exchange
        else:
            async with self._given:
                yield partial(_exchange, self._given)


class _Pool:
    """Transports of one connection each; a request takes the one that was used last.

    A single transport would go through all its connections twice for each request. The setting
    `outside_calls_max` limits their number.
    """

    def __init__(self, url: str) -> None:
        import httpx2  # noqa: PLC0415 - as above

        # To read the certificates takes a while, and http needs none
        is_secure = urlsplit(url).scheme == "https"
        tls = httpx2.create_ssl_context() if is_secure else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        limits = httpx2.Limits(keepalive_expiry=IDLE_S_MAX)
        self._make = partial(httpx2.AsyncHTTPTransport, verify=tls, limits=limits)
        self._all: set[httpx2.AsyncBaseTransport] = set()
        # With the time since which each is idle, the oldest first
        self._idle: deque[tuple[float, httpx2.AsyncBaseTransport]] = deque()

    async def exchange(self, request: httpx2.Request) -> HttpAnswer:
        """Send a request on a connection that no other request uses."""
        while self._idle and monotonic() - self._idle[0][0] > IDLE_S_MAX:
            _, expired = self._idle.popleft()
            self._all.discard(expired)
            await expired.aclose()
        transport = self._idle.pop()[1] if self._idle else self._make()
        self._all.add(transport)
        try:
            return await _exchange(transport, request)
        finally:
            # A transport replaces a connection that broke
            self._idle.append((monotonic(), transport))

    async def aclose(self) -> None:
        """Close all connections."""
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
    return HttpAnswer(response.status_code, response.headers.get("Retry-After", ""), bytes(content))


class HttpAnswer(NamedTuple):
    """An answer as it came; its content is cut off where it is too long."""

    status: int
    retry_after: str
    content: bytes


class _Open(NamedTuple):
    """A sender in use, and the generator that keeps its connections open."""

    loop: asyncio.AbstractEventLoop
    sender: _Sender
    senders: AsyncGenerator[_Sender]
