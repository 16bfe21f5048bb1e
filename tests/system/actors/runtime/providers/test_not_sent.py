"""A call counts as sent unless its handler raises `NotSent`, and leaves no work running."""

import asyncio
import socket
import time
from contextlib import contextmanager

import httpx2
import pytest
from pydantic import BaseModel

from polling import WAIT_S, until
from raytx import (
    App,
    Call,
    Flow,
    HttpService,
    NotSent,
    NotYet,
    Service,
    Settings,
    TransactionQuery,
    Tx,
    connect,
)

FORGOTTEN = "E_KEY_FORGOTTEN"


class Nothing(BaseModel): ...


def raising(error, cause=None):
    async def fail():
        raise error from cause

    return fail


not_sent = raising(NotSent)
refused = raising(ConnectionRefusedError)


async def in_a_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.sleep(0))
        group.create_task(not_sent())


async def beside_a_task():
    await asyncio.gather(asyncio.sleep(0.2), not_sent())


async def beside_a_thread():
    asyncio.get_running_loop().run_in_executor(None, time.sleep, 0.2)
    raise NotSent


async def after_a_thread():
    await asyncio.to_thread(time.sleep, 0)
    raise NotSent


async def pending():
    return NotYet("pending")


class Bank(Service):
    """Each call takes the next behaviour from the script, and succeeds once that is empty."""

    name = "bank"
    call_ms_max = 2_000

    def __init__(self, script, keys_kept_ms=0):
        self.keys_kept_ms = keys_kept_ms
        super().__init__()
        self.script = script
        self.calls = 0

    async def perform_pay(self, call: Call, _: Nothing) -> NotYet | None:
        self.calls += 1
        return await self.script[self.calls - 1]() if self.calls <= len(self.script) else None


@pytest.fixture
def pay(tmp_path, monkeypatch):
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)

    @contextmanager
    def paying(service):
        @Flow.define(services=[service])
        async def pay_out(tx: Tx, _: Nothing) -> None:
            tx.after_commit(f"{service.name}.pay", {})

        options = {"app": App(flows=[pay_out]), "settings": Settings(fail_fast=True)}
        with connect(tmp_path / "data", in_process=True, **options) as client:
            client.start(pay_out, Nothing(), key="k").answer(WAIT_S)
            yield client

    return paying


def parked(client, code=FORGOTTEN):
    found = client.transactions(TransactionQuery(parked=True)).answer(WAIT_S)
    return [step.message for one in found for step in one.parked_steps if step.code == code]


def has_ended(client):
    return not client.transactions(TransactionQuery(state="open")).answer(WAIT_S)


@pytest.mark.parametrize(
    ("fail", "is_repeated"),
    [
        (not_sent, True),
        (raising(NotSent, ExceptionGroup("", [OSError()])), True),
        (after_a_thread, True),
        (refused, False),
        (raising(ConnectionError, NotSent()), False),
        (in_a_group, False),
        (beside_a_task, False),
        (beside_a_thread, False),
    ],
)
def test_without_keys_only_a_call_that_was_not_sent_is_repeated(pay, fail, is_repeated):
    bank = Bank([fail, fail])
    with pay(bank) as client:
        until(lambda: parked(client) or has_ended(client))
        assert (bank.calls, has_ended(client)) == (3 if is_repeated else 1, is_repeated)


def test_the_log_says_why_not_sent_is_ignored(pay, caplog):
    with pay(Bank([beside_a_thread])) as client:
        until(lambda: parked(client))
    assert "NotSent is ignored" in caplog.text
    assert "in beside_a_thread" in caplog.text


@pytest.mark.parametrize(
    ("first", "later", "names_not_sent"),
    [
        (refused, refused, True),
        (not_sent, refused, True),
        (raising(TimeoutError), refused, False),
        (pending, refused, False),
        (refused, raising(ConnectionResetError), False),
        # It says nothing about the step's earlier calls.
        (raising(TimeoutError), not_sent, False),
    ],
)
def test_a_step_that_is_parked_after_failed_connections_names_not_sent(
    pay, monkeypatch, first, later, names_not_sent
):
    bank = Bank([first, *[later] * 1_000], keys_kept_ms=3_600_000)
    real_ns = time.time_ns
    with pay(bank) as client:
        until(lambda: bank.calls > 2)
        monkeypatch.setattr(time, "time_ns", lambda: real_ns() + 2 * 3_600 * 10**9)
        (message,) = until(lambda: parked(client))
    assert ("`raytx.NotSent`" in message) is names_not_sent


def test_an_http_service_outlasts_refused_connections_without_keys(pay, caplog):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        with pay(HttpService("bank", url, after_commit=["pay"], keys_kept_ms=0)) as client:
            until(lambda: caplog.text.count("ask_failed") > 2 or parked(client))
            assert parked(client) == []
    assert f"pay.perform at {url}: no connection" in caplog.text
    assert "Traceback" not in caplog.text


def test_an_http_service_does_not_rely_on_a_transport_that_may_have_retried(pay):
    class Retrying(httpx2.AsyncHTTPTransport):
        async def handle_async_request(self, request):
            raise httpx2.ConnectError("the second request has failed too")

    options = {"after_commit": ["pay"], "keys_kept_ms": 0, "transport": Retrying()}
    options["call_ms_max"] = 2_000
    with pay(HttpService("bank", "http://127.0.0.1", **options)) as client:
        until(lambda: parked(client))
