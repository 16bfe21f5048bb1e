"""A provider is down for longer than it keeps its keys, with and without `NotSent`."""

import socket
import threading
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from integration.outage_app import KEYS_KEPT_MS, Order
from integration.set_ups import SET_UPS, deployed
from polling import WAIT_S, until
from raytx import Settings, TransactionQuery
from samples import sample

pytestmark = pytest.mark.gate_on_postgres

APP = "integration.outage_app:app"
SERVICES = ["declaring", "silent"]
# An open breaker would refuse an order before its handler is called.
SETTINGS = Settings(breaker_failures=1_000)


class Teller(BaseHTTPRequestHandler):
    def do_POST(self):
        bank = self.server
        now_ms = time.monotonic() * 1_000
        if now_ms >= bank.forgets_ms.get(key := self.headers["Idempotency-Key"], 0):
            bank.forgets_ms[key] = now_ms + KEYS_KEPT_MS
            bank.effects.append(self.path.lstrip("/"))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


class Bank(ThreadingHTTPServer):
    """Refuses connections until it is opened."""

    request_queue_size = 64

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Teller, bind_and_activate=False)
        self.server_bind()
        self.effects = []
        self.forgets_ms = {}

    @contextmanager
    def opened(self):
        self.server_activate()
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield
        finally:
            self.shutdown()


def forgotten(client):
    found = client.transactions(TransactionQuery(parked=True)).answer(WAIT_S)
    steps = ((one.key, step) for one in found for step in one.parked_steps)
    return {key: step.message for key, step in steps if step.code == "E_KEY_FORGOTTEN"}


def still_open(client):
    return {one.key for one in client.transactions(TransactionQuery(state="open")).answer(WAIT_S)}


def submit(client, flow, service, name, **fields):
    order = Order(name=f"{service}/{name}", service=service, **fields)
    return client.submit(flow, order, key=order.name, deadline_ms=WAIT_S * 1_000)


@pytest.mark.parametrize("set_up", sample(SET_UPS[:2], long=SET_UPS))
def test_a_long_outage_parks_only_the_calls_that_may_have_been_sent(set_up, request):
    with Bank() as bank, deployed(APP, set_up, request, SETTINGS) as client:
        port = bank.server_port
        for service in SERVICES:
            submit(client, "charge", service, "patient", bank=port)
            submit(client, "pay_out", service, "payout", bank=port)
        hurried = [
            submit(client, "charge", one, "hurried", bank=port, attempts_max=2) for one in SERVICES
        ]
        assert not any(handle.outcome(WAIT_S).committed for handle in hurried)
        parked = {"silent/patient", "silent/payout", "silent/hurried"}
        until(lambda: set(forgotten(client)) >= parked)
        time.sleep(KEYS_KEPT_MS / 1_000)
        with bank.opened():
            until(lambda: still_open(client) == set(forgotten(client)))
        messages = forgotten(client)
    assert set(messages) == parked
    assert all("`raytx.NotSent`" in message for message in messages.values())
    assert sorted(bank.effects) == ["charge/declaring/patient", "pay_out/declaring/payout"]


@pytest.mark.parametrize("set_up", sample(SET_UPS[1:], long=SET_UPS))
def test_nobody_pays_twice_if_a_second_request_cannot_connect(set_up, request):
    with (
        Bank() as bank,
        bank.opened(),
        socket.socket() as closed,
        deployed(APP, set_up, request, SETTINGS) as client,
    ):
        closed.bind(("127.0.0.1", 0))
        ports = {"bank": bank.server_port, "receipts": closed.getsockname()[1]}
        orders = [(flow, service) for flow in ("charge", "pay_out") for service in SERVICES]
        for flow, service in orders:
            submit(client, flow, service, flow, **ports)
        expected = sorted(f"{flow}/{service}/{flow}" for flow, service in orders)
        until(lambda: max(len(forgotten(client)), len(bank.effects) - 1) >= len(orders))
    assert sorted(bank.effects) == expected
