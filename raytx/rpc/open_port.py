"""A TCP port that a whole network can reach, in front of an `Endpoint`.

A connection is a *visitor* until its first bytes equal the endpoint's handshake, which contains the
token. Those bytes are compared, and never decoded. A visitor may instead send one HTTP request for
a page, such as a probe. Visitors are limited in number, size and time. A new one displaces the
oldest visitor of the host that has the most, so that idle connections keep nobody out.

With a certificate, only the pages that need no token are also served without TLS.
"""

import asyncio
import hashlib
import hmac
import ipaddress
import re
import socket
import ssl
import weakref
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple, cast

from msgspec.structs import replace

from raytx.errors import config_error
from raytx.lending.concurrency.forks import after_fork
from raytx.rpc.framing import SCHEMA_VERSION, Handshake, frame
from raytx.rpc.server import HANDSHAKE_S_MAX, Endpoint
from raytx.wire.address import ActorAddress

VISITORS_MAX = 128
REQUEST_BYTES_MAX = 8_192
_BACKLOG = 1_024
_PORT_MAX = 65_535
_ACCEPT_RETRY_S = 0.05
_LOOPBACK_OF = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 - nothing is bound here
_HOST_NAME = re.compile(r"[\w-]{1,63}(\.[\w-]{1,63})*\.?", re.ASCII)
# The first byte of a TLS handshake; see RFC 8446, section 5.1.
_TLS = b"\x16"
_METHODS = (b"GET ", b"HEAD")
_REQUEST = re.compile(rb"(GET|HEAD) (?P<path>/[a-z]*)[ ?]")
_BEARER = re.compile(rb"\nauthorization: *bearer +([^\r\n]*)", re.IGNORECASE)
_PEM = re.compile(f"{ssl.PEM_HEADER}.+?{ssl.PEM_FOOTER}", re.DOTALL)


class PortPage(NamedTuple):
    """`read` returns whether all is well, and a text. A `token` must be sent as a bearer token."""

    read: Callable[[], Awaitable[tuple[bool, str]]]
    token: str = ""


