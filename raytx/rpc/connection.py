"""The calling side of socket connections: one connection per actor, opened on demand."""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import socket
import ssl
import time
import weakref
from collections import Counter
from collections.abc import Callable
from typing import Protocol, cast

from raytx.errors import ErrorCode, IndefiniteError, unreachable_error
from raytx.lending.silence.sockets import DriverSocket
from raytx.rpc.bundling import Deadlines
from raytx.rpc.framing import (
    ADDRESSES,
    ENVELOPE_BYTES,
    FRAME_BYTES_MAX,
    RESPONSES,
    SCHEMA_VERSION,
    FrameBuffer,
    FrameError,
    Handshake,
    Payload,
    Request,
    Response,
    decode,
    detect_lost_host,
    frame,
    leave_socket_to_parent,
)
from raytx.rpc.transport import ActorPort, SharedCall
from raytx.storage.system import is_same_user, this_host
from raytx.telemetry.event_log import log_event
from raytx.wire.address import ActorAddress

CONNECT_S_MAX = 3.0
# After a failure, calls go through Ray for this long before a socket is tried again.
FALLBACK_S = 10.0
# A silent proxy still takes short messages.
_LONG_MESSAGE_BYTES = 64 << 10


class FallbackPort(ActorPort, Protocol):
    """A port that is always available, because it goes through Ray or the gateway."""

    @property
    def timeout_s(self) -> float | None:
        """Seconds until the outcome counts as unknown; None if the other side sets the limit."""


class SocketTransport:
    """The connections of one event loop to the actors of one deployment.

    `fallback` creates the ports that look up an actor's address and that carry the calls that
    cannot use a socket. `refused` counts, by reason, the connections closed because of an invalid
    answer.
    """

    def __init__(
        self, fallback: Callable[[str, str], FallbackPort], refused: Counter[str] | None = None
    ) -> None:
        self._fallback = fallback
        self.refused: Counter[str] = Counter() if refused is None else refused
        self._connections: dict[str, _ActorConnection] = {}

    def __call__(self, actor: str, method: str) -> SocketPort:
        connection = self._connections.get(actor)
        if connection is None:
            connection = self._connections[actor] = _ActorConnection(
                actor, self._fallback(actor, "endpoint"), self.refused
            )
        return SocketPort(connection, method, self._fallback(actor, method))

    def close(self) -> None:
        for connection in self._connections.values():
            connection.end()

    def renewed(self) -> SocketTransport:
        return SocketTransport(self._fallback, self.refused)

    def progress(self) -> object:
        return [connection.progress() for connection in self._connections.values()]

    def reconnect(self) -> None:
        """Look up every address again, because actors of an earlier run may still be answering."""
        for connection in self._connections.values():
            connection.end_session()


class SocketPort:
    """Calls one method over a socket or the fallback port, with the fallback port's timeout."""

    def __init__(self, connection: _ActorConnection, name: str, fallback: FallbackPort) -> None:
        self._connection = connection
        self._name = name
        self._fallback = fallback
        # Calls use the fallback port until this time. The time is set when an answer is too long
        # for a frame.
        self._fallback_until_s = 0.0

    def __repr__(self) -> str:
        return f"SocketPort({self._connection.actor}.{self._name})"

    async def call(self, payload: Payload) -> bytes:
        small = not isinstance(payload, bytes) or len(payload) <= FRAME_BYTES_MAX - ENVELOPE_BYTES
        session = (
            await self._connection.session()
            if small and time.monotonic() >= self._fallback_until_s
            else None
        )
        if session is None:
            return await self._fallback.call(payload)
        try:
            return await session.call(self._name, payload, self._fallback.timeout_s)
        except _TooLongError:
            self._fallback_until_s = time.monotonic() + FALLBACK_S
            raise
        except TimeoutError:
            # The actor's process may be suspended, and a replacement may be running elsewhere, so
            # ask Ray for the address again.
            session.end()
            raise _unreachable(self._connection.actor, "did not answer in time") from None


class _TooLongError(IndefiniteError):
    """The call was executed, but its answer is too long for a frame."""


class _ActorConnection:
    """The connection to one actor, which is opened again when it is needed."""

    def __init__(self, actor: str, endpoint: FallbackPort, refused: Counter[str]) -> None:
        self.actor = actor
        self._endpoint = endpoint
        self._refused = refused
        self._session: Session | None = None
        self._connecting = SharedCall(self._connect)
        self._fallback_until_s = 0.0

    async def session(self) -> Session | None:
        """Return an open connection, or None if only the fallback can reach the actor now."""
        if self._session is not None and self._session.open:
            return self._session
        if time.monotonic() < self._fallback_until_s:
            return None
        return await self._connecting.result()

    def progress(self) -> object:
        return self._session.progress() if self._session is not None else None

    def end(self) -> None:
        self._connecting.cancel()
        self.end_session()

    def end_session(self) -> None:
        """Close an open connection, but leave a connection attempt running."""
        if self._session is not None:
            self._session.end()

    async def _connect(self) -> Session | None:
        address = ADDRESSES.decode(await self._endpoint.call(this_host()))
        session = Session(self.actor, self._refused)
        try:
            async with asyncio.timeout(CONNECT_S_MAX):
                await open_session(address, session)
        except (OSError, TimeoutError) as error:
            self._fallback_until_s = time.monotonic() + FALLBACK_S
            log_event(
                "indirect",
                level="WARNING",
                service=self.actor,
                code=ErrorCode.UNREACHABLE,
                message=f"no connection ({type(error).__name__}): "
                f"calls go through Ray for {FALLBACK_S:.0f} s",
            )
            return None
        self._session = session
        return session


