"""Which clients let a call count as unsent. `test_unsent_calls.py` has them in deployments."""

import smtplib
import socket
import subprocess
import sys
import threading
from contextlib import closing
from types import ModuleType

import pytest
import sentry_sdk
from pydantic import BaseModel

from polling import WAIT_S, until
from raytx import App, Flow, HttpService, TransactionQuery, Tx, connect
from raytx.actors.runtime.providers import compiled_clients
from raytx.actors.runtime.providers.sent_requests import SentRequests

FIRST_CALL_TO_STRIPE = """
import asyncio, os, sys, stripe
from raytx.actors.runtime.providers.sent_requests import SentRequests

os.environ["no_proxy"] = "*"
addresses = {"api": f"http://127.0.0.1:{sys.argv[1]}"}
client = stripe.StripeClient("sk_test_1", base_addresses=addresses, max_network_retries=0)
sent = SentRequests()

async def call():
    client.raw_request("get", "/v1/customers")

try:
    asyncio.run(sent.watch(call))
except stripe.APIConnectionError as error:
    sys.exit(0 if sent.is_unsent(error) else "it counts as sent")
sys.exit("it has connected")
"""


class Nothing(BaseModel): ...


@pytest.fixture
def refusing():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        yield closed.getsockname()[1]


async def is_unsent(port, before=lambda: None):
    async def send_mail():
        before()
        smtplib.SMTP("127.0.0.1", port, local_hostname="test")

    sent = SentRequests()
    with pytest.raises(ConnectionRefusedError) as raised:
        await sent.watch(send_mail)
    return sent.is_unsent(raised.value)


async def test_a_request_to_a_proxy_on_a_unix_socket_counts_as_sent(refusing):
    with socket.socket(socket.AF_UNIX) as proxy, socket.socket(socket.AF_UNIX) as connection:
        proxy.bind("")
        proxy.listen()
        connection.connect(proxy.getsockname())
        assert await is_unsent(refusing)
        assert not await is_unsent(refusing, lambda: connection.send(b"pay"))


@pytest.mark.parametrize("targets", [(), ("socket:socket.moved_in_this_version",)])
async def test_a_compiled_client_that_cannot_be_watched_counts_once_it_is_imported(
    refusing, monkeypatch, targets
):
    name = f"compiled_{len(targets)}"
    monkeypatch.setitem(compiled_clients._CLIENTS, name, targets)
    assert await is_unsent(refusing)
    imports = lambda: monkeypatch.setitem(sys.modules, name, ModuleType(name))  # noqa: E731
    assert not await is_unsent(refusing, imports)
    assert not await is_unsent(refusing)


@pytest.mark.parametrize("is_sentrys", [True, False])
async def test_a_report_to_sentry_is_no_request_to_the_provider(refusing, is_sentrys):
    dsn = f"http://key@127.0.0.1:{refusing}/1"
    client = sentry_sdk.Client(dsn, default_integrations=False, http_proxy="", shutdown_timeout=0)

    def report():
        client.capture_event({"message": "the provider is down"})
        if not is_sentrys:
            threading.Thread(target=int).start()

    with closing(client):
        # The first report starts Sentry's thread, and the second only wakes it.
        assert [await is_unsent(refusing, report) for _ in range(2)] == [is_sentrys] * 2


def test_the_first_call_of_stripes_sdk_counts_as_unsent(refusing):
    """It describes the machine, for which Python starts `uname` once in each process."""
    subprocess.run([sys.executable, "-c", FIRST_CALL_TO_STRIPE, str(refusing)], check=True)


def parked_codes(client):
    found = client.transactions(TransactionQuery(parked=True)).answer(WAIT_S)
    return [step.code for one in found for step in one.parked_steps]


def test_an_http_service_takes_the_time_and_retries_a_refused_connection(
    tmp_path, refusing, monkeypatch, caplog
):
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    mail = HttpService(
        "mail", f"http://127.0.0.1:{refusing}", after_commit=["send"], keys_kept_ms=0
    )

    @Flow.define(services=[mail])
    async def greet(tx: Tx, _: Nothing) -> None:
        tx.after_commit("mail.send", {})

    with connect(tmp_path / "data", app=App(flows=[greet]), in_process=True) as client:
        client.start(greet, Nothing(), key="k").answer(WAIT_S)
        until(lambda: caplog.text.count("ask_failed") > 2 or parked_codes(client))
        assert (mail.keys_kept_ms, parked_codes(client)) == (0, [])