class OpenPort:
    """Listens at `listen`, which is HOST:PORT. Raises E_CONFIG for a bad address or certificate.

    `advertise` is the HOST:PORT for clients, if they cannot connect to `listen` itself.
    """

    def __init__(
        self,
        listen: str,
        pages: Mapping[str, PortPage],
        certificate: str = "",
        private_key: str = "",
        advertise: str = "",
    ) -> None:
        self._pages = pages
        self._tls, self._fingerprint = _load_tls(certificate, private_key)
        self._listener = _listen(listen, is_advertised=bool(advertise))
        _LISTENERS.add(self._listener)
        self._advertised = parse_advertised(advertise) if advertise else None
        # The host of each visitor, the oldest first.
        self._visitors: dict[asyncio.Task[None], str] = {}

    def serve(self, endpoint: Endpoint) -> ActorAddress:
        """Accept connections on the running loop, and return what a client needs to connect."""
        self._loop = asyncio.get_running_loop()
        self._endpoint = endpoint
        self._handshake = frame(Handshake(SCHEMA_VERSION, endpoint.incarnation, endpoint.token))
        self._accepting = self._loop.create_task(self._accept())
        host, port = self._advertised or self._listener.getsockname()[:2]
        return ActorAddress(
            endpoint.incarnation,
            endpoint.token,
            host=host,
            port=port,
            fingerprint=self._fingerprint,
        )

    def from_inside(self, address: ActorAddress) -> ActorAddress:
        """Adapt the result of `serve` to this machine, which may not reach what it advertises."""
        host, port = self._listener.getsockname()[:2]
        return replace(address, host=_LOOPBACK_OF.get(host, host), port=port)

    async def close(self) -> None:
        tasks = [self._accepting, *self._visitors]
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        self._listener.close()

    async def _accept(self) -> None:
        while True:
            await self._readable(self._listener)
            try:
                sock, peer = self._listener.accept()
            except OSError:
                # The process may have run out of file descriptors.
                await asyncio.sleep(_ACCEPT_RETRY_S)
                continue
            if len(self._visitors) >= VISITORS_MAX:
                self._make_room()
            visit = self._loop.create_task(self._visit(sock))
            self._visitors[visit] = peer[0]
            visit.add_done_callback(lambda ended: self._visitors.pop(ended, None))

    def _make_room(self) -> None:
        ((busiest, _),) = Counter(self._visitors.values()).most_common(1)
        oldest = next(visit for visit, host in self._visitors.items() if host == busiest)
        del self._visitors[oldest]
        oldest.cancel()
        self._endpoint.count("crowd")

    async def _visit(self, sock: socket.socket) -> None:
        visitor = _Visitor(self._handshake, self._endpoint)
        try:
            async with asyncio.timeout(HANDSHAKE_S_MAX):
                await self._connect(sock, visitor)
                if request := await visitor.request:
                    await visitor.reply(await self._answer(request, is_safe=visitor.is_safe))
        except TimeoutError:
            self._endpoint.count("silent")
        except OSError:
            # A visitor may leave at any time, as a load balancer's check does.
            pass
        finally:
            visitor.dismiss()

    async def _connect(self, sock: socket.socket, visitor: _Visitor) -> None:
        with sock:
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await self._readable(sock)
            tls = self._tls if sock.recv(1, socket.MSG_PEEK) == _TLS else None
            visitor.is_safe = tls is self._tls
            # From here on, the transport closes the connection.
            owned = socket.socket(fileno=sock.detach())
        await self._loop.connect_accepted_socket(lambda: visitor, owned, ssl=tls)

    async def _readable(self, sock: socket.socket) -> None:
        has_input = asyncio.Event()
        self._loop.add_reader(sock, has_input.set)
        try:
            await has_input.wait()
        finally:
            self._loop.remove_reader(sock)

    async def _answer(self, request: bytes, *, is_safe: bool) -> bytes:
        asked = _REQUEST.match(request)
        bearer = _BEARER.search(request)
        page = self._pages.get(asked["path"].decode()) if asked else None
        token = bearer[1] if bearer and is_safe else b""
        if page is None:
            status = HTTPStatus.NOT_FOUND
            text = ""
        elif page.token and not hmac.compare_digest(token, page.token.encode()):
            status = HTTPStatus.FORBIDDEN
            text = ""
        else:
            is_well, text = await page.read()
            status = HTTPStatus.OK if is_well else HTTPStatus.SERVICE_UNAVAILABLE
        head = (
            f"HTTP/1.1 {status.value} {status.phrase}\r\nConnection: close\r\n"
            "Content-Type: text/plain; charset=utf-8\r\n"
            f"Content-Length: {len(text.encode())}\r\n\r\n"
        )
        return (head if request.startswith(b"HEAD") else head + text).encode()


