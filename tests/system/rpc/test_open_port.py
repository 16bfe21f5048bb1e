"""A replica's port serves its probes and the holders of its token, whatever strangers do."""

import http.client
import socket
import subprocess
from collections import Counter
from contextlib import ExitStack, closing, suppress

import pytest
from msgspec.structs import replace

from polling import WAIT_S
from raytx.deploy.gateway_client import ask
from raytx.errors import DefiniteError
from raytx.rpc import open_port, server
from raytx.rpc.connection import Session, open_session, pinning_context
from raytx.rpc.framing import ADDRESSES, encode
from raytx.rpc.gateway import ForwardedCall, Gateway
from raytx.rpc.open_port import OpenPort, PortPage


async def well():
    return True, "well"


async def ill():
    return False, "ill"


PAGES = {"/live": PortPage(well), "/ready": PortPage(ill), "/metrics": PortPage(well, "secret")}


@pytest.fixture(scope="module")
def pem(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tls")
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=any -out crt -keyout key"
    subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
    return str(folder / "crt"), str(folder / "key")


@pytest.fixture(params=["plain", "tls"])
def address(request, pem, monkeypatch):
    monkeypatch.setattr(open_port, "HANDSHAKE_S_MAX", 10 * WAIT_S)
    port = OpenPort("127.0.0.1:0", PAGES, *(pem if request.param == "tls" else ()))
    with closing(Gateway(ExitStack, lambda _: [], str, port=port)) as gateway:
        yield gateway.address


def is_served(address):
    return ask(address, [("leads", 0)], WAIT_S) == [b"1"]


def get(address, path, *, tls=False, **headers):
    options = {"context": pinning_context()} if tls else {}
    kind = http.client.HTTPSConnection if tls else http.client.HTTPConnection
    with closing(kind(address.host, address.port, timeout=WAIT_S, **options)) as web:
        web.request("GET", path, headers=headers)
        response = web.getresponse()
        return response.status, response.read()


def visit(address, data=b"", source="127.0.0.1"):
    sock = socket.create_connection((address.host, address.port), WAIT_S, (source, 0))
    sock.sendall(data)
    return sock


def answer_to(sock):
    with sock, suppress(ConnectionError):
        return sock.recv(1_000)
    return b""


def test_only_the_probes_need_no_token(address):
    assert get(address, "/live") == (200, b"well")
    assert get(address, "/ready?x") == (503, b"ill")
    tls = bool(address.fingerprint)
    assert get(address, "/statuses", tls=tls) == (404, b"")
    for headers in ({}, {"Authorization": "Bearer secre"}, {"Authorization": "Bearer \xff"}):
        assert get(address, "/metrics", tls=tls, **headers) == (403, b"")
    assert get(address, "/metrics", tls=tls, Authorization="Bearer secret") == (200, b"well")


def test_nothing_of_a_stranger_is_decoded(address, monkeypatch):
    decoded = []
    decode = server.decode
    monkeypatch.setattr(server, "decode", lambda *given: decoded.append(1) or decode(*given))
    assert not is_served(replace(address, token=bytes(32)))
    for data in (b"\xff" * 4, b"\0\0\0\1\x90", b"POST /live HTTP/1.1\r\n\r\n", b"GET /" * 2_000):
        assert answer_to(visit(address, data)) == b""
    assert not decoded
    assert is_served(address)
    assert decoded


@pytest.mark.parametrize("data", [b"", b"GET /li", b"\0\0", b"\x16\3"])
def test_an_unfinished_greeting_runs_out_of_time(address, monkeypatch, data):
    monkeypatch.setattr(open_port, "HANDSHAKE_S_MAX", 0.05)
    assert answer_to(visit(address, data)) == b""


@pytest.mark.parametrize("data", [b"", b"GET /li", b"\x16\3"])
def test_a_crowd_displaces_only_its_own_connections(address, monkeypatch, data):
    monkeypatch.setattr(open_port, "VISITORS_MAX", 8)
    with ExitStack() as stack:
        slow = stack.enter_context(visit(address, b"GE", "127.0.0.2"))
        crowd = [stack.enter_context(visit(address, data)) for _ in range(30)]
        assert [answer_to(sock) for sock in crowd[:-7]] == [b""] * 23
        assert is_served(address)
        slow.sendall(b"T /live HTTP/1.0\r\n\r\n")
        assert answer_to(slow).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize("address", ["tls"], indirect=True)
async def test_a_token_travels_only_over_tls_to_the_recorded_certificate(address):
    stranger = replace(address, fingerprint=bytes(32))
    assert not is_served(stranger)
    assert not is_served(replace(address, fingerprint=b""))
    assert get(address, "/metrics", Authorization="Bearer secret")[0] == 403
    with pytest.raises(OSError, match="certificate"):
        await open_session(stranger, Session("gateway", Counter()))
    session = Session("gateway", Counter())
    await open_session(address, session)
    assert await session.call("leads", bytes(1 << 20)) == b"1"
    session.end()


def test_no_client_is_sent_to_an_actors_loopback_address(address):
    (answer,) = ask(address, [("call", encode(ForwardedCall("log", "endpoint", "")))], WAIT_S)
    assert ADDRESSES.decode(answer).host == ""


@pytest.mark.parametrize("listen", ["", ":7400", "7400", "0.0.0.0:1", "[::]:1", "127.0.0.1:70000"])
def test_an_address_that_no_client_can_use_is_refused(listen):
    with pytest.raises(DefiniteError, match=r"--listen: .* HOST:PORT"):
        open_port.resolve_listen(listen)


def test_a_busy_port_and_a_missing_key_are_refused(address, pem):
    with pytest.raises(DefiniteError, match=r"--listen: .* free port"):
        OpenPort(f"127.0.0.1:{address.port}", {})
    with pytest.raises(DefiniteError, match="--private-key"):
        OpenPort("127.0.0.1:0", {}, pem[0])