class Session(asyncio.Protocol):
    """One connection and its pending calls; `ended` is called once, when the connection closes."""

    def __init__(
        self,
        actor: str,
        refused: Counter[str],
        frame_bytes_max: int = FRAME_BYTES_MAX,
        ended: Callable[[], None] = lambda: None,
    ) -> None:
        self._actor = actor
        self._refused = refused
        self._ended = ended
        self._buffer = FrameBuffer(frame_bytes_max)
        self._numbers = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[bytes]] = {}
        self._deadlines = Deadlines[bytes](lambda answer: answer.set_exception(TimeoutError()))
        self._transport: asyncio.Transport
        self._loop: asyncio.AbstractEventLoop
        self._received_bytes = 0
        self.open = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Accept calls from now on, unless the peer is another user's process."""
        # uvloop's transports do not inherit from asyncio's.
        self._transport = cast("asyncio.Transport", transport)
        self._loop = asyncio.get_running_loop()
        _SESSIONS.add(self)
        if is_same_user(transport.get_extra_info("socket")):
            detect_lost_host(self._transport)
            self.open = True
        else:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        self._received_bytes += len(data)
        try:
            for body in self._buffer.feed(data):
                self._settle(decode(RESPONSES, body))
        except FrameError as error:
            self._refused[error.reason] += 1
            log_event(
                "connection_broken",
                level="ERROR",
                service=self._actor,
                status=error.reason,
                message="an answer could not be read: the outcome of calls in flight is unknown",
            )
            self.end()

    def connection_lost(self, _error: Exception | None) -> None:
        """Fail the pending calls, which may or may not have been executed."""
        self.open = False
        waiting = self._waiting
        self._waiting = {}
        for answer in waiting.values():
            if not answer.done():
                answer.set_exception(_unreachable(self._actor, "the connection broke"))
        self._ended()

    async def call(self, method: str, payload: Payload, timeout_s: float | None = None) -> bytes:
        """Call a method; raises `TimeoutError` if it has not answered after `timeout_s`."""
        if not self.open:
            raise _unreachable(self._actor, "the connection broke")
        number = next(self._numbers)
        answer: asyncio.Future[bytes] = self._loop.create_future()
        self._waiting[number] = answer
        if timeout_s is not None:
            self._deadlines.add(answer, timeout_s)
        try:
            self.send(Request(number, method, payload))
            return await answer
        finally:
            self._waiting.pop(number, None)
            self._deadlines.discard(answer)

    def send(self, message: Handshake | Request) -> None:
        """Send a message; callers limit how many are in flight."""
        self._transport.write(frame(message))

    def end(self) -> None:
        if self.open:
            self.open = False
            self._transport.abort()

    def progress(self) -> object:
        """Return a value that changes when bytes arrive, or when a long message is leaving."""
        if not self.open:
            return None
        sent = DriverSocket(self._transport.get_extra_info("socket").fileno()).traffic().sent_bytes
        return self._received_bytes, sent // _LONG_MESSAGE_BYTES

    def leave_to_parent(self) -> None:
        if self.open:
            leave_socket_to_parent(self._transport)

    def _settle(self, response: Response) -> None:
        answer = self._waiting.get(response.number)
        if answer is None or answer.done():
            # The caller has stopped waiting.
            return
        if response.done:
            answer.set_result(response.answer)
        else:
            text = response.answer.decode(errors="replace")
            answer.set_exception(
                _TooLongError(ErrorCode.UNREACHABLE, f"{self._actor}: {text}")
                if response.too_long
                else _unreachable(self._actor, text)
            )


def leave_sessions_to_parent() -> None:
    """After a fork, release the sockets of all connections that the child has inherited."""
    for session in list(_SESSIONS):
        session.leave_to_parent()


async def open_session(address: ActorAddress, session: Session) -> None:
    """Connect and send the handshake. Raises OSError unless the listener belongs to this user."""
    loop = asyncio.get_running_loop()
    # Connect the socket directly, because not every event loop supports abstract addresses.
    if address.path:
        sock = socket.socket(socket.AF_UNIX)
        sock.setblocking(False)
        try:
            # Connecting a Unix socket succeeds or fails immediately, so it does not block.
            sock.connect(address.path)
            await loop.create_unix_connection(lambda: session, sock=sock)
        except OSError:
            sock.close()
            raise
    elif address.fingerprint:
        transport, _ = await loop.create_connection(
            lambda: session, address.host, address.port, ssl=pinning_context()
        )
        try:
            check_fingerprint(address, transport.get_extra_info("ssl_object"))
        except OSError:
            session.end()
            raise
    elif address.host:
        await loop.create_connection(lambda: session, address.host, address.port)
    else:
        raise OSError("the actor has no address")
    if not session.open:
        raise ConnectionRefusedError("another user's process is listening at that address")
    session.send(Handshake(SCHEMA_VERSION, address.incarnation, address.token))


def pinning_context() -> ssl.SSLContext:
    """Return a TLS context that leaves the server's identity to `check_fingerprint`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def check_fingerprint(address: ActorAddress, peer: ssl.SSLObject | ssl.SSLSocket | None) -> None:
    """Accept only the certificate that the deployment's record names. Call this before sending."""
    certificate = peer.getpeercert(binary_form=True) if peer else None
    if hashlib.sha256(certificate or b"").digest() != address.fingerprint:
        raise ConnectionRefusedError("the server's certificate is not that of the active instance")


_SESSIONS: weakref.WeakSet[Session] = weakref.WeakSet()


def _unreachable(actor: str, why: str) -> IndefiniteError:
    return unreachable_error(f"{actor}: {why}")
