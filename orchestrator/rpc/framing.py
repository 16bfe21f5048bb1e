"""The frames of a socket connection: four bytes of length, big-endian, then msgpack.

The first frame is a `Handshake` of at most `HANDSHAKE_BYTES_MAX`. Then `Request`s go one way and
`Response`s the other, in any order, matched by number.
"""

import asyncio
import socket
from collections.abc import Iterator
from typing import Any

import msgspec

from raytx.orchestrator.wire.address import ActorAddress

SCHEMA_VERSION = 1
HANDSHAKE_BYTES_MAX = 512
# Longer payloads go through Ray's object store
FRAME_BYTES_MAX = 256 * 1024 * 1024
# More than a frame adds to its payload
ENVELOPE_BYTES = 1_024
# Data that is not acknowledged for this long closes a connection: see tcp(7)
TCP_SILENCE_MS_MAX = 4_000
_LENGTH_BYTES = 4
# The argument of an actor's method
Payload = bytes | int


class FrameError(Exception):
    """The peer broke the protocol; `reason` is one word, by which metrics count."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class Handshake(msgspec.Struct, frozen=True, array_like=True):
    """Names the actor's incarnation; the token proves that the address came through Ray."""

    schema: int
    incarnation: str
    token: bytes


class Request(msgspec.Struct, frozen=True, array_like=True):
    number: int
    method: str
    payload: Payload


class Response(msgspec.Struct, frozen=True, array_like=True):
    """A method's answer if `done`, or else an error message.

    `too_long` means that the call was executed but its answer fits no frame; a retry must use Ray.
    """

    number: int
    done: bool
    answer: bytes
    too_long: bool = False


class FrameBuffer:
    """Splits incoming bytes into frames; one over `bytes_max` is refused before it is read."""

    __slots__ = ("_data", "bytes_max")

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._data = bytearray()

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yield the bodies of the complete frames; `bytes_max` may change between them."""
        # The usual case: exactly one frame
        if not self._data and self._length(data) == len(data):
            yield data[_LENGTH_BYTES:]
            return
        self._data += data
        start = 0
        with memoryview(self._data) as view:
            while (
                0
                < (length := self._length(view[start : start + _LENGTH_BYTES]))
                <= len(view) - start
            ):
                yield bytes(view[start + _LENGTH_BYTES : start + length])
                start += length
        del self._data[:start]

    def _length(self, data: bytes | memoryview) -> int:
        """Return the length of the first frame with its length field; 0 if not known yet."""
        if len(data) < _LENGTH_BYTES:
            return 0
        length = int.from_bytes(data[:_LENGTH_BYTES])
        if length > self.bytes_max:
            raise FrameError("oversized")
        return length + _LENGTH_BYTES


def detect_lost_host(transport: asyncio.Transport) -> None:
    """Notice within seconds that a host is gone; TCP alone takes a quarter of an hour."""
    sock = transport.get_extra_info("socket")
    if sock.family == socket.AF_UNIX:
        return
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, TCP_SILENCE_MS_MAX // 2_000)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, TCP_SILENCE_MS_MAX)


def frame(message: Handshake | Request | Response) -> bytes:
    body = encode(message)
    return len(body).to_bytes(_LENGTH_BYTES) + body


def decode(decoder: msgspec.msgpack.Decoder[Any], body: bytes) -> Any:
    """Decode a frame's body, or raise `FrameError`."""
    try:
        return decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        raise FrameError("malformed") from None


encode = msgspec.msgpack.Encoder().encode
HANDSHAKES = msgspec.msgpack.Decoder(Handshake)
REQUESTS = msgspec.msgpack.Decoder(Request)
RESPONSES = msgspec.msgpack.Decoder(Response)
ADDRESSES = msgspec.msgpack.Decoder(ActorAddress)