class _Visitor(asyncio.Protocol):
    """`request` gets an HTTP request, or b"" once the visitor is admitted, refused or gone.

    `is_safe` is false if the port has a certificate, but the connection is not encrypted.
    """

    def __init__(self, handshake: bytes, endpoint: Endpoint) -> None:
        self._handshake = handshake
        self._endpoint = endpoint
        self.request: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self.is_safe = False
        self._data = b""
        self._is_gone = asyncio.Event()
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        if self.request.done():
            return
        self._data = data = self._data + data
        start = data[:4]
        size = len(self._handshake)
        if any(method.startswith(start) for method in _METHODS):
            if len(data) > REQUEST_BYTES_MAX:
                self._refuse("oversized")
            elif b"\n\r\n" in data or b"\n\n" in data:
                self.request.set_result(data)
        # The start of a handshake is its length, which is no secret.
        elif not (self.is_safe and self._handshake.startswith(start)):
            self._refuse("malformed")
        elif hmac.compare_digest(data[:size], self._handshake):
            self._admit()
        elif len(data) >= size:
            self._refuse("unauthenticated")

    def connection_lost(self, _error: Exception | None) -> None:
        self._transport = None
        self._is_gone.set()
        with suppress(asyncio.InvalidStateError):
            self.request.set_result(b"")

    async def reply(self, response: bytes) -> None:
        if self._transport is not None:
            self._transport.write(response)
            self._transport.close()
            await self._is_gone.wait()

    def dismiss(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def _admit(self) -> None:
        transport = self._transport
        self._transport = None
        assert transport is not None
        self.request.set_result(b"")
        self._endpoint.adopt(transport, self._data)

    def _refuse(self, reason: str) -> None:
        self._endpoint.count(reason)
        self.request.set_result(b"")


def resolve_listen(
    listen: str, *, is_advertised: bool = False
) -> tuple[socket.AddressFamily, tuple[str, int]]:
    """Resolve HOST:PORT, or raise E_CONFIG. Clients are sent there, unless `is_advertised`."""
    host, _, port = listen.rpartition(":")
    advice = "give the HOST:PORT at which clients reach this machine, such as 10.0.0.5:7400"
    if not (host and port.isdecimal() and int(port) <= _PORT_MAX):
        raise config_error(f"--listen: {listen!r} lacks a host or a valid port: {advice}")
    try:
        family, *_, found = socket.getaddrinfo(host.strip("[]"), 0, type=socket.SOCK_STREAM)[0]
    except (OSError, UnicodeError) as error:
        raise config_error(f"--listen: {host!r} cannot be resolved ({error}): {advice}") from None
    if ipaddress.ip_address(found[0]).is_unspecified and not is_advertised:
        raise config_error(
            f"--listen: clients cannot connect to {host}: {advice}, or add --advertise"
        )
    return family, (str(found[0]), int(port))


def parse_advertised(advertise: str) -> tuple[str, int]:
    """Split HOST:PORT, or raise E_CONFIG. Only the clients need be able to resolve the host."""
    host, _, port = advertise.rpartition(":")
    try:
        host = host.strip("[]")
        is_host = not ipaddress.ip_address(host).is_unspecified
    except ValueError:
        is_host = bool(_HOST_NAME.fullmatch(host))
    if not (is_host and port.isdecimal() and 0 < int(port) <= _PORT_MAX):
        raise config_error(
            f"--advertise: clients cannot connect to {advertise!r}: give the HOST:PORT that leads "
            "them to this instance, such as host-a.example.org:7400"
        )
    return host, int(port)


def _listen(listen: str, *, is_advertised: bool) -> socket.socket:
    family, address = resolve_listen(listen, is_advertised=is_advertised)
    try:
        listener = socket.create_server(address, family=family, backlog=_BACKLOG)
    except OSError as error:
        raise config_error(
            f"--listen: {error.strerror}: give an address of this machine, and a free port"
        ) from None
    listener.setblocking(False)
    return listener


def _load_tls(certificate: str, private_key: str) -> tuple[ssl.SSLContext | None, bytes]:
    """Return the server's context, and the fingerprint by which clients recognise it."""
    if not certificate:
        return None, b""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    try:
        # Without a password, OpenSSL would wait for one to be typed.
        context.load_cert_chain(certificate, private_key or None, password="")
        own, *_ = _PEM.findall(Path(certificate).read_text(encoding="latin-1"))
    except (OSError, ValueError) as error:
        raise config_error(
            f"--certificate, --private-key: cannot load these files ({error}): give a certificate "
            "and its unencrypted key, in PEM format"
        ) from None
    return context, hashlib.sha256(ssl.PEM_cert_to_DER_cert(own)).digest()


def _leave_all_to_parent() -> None:
    """A forked child that outlives its replica must not keep the successor from the port."""
    for listener in list(_LISTENERS):
        listener.close()


_LISTENERS: weakref.WeakSet[socket.socket] = weakref.WeakSet()
after_fork(_leave_all_to_parent)
