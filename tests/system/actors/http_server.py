"""A server on 127.0.0.1 that answers with whatever bytes a test gives it."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from http.client import responses


class Request:
    """A request as it was received."""

    def __init__(self, head: bytes, body: bytes) -> None:
        first, *lines = head.decode().splitlines()
        self.method, self.target, _ = first.split()
        pairs = [line.split(": ", 1) for line in lines if line]
        self.headers = {name.lower(): value for name, value in pairs}
        self.body = body

    @property
    def message(self) -> dict:
        return json.loads(self.body)


class Server:
    """Answers each request with the next configured answer, and keeps repeating the last one.

    An answer is the bytes to send, or a function of the request that returns them. b"" sends
    nothing and leaves the connection open.
    """

    def __init__(self, *answers: bytes | Callable[[Request], bytes]) -> None:
        self.answers = list(answers)
        self.requests = []
        self.connections = 0
        self.url = ""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        try:
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                request = Request(head, b"")
                request.body = await reader.readexactly(
                    int(request.headers.get("content-length", 0))
                )
                self.requests.append(request)
                answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
                sent = answer if isinstance(answer, bytes) else answer(request)
                writer.write(sent)
                await writer.drain()
                if b"connection: close" in sent:
                    return
        except asyncio.IncompleteReadError, ConnectionError:
            pass
        finally:
            writer.close()


@asynccontextmanager
async def served(
    *answers: bytes | Callable[[Request], bytes], tls: ssl.SSLContext | None = None
) -> AsyncIterator[Server]:
    server = Server(*answers)
    listener = await asyncio.start_server(server.serve, "127.0.0.1", 0, ssl=tls)
    port = listener.sockets[0].getsockname()[1]
    server.url = f"http{'s' if tls else ''}://127.0.0.1:{port}/loyalty"
    try:
        yield server
    finally:
        listener.close()


def answer(status: int, content: object = b"", *headers: str) -> bytes:
    """Build a complete response; content that is not bytes is encoded as JSON."""
    body = content if isinstance(content, bytes) else json.dumps(content).encode()
    lines = [f"HTTP/1.1 {status} {responses[status]}", f"content-length: {len(body)}", *headers]
    return "\r\n".join([*lines, "", ""]).encode() + body


def yes(result: object = None) -> Callable[[Request], bytes]:
    """A yes vote for the request's step."""
    return lambda request: answer(200, {"key": request.message["key"], "result": result})


def no(code: object, message: str = "") -> Callable[[Request], bytes]:
    """A no vote for the request's step."""
    return lambda request: answer(
        409, {"key": request.message["key"], "code": code, "message": message}
    )
