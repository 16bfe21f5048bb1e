"""The web server leaves its process enough open files, however many clients connect."""

from __future__ import annotations

import resource
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest

from child_processes import ChildProcess
from raytx.cli.web import connection_limits
from raytx.web_safety.bounded_http import HEAD_BYTES_MAX

SERVER = """
import resource
from raytx.cli.web import WebServer, listen, run_server

async def app(scope, receive, send):
    await send({"type": "http.response.start", "status": 204})
    await send({"type": "http.response.body"})

resource.setrlimit(resource.RLIMIT_NOFILE, (64, 100))
listener = listen("127.0.0.1", 0)
print(listener.getsockname()[1], flush=True)
run_server(app, WebServer("127.0.0.1", listener), connections_max=10_000, shutdown_s_max=1)
"""


@pytest.mark.parametrize(
    ("limits", "raised_to", "expected"),
    [
        ((1_024, 524_288), 12_756, (10_000, 12_500)),
        ((1_024, 1_024), 1_024, (615, 768)),
        ((20_000, 20_000), None, (10_000, 19_744)),
    ],
)
def test_connections_fit_the_open_file_limit(monkeypatch, capsys, limits, raised_to, expected):
    raised = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: raised.append(new))
    assert connection_limits(10_000) == expected
    assert raised == ([(raised_to, limits[1])] if raised_to else [])
    assert ("allows 615 connections" in capsys.readouterr().err) == (expected[0] < 10_000)


def test_excess_connections_get_a_503_and_are_then_closed():
    with ExitStack() as stack:
        server = stack.enter_context(
            ChildProcess([sys.executable, "-c", SERVER], stdout=subprocess.PIPE, text=True)
        )
        stack.callback(server.kill)
        address = ("127.0.0.1", int(server.stdout.readline()))

        def connect(count: int) -> socket.socket:
            made = [
                stack.enter_context(socket.create_connection(address, 60)) for _ in range(count)
            ]
            return made[-1]

        def status(connection: socket.socket) -> bytes:
            connection.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            return connection.recv(1_000).split()[1]

        # Of 100 file descriptors, 50 are for connections, and 40 of those connections are served.
        assert status(connect(30)) == b"204"
        assert status(connect(15)) == b"503"
        assert connect(15).recv(1) == b""


def test_sockets_are_also_reserved_for_webhooks(monkeypatch):
    raised = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1_024, 4_096))
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: raised.append(new))
    assert connection_limits(1_000, 640) == (1_000, 1_250)
    assert raised == [(1_250 + 256 + 640, 4_096)]
    assert connection_limits(10_000, 640) == (2_560, 4_096 - 256 - 640)


@pytest.fixture(scope="module")
def address():
    with ChildProcess([sys.executable, "-c", SERVER], stdout=subprocess.PIPE, text=True) as server:
        yield "127.0.0.1", int(server.stdout.readline())
        server.kill()


def head(size: int, more: bytes = b"") -> bytes:
    start = b"POST / HTTP/1.1\r\nHost: localhost\r\n" + more + b"X: "
    return start + b"x" * (size - len(start) - 4) + b"\r\n\r\n"


def test_the_limit_on_headers_counts_neither_bodies_nor_earlier_requests(address):
    length = b"Content-Length: %d\r\n" % (4 * HEAD_BYTES_MAX)
    with socket.create_connection(address, 60) as connection:
        for request in (head(HEAD_BYTES_MAX), head(200, length) + b"x" * 4 * HEAD_BYTES_MAX) * 2:
            connection.sendall(request)
            assert connection.recv(1_000).split()[1] == b"204"
    with socket.create_connection(address, 60) as connection:
        connection.sendall(head(HEAD_BYTES_MAX + 1))
        assert connection.recv(1_000).split()[1] == b"431"


CHUNKED = head(200, b"Transfer-Encoding: chunked\r\n")


@pytest.mark.parametrize(
    ("start", "filler"),
    [
        (b"GET /", b"xxxx"),
        (b"GET / HTTP/1.1\r\nX: ", b"xxxx"),
        (b"GET / HTTP/1.1\r\n", b"X:\r\n"),
        (CHUNKED + b"0\r\nX: ", b"xxxx"),
        (CHUNKED + b"1;x=", b"xxxx"),
    ],
    ids=["url", "one header", "many headers", "trailer", "chunk extension"],
)
def test_an_endless_head_ends_its_connection(address, start, filler):
    sent = 0
    with socket.create_connection(address, 60) as connection, suppress(ConnectionError):
        connection.sendall(start)
        while sent < 64_000_000:
            connection.sendall(filler * 16_000)
            sent += 64_000
    assert sent < 32_000_000
