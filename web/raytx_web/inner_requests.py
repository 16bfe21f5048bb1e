"""Runs one request of an envelope through a WSGI or ASGI app, and buffers the response.

A call returns only when the app has finished, because dependencies and teardown functions may
commit after the response. An exception of the app becomes the status 500, as in a server.
"""

import asyncio
import io
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, MutableMapping
from contextlib import asynccontextmanager
from typing import Any, Final
from urllib.parse import quote, unquote

from .envelope import CannotJoinError, Headers, Request, Response

Message = MutableMapping[str, Any]
WsgiApp = Callable[[dict[str, Any], Callable[..., Any]], Iterable[bytes]]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
AsgiApp = Callable[
    [Message, Callable[[], Awaitable[Message]], Callable[[Message], Awaitable[None]]],
    Awaitable[None],
]

# The envelope's other headers come from a proxy, which would have added them to a plain request.
_NOT_INHERITED: Final = ("content-", "webhook-", "connection", "keep-alive", "upgrade", "trailer")
# These describe the envelope's connection. A compressed response could not be referred to.
_NOT_PASSED: Final = ("content-length", "transfer-encoding", "expect", "accept-encoding")
_OF_THE_ENVELOPE: Final = ("HTTP_", "CONTENT_", "wsgi.file_wrapper", "werkzeug.request")
_FAILED: Final = Response(500, [("content-type", "text/plain")], b"Internal Server Error")
_logger: Final = logging.getLogger("raytx_web")


class OverdueError(Exception):
    """An envelope has run for so long that raytx no longer waits for it."""


class Budget:
    """The time and the response bytes that all requests of one envelope may use together."""

    def __init__(self, bytes_max: int, duration_ms: int) -> None:
        self._bytes_max = self._bytes_left = bytes_max
        self._duration_ms = duration_ms
        self._end_s = time.monotonic() + duration_ms / 1_000

    @property
    def left_s(self) -> float:
        return self._end_s - time.monotonic()

    @asynccontextmanager
    async def timeout(self) -> AsyncIterator[None]:
        """Cancel the block when the time is up. The loop's clock decides, since it may be ahead."""
        timer = asyncio.timeout(self.left_s)
        try:
            async with timer:
                yield
        finally:
            if timer.expired():
                self._end_s = 0

    def spend(self, count: int) -> None:
        """Count more bytes, and raise if either limit is passed. Later calls raise too."""
        self._bytes_left -= count
        if self._bytes_left < 0:
            raise CannotJoinError(
                f"the responses are larger than {self._bytes_max:,} bytes: call an endpoint with "
                "a smaller response, or raise Join's `bytes_max`"
            )
        if self.left_s <= 0:
            raise OverdueError(f"the requests took longer than {self._duration_ms:,} ms")


class _Buffer:
    def __init__(self, request: Request, budget: Budget) -> None:
        self._request = request
        self._budget = budget
        self._body = bytearray()
        self.head: tuple[int, Headers] | None = None

    def write(self, part: bytes) -> None:
        self._budget.spend(len(part))
        self._body += part

    def fail(self, error: Exception) -> None:
        """Record an exception of the app, unless the budget has caused it."""
        self._budget.spend(0)
        # A handler may record the arguments, and the request itself has credentials.
        _logger.error("%s raised an exception within a flow", str(self._request), exc_info=error)
        self.head = None

    def response(self) -> Response:
        self._budget.spend(0)
        if self.head is None:
            return _FAILED
        body = b"" if self._request.method == "HEAD" else bytes(self._body)
        return Response(*self.head, body, self._request.redirects_succeed)


