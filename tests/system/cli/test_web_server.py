"""The web server leaves its process enough open files, however many clients connect."""

from __future__ import annotations

import resource
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from child_processes import ChildProcess
from raytx.cli.web import connection_limits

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
