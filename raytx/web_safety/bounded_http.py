"""Uvicorn's HTTP protocol, with limits that apply before any token is checked."""

import asyncio
from typing import Final

from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

# The limit on a request's first line and headers together, and on the trailers of its body.
HEAD_BYTES_MAX: Final = 64 * 1024
_TOO_LARGE: Final = (
    b"HTTP/1.1 431 Request Header Fields Too Large\r\n"
    b"content-type: text/plain\r\nconnection: close\r\n\r\n"
    b"The URL and the headers of a request are limited to %d bytes.\n" % HEAD_BYTES_MAX
)


def bounded_protocol(sockets_max: int) -> type[HttpToolsProtocol]:
    """Limit the accepted connections too. Uvicorn answers any excess with 503, but accepts it."""

    class BoundedProtocol(_BoundedHeads):
        def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
            super().connection_made(transport)
            if len(self.connections) > sockets_max:
                transport.abort()

    return BoundedProtocol


class _BoundedHeads(HttpToolsProtocol):
    """Counts the bytes that the parser has taken since it last passed something on."""

    _head_bytes = 0

    def data_received(self, data: bytes | memoryview) -> None:
        while data and not self.transport.is_closing():
            room = HEAD_BYTES_MAX - self._head_bytes
            if not room:
                self._refuse()
                return
            piece = data[:room]
            data = data[room:]
            self._head_bytes += len(piece)
            super().data_received(piece)

    def on_headers_complete(self) -> None:
        self._head_bytes = 0
        super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        super().on_body(body)

    def _refuse(self) -> None:
        # The client would take the refusal for the answer to a request that is still under way.
        if self.cycle is None or self.cycle.response_complete:
            self.transport.write(_TOO_LARGE)
        self.transport.close()
