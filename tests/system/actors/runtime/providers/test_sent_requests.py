"""A call counts as unsent only if it could not connect, and has written no request before."""

import asyncio
import smtplib
import socket
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx2
import pytest
import requests
from pydantic import BaseModel

from polling import WAIT_S, until
from raytx import App, Call, Flow, HttpService, Service, TransactionQuery, Tx, connect


class Accepting(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    served = 0

    def do_GET(self):
        Accepting.served += 1
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def ports():
    """One port that answers, and one that refuses connections."""
    Accepting.served = 0
    with ThreadingHTTPServer(("127.0.0.1", 0), Accepting) as server, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server.server_port, closed.getsockname()[1]
        server.shutdown()


class Payout(BaseModel):
    client: str
    ports: list[int]


def with_urllib(port):
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{port}")


def with_requests(port):
    with requests.Session() as session:
        session.trust_env = False
        session.get(f"http://127.0.0.1:{port}", timeout=WAIT_S)


def in_a_pool(port):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(with_urllib, port).result()


def with_sendmsg(port):
    """This is how the `writelines` of an asyncio transport sends, from Python 3.12 on."""
    with socket.create_connection(("127.0.0.1", port)) as connection:
        connection.sendmsg([b"GET / HTTP/1.1\r\n", b"\r\n"])
        connection.recv(1_000)


CLIENTS = {
    "pool": in_a_pool,
    "sendmsg": with_sendmsg,
    "urllib": with_urllib,
    "requests": with_requests,
    "httpx": lambda port: httpx2.get(f"http://127.0.0.1:{port}", trust_env=False),
    "smtplib": lambda port: smtplib.SMTP("127.0.0.1", port, local_hostname="test"),
}
LIBRARIES = [*CLIENTS, "async", "thread", "executor"]


class Keyless(Service):
    name = "keyless"
    keys_kept_ms = 0
    tries = 0

    def perform_blocking(self, call: Call, payout: Payout) -> None:
        Keyless.tries += 1
        for port in payout.ports:
            CLIENTS[payout.client](port)

    async def perform_awaiting(self, call: Call, payout: Payout) -> None:
        Keyless.tries += 1
        async with httpx2.AsyncClient(trust_env=False) as client:
            for port in payout.ports:
                if payout.client == "thread":
                    await asyncio.to_thread(with_urllib, port)
                elif payout.client == "executor":
                    await asyncio.get_running_loop().run_in_executor(None, with_urllib, port)
                else:
                    await client.get(f"http://127.0.0.1:{port}")


keyless = Keyless()


@Flow.define(services=[keyless])
async def pay_out(tx: Tx, payout: Payout) -> None:
    is_blocking = payout.client in CLIENTS
    tx.after_commit(keyless.perform_blocking if is_blocking else keyless.perform_awaiting, payout)


def parked_codes(client):
    found = client.transactions(TransactionQuery(parked=True)).answer(WAIT_S)
    return [step.code for one in found for step in one.parked_steps]


@pytest.fixture
def client(tmp_path, monkeypatch):
    Keyless.tries = 0
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    with connect(tmp_path / "data", app=App(flows=[pay_out]), in_process=True) as client:
        yield client


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_refused_connection_is_retried(client, ports, library):
    client.start(pay_out, Payout(client=library, ports=[ports[1]]), key="k").answer(WAIT_S)
    until(lambda: Keyless.tries > 2 or parked_codes(client))
    assert parked_codes(client) == []


@pytest.mark.parametrize("library", [one for one in LIBRARIES if one != "smtplib"])
def test_a_refused_connection_after_a_request_is_not(client, ports, library):
    client.start(pay_out, Payout(client=library, ports=list(ports)), key="k").answer(WAIT_S)
    until(lambda: Keyless.tries > 1 or parked_codes(client))
    assert (parked_codes(client), Accepting.served) == (["E_KEY_FORGOTTEN"], 1)


def test_an_http_service_takes_the_time_and_retries_a_refused_connection(
    tmp_path, ports, monkeypatch, caplog
):
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    mail = HttpService(
        "mail", f"http://127.0.0.1:{ports[1]}", after_commit=["send"], keys_kept_ms=0
    )

    @Flow.define(services=[mail])
    async def greet(tx: Tx, _: Payout) -> None:
        tx.after_commit("mail.send", {})

    with connect(tmp_path / "data", app=App(flows=[greet]), in_process=True) as client:
        client.start(greet, Payout(client="", ports=[]), key="k").answer(WAIT_S)
        until(lambda: caplog.text.count("ask_failed") > 2 or parked_codes(client))
        assert (mail.keys_kept_ms, parked_codes(client)) == (0, [])
