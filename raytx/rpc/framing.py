"""The framing of socket connections: a four-byte big-endian length, followed by msgpack.

The first frame is a `Handshake` of at most `HANDSHAKE_BYTES_MAX`. Then `Request`s go one way and
`Response`s the other, in any order, matched by number.
"""

import asyncio
import os
import socket
from collections.abc import Iterator
from typing import Any

import msgspec

from raytx.storage.system import set_tcp_options
from raytx.wire.address import ActorAddress

SCHEMA_VERSION = 1
HANDSHAKE_BYTES_MAX = 512
# Payloads longer than this go through Ray's object store instead.
FRAME_BYTES_MAX = 256 * 1024 * 1024
# An upper bound on the bytes that a frame adds to its payload.
ENVELOPE_BYTES = 1_024
# A connection is closed if sent data stays unacknowledged for this long; see tcp(7).
TCP_SILENCE_MS_MAX = 4_000
_LENGTH_BYTES = 4
# The argument of an actor's method.
Payload = bytes | int


class FrameError(Exception):
    """The peer violated the protocol; `reason` is a single word, used as a metric label."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class Handshake(msgspec.Struct, frozen=True, array_like=True):
    """The first frame of a connection, which names the actor's incarnation.

    The token proves that the caller obtained the address through Ray.
    """

    schema: int
    incarnation: str
    token: bytes


class Request(msgspec.Struct, frozen=True, array_like=True):
    number: int
    method: str
    payload: Payload


class Response(msgspec.Struct, frozen=True, array_like=True):
    """A method's answer if `done` is true, and otherwise an error message.

    `too_long` means that the call was executed but its answer does not fit into a frame, so the
    retry must go through Ray.
    """

    number: int
    done: bool
    answer: bytes
    too_long: bool = False


class FrameBuffer:
    """Splits incoming bytes into frames, and rejects a frame whose length exceeds `bytes_max`."""

    __slots__ = ("_data", "bytes_max")

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._data = bytearray()

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yield the bodies of the complete frames; `bytes_max` may change between frames."""
        # Usually the data is exactly one frame.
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
        """Return the first frame's size including its length field, or 0 if not yet known."""
        if len(data) < _LENGTH_BYTES:
            return 0
        length = int.from_bytes(data[:_LENGTH_BYTES])
        if length > self.bytes_max:
            raise FrameError("oversized")
        return length + _LENGTH_BYTES


def detect_lost_host(transport: asyncio.Transport) -> None:
    """Make a socket detect a lost host within seconds, instead of TCP's usual 15 minutes."""
    sock = transport.get_extra_info("socket")
    if sock.family == socket.AF_UNIX:
        return
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    set_tcp_options(
        sock,
        # Probing begins after half of the allowed silence, in seconds.
        TCP_KEEPIDLE=TCP_SILENCE_MS_MAX // 1_000 // 2,
        TCP_KEEPINTVL=1,
        TCP_USER_TIMEOUT=TCP_SILENCE_MS_MAX,
    )


def leave_socket_to_parent(transport: asyncio.Transport) -> None:
    """Release a forked child's copy of a socket.

    Otherwise the connection would stay open after the parent has closed its own copy.
    """
    number = transport.get_extra_info("socket").fileno()
    if number >= 0:
        nothing = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
        # Replace the descriptor instead of closing it, because the transport may close the same
        # number later.
        os.dup2(nothing, number, inheritable=False)
        os.close(nothing)


def frame(message: Handshake | Request | Response) -> bytes:
    body = encode(message)
    return len(body).to_bytes(_LENGTH_BYTES) + body


def decode(decoder: msgspec.msgpack.Decoder[Any], body: bytes) -> Any:
    """Decode a frame's body, or raise `FrameError`."""
    try:
        return decoder.decode(body)
    except msgspec.MsgspecError, UnicodeDecodeError:
        raise FrameError("malformed") from None


encode = msgspec.msgpack.Encoder().encode
HANDSHAKES = msgspec.msgpack.Decoder(Handshake)
REQUESTS = msgspec.msgpack.Decoder(Request)
RESPONSES = msgspec.msgpack.Decoder(Response)
ADDRESSES = msgspec.msgpack.Decoder(ActorAddress)