def call_wsgi(app: WsgiApp, outer: dict[str, Any], request: Request, budget: Budget) -> Response:
    """`outer` is the environment of the envelope."""
    buffer = _Buffer(request, budget)

    def start(status: str, headers: Headers, _error: object = None) -> Callable[[bytes], None]:
        buffer.head = int(status[:3]), [(str(name), str(value)) for name, value in headers]
        return buffer.write

    try:
        parts = app(_environ(outer, request), start)
        try:
            for part in parts:
                buffer.write(part)
        finally:
            if hasattr(parts, "close"):
                parts.close()
    except Exception as error:  # noqa: BLE001 - it is logged
        buffer.fail(error)
    return buffer.response()


async def call_asgi(app: AsgiApp, outer: Message, request: Request, budget: Budget) -> Response:
    """`outer` is the scope of the envelope, as the server has made it."""
    buffer = _Buffer(request, budget)
    completion = asyncio.get_running_loop().create_future()
    unread = [{"type": "http.request", "body": request.body, "more_body": False}]

    async def receive() -> Message:
        if unread:
            return unread.pop()
        await asyncio.shield(completion)
        return {"type": "http.disconnect"}

    async def send(message: Message) -> None:
        if message["type"] == "http.response.start":
            buffer.head = int(message["status"]), _as_text(message.get("headers", ()))
        elif message["type"] == "http.response.body":
            buffer.write(message.get("body", b""))
            if not (message.get("more_body") or completion.done()):
                completion.set_result(None)

    try:
        async with budget.timeout():
            await app(_scope(outer, request), receive, send)
    except Exception as error:  # noqa: BLE001 - it is logged
        buffer.fail(error)
    finally:
        # Django leaves a task waiting in `receive` when its request is cancelled.
        completion.cancel()
    if completion.cancelled():
        buffer.head = None
    return buffer.response()


def _environ(outer: dict[str, Any], request: Request) -> dict[str, Any]:
    environ = {key: value for key, value in outer.items() if not key.startswith(_OF_THE_ENVELOPE)}
    outer_headers = [
        (key[5:].lower().replace("_", "-"), outer[key]) for key in outer if key.startswith("HTTP_")
    ]
    for name, value in _headers(outer_headers, request):
        # WSGI could not tell such a name from one with a hyphen, so servers drop it.
        if "_" not in name:
            prefix = "" if name in ("content-type", "content-length") else "HTTP_"
            key = prefix + name.upper().replace("-", "_")
            comma = "; " if name == "cookie" else ","
            environ[key] = environ[key] + comma + value if key in environ else value
    path, _, query = request.target.partition("?")
    uri = quote(outer.get("SCRIPT_NAME", ""), encoding="latin-1") + request.target
    return {
        **environ,
        "REQUEST_METHOD": request.method,
        "PATH_INFO": unquote(path, "latin-1"),
        "QUERY_STRING": query,
        "wsgi.input": io.BytesIO(request.body),
        **{key: uri for key in ("RAW_URI", "REQUEST_URI") if key in outer},
    }


def _scope(outer: Message, request: Request) -> Message:
    path, _, query = request.target.partition("?")
    # Some servers put the mount point in front of the path, and others do not.
    mount = outer["path"].rpartition("/_raytx/")[0]
    headers = _headers(_as_text(outer["headers"]), request)
    return {
        **outer,
        **({"state": dict(outer["state"])} if "state" in outer else {}),
        "method": request.method,
        "path": mount + unquote(path),
        "raw_path": (quote(mount) + path).encode(),
        "query_string": query.encode(),
        "headers": [(name.encode(), value.encode("latin-1")) for name, value in headers],
        "extensions": {},
    }


def _headers(outer: Headers, request: Request) -> Headers:
    own = [(name, value) for name, value in request.headers if name not in _NOT_PASSED]
    names = {name for name, _ in own}
    added = [
        (name, value)
        for name, value in outer
        if not (name in names or name in _NOT_PASSED or name.startswith(_NOT_INHERITED))
    ]
    return [*own, *added, ("content-length", str(len(request.body)))]


def _as_text(headers: Iterable[Iterable[bytes]]) -> Headers:
    return [(name.decode("latin-1"), value.decode("latin-1")) for name, value in headers]
