"""The connection to a middleware, against a server that only pretends to be one."""

import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from polling import WAIT_S
from raytx.actors.runtime.databases.web import envelope as wire
from raytx.rpc.http_connections import Signer

ENVELOPE = wire.WebEnvelope(7, "session", 1, 1, None, [])


class Middleware(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        server = self.server
        self.rfile.read(int(self.headers["content-length"]))
        server.clients.append(self.client_address)
        self.send_response_only(200)
        self.send_header("Raytx-Claim", server.claim)
        self.send_header("Content-Length", str(len(server.body)))
        self.end_headers()
        self.close_connection = server.closes
        self.wfile.write(server.body)


class FakeSite(ThreadingHTTPServer):
    claim = "7"
    body = b'{"outcome": "rolled_back", "later": 1}'
    closes = False

    def shutdown_request(self, request):
        super().shutdown_request(request)
        self.has_closed.set()


@pytest.fixture
def site(monkeypatch):
    monkeypatch.setattr(wire, "_IDLE_S_MAX", 600)
    with FakeSite(("127.0.0.1", 0), Middleware) as server:
        server.has_closed = threading.Event()
        server.clients = []
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        signer = Signer("c2VjcmV0" * 4)
        with closing(wire.WebEndpoint(url, signer, 120_000)) as server.endpoint:
            yield server
        server.shutdown()


def test_a_connection_is_kept_until_the_server_closes_it(site):
    site.endpoint.post(ENVELOPE)
    site.closes = True
    site.endpoint.post(ENVELOPE)
    assert site.has_closed.wait(WAIT_S)
    assert site.endpoint.post(ENVELOPE).outcome == "rolled_back"
    assert site.clients[0] == site.clients[1] != site.clients[2]


@pytest.mark.parametrize(
    ("name", "value", "words"),
    [
        ("claim", "8", "another request"),
        ("body", b"<html>", "invalid"),
        ("body", b" " * 200, "not end"),
    ],
)
def test_a_strange_answer_is_no_answer(site, monkeypatch, name, value, words):
    monkeypatch.setattr(wire, "REPLY_BYTES_MAX", 100)
    setattr(site, name, value)
    with pytest.raises(wire.NoAnswerError, match=words):
        site.endpoint.post(ENVELOPE)
