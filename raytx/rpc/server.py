"""The listening side of socket connections: serves an actor's methods to authenticated peers.

Each server makes a new random token of 32 bytes, which peers present in their handshake. Traffic is
not encrypted, and `RAY_USE_TLS` covers only Ray's own connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import secrets
import uuid
import weakref
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, cast

from raytx.errors import RaytxError
from raytx.lending.concurrency.forks import after_fork
from raytx.rpc.framing import (
    ENVELOPE_BYTES,
    FRAME_BYTES_MAX,
    HANDSHAKE_BYTES_MAX,
    HANDSHAKES,
    REQUESTS,
    SCHEMA_VERSION,
    FrameBuffer,
    FrameError,
    Request,
    Response,
    decode,
    detect_lost_host,
    encode,
    frame,
    leave_socket_to_parent,
)
from raytx.rpc.transport import shielded
from raytx.storage.system import is_same_user, remove_socket, socket_path, this_host
from raytx.telemetry.event_log import log_event
from raytx.wire.address import ActorAddress

HANDSHAKE_S_MAX = 5.0
# The maximum number of connections that have not completed their handshake.
UNAUTHENTICATED_MAX = 64
# Refusals for one reason are reported only when their number reaches one of these.
_REPORTED_COUNTS = (1, 10, 100, 1_000, 10_000, 100_000)


class Endpoint:
    """The listener of one actor incarnation. It starts when its address is first requested.

    The address and token are handed out through Ray, so only processes that Ray admitted can
    connect. Each incarnation has its own token. Within a host, the peer's user is checked too.

    Each of `methods` takes bytes or a number, and returns bytes. A request longer than
    `frame_bytes_max` closes the connection, and an answer longer than that limit is refused.
    `refused` counts, by reason, the actor's incoming and outgoing connections that were closed for
    a protocol violation.
    """

    def __init__(
        self,
        methods: Mapping[str, Callable[[Any], Awaitable[bytes]]],
        node_ip: Callable[[], str] | None = None,
        frame_bytes_max: int = FRAME_BYTES_MAX,
    ) -> None:
        self.methods = methods
        self._node_ip = node_ip or _node_ip
        self.frame_bytes_max = frame_bytes_max
        self.refused: Counter[str] = Counter()
        self.incarnation = uuid.uuid4().hex
        self.token = secrets.token_bytes(32)
        self._path = ""
        self.unauthenticated = 0
        self.closed = False
        self.sessions: set[_Session] = set()
        # There is one server for callers on this host, and one for callers on other hosts.
        self._servers: dict[bool, asyncio.Task[asyncio.Server]] = {}

    async def address(self, host: str) -> bytes:
        """Return the encoded `ActorAddress` for a process whose `this_host()` is `host`.

        The address is empty if this process cannot listen now; calls then go through Ray.
        """
        if self.closed:
            return encode(ActorAddress(self.incarnation, self.token))
        same_host = host == this_host()
        if same_host not in self._servers:
            self._servers[same_host] = asyncio.get_running_loop().create_task(
                self._listen(same_host=same_host)
            )
        listening = self._servers[same_host]
        try:
            server = await shielded(listening)
        except OSError as error:
            log_event(
                "not_listening",
                level="WARNING",
                message=f"temporarily unable to accept connections: {error}",
            )
            if self._servers.get(same_host) is listening:
                # Forget the failed server, so that the next request for the address tries again.
                del self._servers[same_host]
            return encode(ActorAddress(self.incarnation, self.token))
        if same_host:
            return encode(ActorAddress(self.incarnation, self.token, path=self._path))
        name, port = server.sockets[0].getsockname()[:2]
        return encode(ActorAddress(self.incarnation, self.token, host=name, port=port))

    async def close(self) -> None:
        self.closed = True
        for listening in list(self._servers.values()):
            with contextlib.suppress(OSError):
                server = await listening
                # asyncio leaks an accepted socket if the server closes before the socket's
                # transport exists. Therefore stop accepting connections a few loop iterations
                # before closing the server.
                for listener in server.sockets:
                    asyncio.get_running_loop().remove_reader(listener.fileno())
                for _ in range(3):
                    await asyncio.sleep(0)
                server.close()
        remove_socket(self._path)
        while self.sessions:
            for session in list(self.sessions):
                session.end()
            # A connection finishes closing in one of the next iterations of the event loop.
            await asyncio.sleep(0)

    def adopt(self, transport: asyncio.Transport, received: bytes) -> None:
        """Serve a connection that another listener has accepted and begun to read."""
        session = _Session(self)
        transport.set_protocol(session)
        session.connection_made(transport)
        session.data_received(received)

    def count(self, reason: str) -> None:
        """Count a refused connection, and log the 1st, 10th, 100th and so on of each reason."""
        self.refused[reason] += 1
        if self.refused[reason] in _REPORTED_COUNTS:
            log_event(
                "connection_refused",
                level="WARNING",
                status=reason,
                refused=self.refused[reason],
                message="the other side does not follow the protocol of this deployment",
            )

    async def _listen(self, *, same_host: bool) -> asyncio.Server:
        loop = asyncio.get_running_loop()
        if same_host:
            self._path = socket_path(self.incarnation)
            return await loop.create_unix_server(lambda: _Session(self), self._path)
        return await loop.create_server(lambda: _Session(self), self._node_ip(), 0)


class _Session(asyncio.Protocol):
    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._buffer = FrameBuffer(HANDSHAKE_BYTES_MAX)
        self._authenticated = False
        self._calls: set[asyncio.Task[None]] = set()
        self._transport: asyncio.Transport
        self._handshake_timer: asyncio.TimerHandle

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not inherit from asyncio's.
        self._transport = cast("asyncio.Transport", transport)
        detect_lost_host(self._transport)
        self._endpoint.sessions.add(self)
        _ACCEPTED.add(self)
        self._endpoint.unauthenticated += 1
        self._handshake_timer = asyncio.get_running_loop().call_later(
            HANDSHAKE_S_MAX, self._refuse, "silent"
        )
        if self._endpoint.closed:
            self._transport.abort()
        elif self._endpoint.unauthenticated > UNAUTHENTICATED_MAX:
            self._refuse("crowd")
        elif not is_same_user(transport.get_extra_info("socket")):
            self._refuse("stranger")

    def data_received(self, data: bytes) -> None:
        try:
            for body in self._buffer.feed(data):
                if self._authenticated:
                    self._call(decode(REQUESTS, body))
                else:
                    self._authenticate(body)
        except FrameError as error:
            self._refuse(error.reason)

    def connection_lost(self, _error: Exception | None) -> None:
        """Cancel the calls of this connection, because their answers can no longer be sent."""
        self._end_handshake()
        self._endpoint.sessions.discard(self)
        for call in self._calls:
            call.cancel()

    def end(self) -> None:
        self._transport.abort()

    def leave_to_parent(self) -> None:
        if not self._transport.is_closing():
            leave_socket_to_parent(self._transport)

    def _authenticate(self, body: bytes) -> None:
        handshake = decode(HANDSHAKES, body)
        if handshake.schema != SCHEMA_VERSION:
            raise FrameError("version")
        same = hmac.compare_digest(handshake.token, self._endpoint.token)
        if handshake.incarnation != self._endpoint.incarnation or not same:
            raise FrameError("unauthenticated")
        self._end_handshake()
        self._authenticated = True
        self._buffer.bytes_max = self._endpoint.frame_bytes_max

    def _end_handshake(self) -> None:
        if not self._handshake_timer.cancelled():
            self._handshake_timer.cancel()
            self._endpoint.unauthenticated -= 1

    def _call(self, request: Request) -> None:
        method = self._endpoint.methods.get(request.method)
        if method is None:
            raise FrameError("unknown_method")
        call = asyncio.get_running_loop().create_task(self._run(request, method))
        self._calls.add(call)
        call.add_done_callback(self._calls.discard)

    async def _run(self, request: Request, method: Callable[[Any], Awaitable[bytes]]) -> None:
        try:
            response = Response(request.number, done=True, answer=await method(request.payload))
        except RaytxError as error:
            response = Response(request.number, done=False, answer=str(error).encode())
        except Exception as error:  # noqa: BLE001 - reported to the caller, as Ray would
            text = f"{type(error).__name__}: {error}"
            log_event("call_failed", level="ERROR", status=request.method, message=text)
            response = Response(request.number, done=False, answer=text.encode())
        if not self._transport.is_closing():
            if (size := len(response.answer)) > self._endpoint.frame_bytes_max - ENVELOPE_BYTES:
                text = f"its answer of {size} bytes is too long for a frame: the retry uses Ray"
                response = Response(request.number, done=False, answer=text.encode(), too_long=True)
            self._transport.write(frame(response))

    def _refuse(self, reason: str) -> None:
        if not self._transport.is_closing():
            self._endpoint.count(reason)
            self._transport.abort()


def _node_ip() -> str:
    import ray  # noqa: PLC0415 - slow to import, and only where other hosts connect

    return str(ray.util.get_node_ip_address())


def _leave_all_to_parent() -> None:
    for session in list(_ACCEPTED):
        session.leave_to_parent()


_ACCEPTED: weakref.WeakSet[_Session] = weakref.WeakSet()
after_fork(_leave_all_to_parent)
