"""With `fail_fast`, a bug runs once, whether or not its step is in a subflow."""

import socket
import sqlite3
from datetime import timedelta
from urllib.error import HTTPError

import httpx2
import pytest
from msgspec.structs import replace
from pydantic import BaseModel

from polling import WAIT_S, until
from raytx import (
    App,
    Call,
    Flow,
    NotYet,
    RateLimited,
    Refused,
    SerializableService,
    Service,
    Settings,
    State,
    StepError,
    Subflow,
    Tx,
)
from raytx.admin.deployed import open_log
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from samples import sample

FAST = Settings(fail_fast=True)
# What the next runs of each part raise or return.
SCRIPT = {}
each_flow = pytest.mark.parametrize("flow", ["plain", "wrapped"])


def play(part):
    result = SCRIPT[part].pop() if SCRIPT.get(part) else 1
    if isinstance(result, Exception):
        raise result
    return result


class Order(BaseModel):
    sleeps: bool = False


class Shelf(SerializableService):
    name = "shelf"

    def transact_take(self, state: State, order: Order) -> int | Refused:
        return play("state")


class Cards(Service):
    name = "cards"
    call_ms_max = 500

    async def prepare_pay(self, call: Call, order: Order) -> int | Refused | NotYet:
        return play("provider")

    async def commit_pay(self, call: Call, order: Order, result: int) -> None:
        play("commit")

    async def rollback_pay(self, call: Call, order: Order, result: int | None) -> None: ...


shelf = Shelf()
cards = Cards()


async def steps(tx: Tx, order: Order) -> Order:
    play("flow")
    await tx.step(shelf.transact_take, order)
    await tx.step(cards.prepare_pay, order)
    return order


child = Subflow(do=Flow.define(services=[shelf, cards])(steps), undo=None)


def with_fallback(name, work):
    async def run(tx: Tx, order: Order) -> str:
        if order.sleeps:
            await tx.sleep(timedelta(milliseconds=1))
        try:
            await work(tx, order)
        except StepError:
            return "fallback"
        return "done"

    return Flow.define(name=name, services=[shelf, cards, child])(run)


wrapped = with_fallback("wrapped", lambda tx, order: tx.step(child.prepare, order))
app = App(flows=[with_fallback("plain", steps), wrapped])


@pytest.fixture(autouse=True)
def _no_script():
    SCRIPT.clear()


def is_parked(client):
    with open_log(client.deployment.place) as log:
        return bool(log.find(TransactionQuery(key="order", parked=True)))


@each_flow
def test_a_bug_aborts_a_submitted_order_although_a_retry_would_succeed(raytx_connect, flow):
    client = raytx_connect(app, FAST)
    for part in "state", "provider", "flow":
        SCRIPT[part] = [NameError("typo")]
        outcome = client.submit(flow, Order()).outcome(WAIT_S)
        assert outcome.code == ("E_FLOW_FAILED" if part == "flow" else "E_SERVICE_ERROR")
        assert "NameError: typo" in outcome.message


@each_flow
def test_other_failures_behave_as_in_production(raytx_connect, flow):
    client = raytx_connect(app, FAST)
    SCRIPT["provider"] = [NotYet("soon"), RateLimited(retry_after_ms=1), ConnectionError()]
    SCRIPT["state"] = [ConnectionError()]
    assert client.submit(flow, Order()).outcome(WAIT_S).value == "done"
    SCRIPT["state"] = [Refused("NONE_LEFT")] * 9
    assert client.submit(flow, Order()).outcome(WAIT_S).value == "fallback"


def test_a_group_counts_as_its_members_would(raytx_connect):
    client = raytx_connect(app, FAST)
    busy = type("SdkError", (Exception,), {"http_status": 409})()
    outage = socket.gaierror("no such host")
    SCRIPT["provider"] = [busy, ExceptionGroup("", [outage, busy])]
    assert client.submit("plain", Order()).outcome(WAIT_S).value == "done"
    SCRIPT["provider"] = [ExceptionGroup("", [outage, NameError("typo")])]
    assert "NameError: typo" in client.submit("plain", Order()).outcome(WAIT_S).message


@pytest.mark.parametrize(
    ("how", "part", "flow"),
    [
        ("start", "state", "plain"),
        ("submit", "provider", "wrapped"),
        ("start", "flow", "plain"),
        *sample(
            [],
            long=[
                ("start", "state", "wrapped"),
                ("submit", "provider", "plain"),
                ("start", "flow", "wrapped"),
            ],
        ),
    ],
)
def test_other_work_is_parked_until_a_restart(raytx_connect, flow, how, part):
    SCRIPT[part] = [NameError("typo")]
    with raytx_connect(app, FAST) as client:
        getattr(client, how)(flow, Order(sleeps=how == "submit"), key="order")
        until(lambda: is_parked(client))
    assert raytx_connect(app, FAST).lookup(key="order").outcome(WAIT_S).value == "done"


def test_a_bug_after_the_decision_parks_only_its_step(raytx_connect):
    SCRIPT["commit"] = [NameError("typo")] * 3
    with raytx_connect(app, FAST) as client:
        assert client.submit("plain", Order(), key="order").outcome(WAIT_S).committed
        until(lambda: is_parked(client))
    SCRIPT.clear()
    client = raytx_connect(app, FAST)
    until(lambda: not is_parked(client))


def test_the_next_start_does_not_inherit_the_setting(raytx_connect):
    raytx_connect(app, FAST).close()
    SCRIPT["state"] = [NameError("typo")]
    client = raytx_connect(app)
    assert client.submit("plain", Order()).outcome(WAIT_S).value == "done"
    assert not client.deployment.record.all_settings["fail_fast"]


def test_the_record_of_an_earlier_release_keeps_the_setting_apart(raytx_connect):
    record = replace(raytx_connect(app).deployment.place.record(), fails_fast=True)
    assert record.all_settings["fail_fast"]


def test_a_providers_conflict_or_lost_database_is_no_bug(raytx_connect):
    def answer(status):
        with pytest.raises(httpx2.HTTPStatusError) as raised:
            httpx2.Response(status, request=httpx2.Request("POST", "/")).raise_for_status()
        return raised.value

    def commits_after(error):
        SCRIPT["provider"] = [error]
        return client.submit("plain", Order()).outcome(WAIT_S).committed

    client = raytx_connect(app, FAST)
    failed = sqlite3.OperationalError
    with HTTPError("/", 409, "Conflict", {}, None) as conflict:
        for error in answer(409), answer(408), conflict:
            assert commits_after(error), error
    for text in "database is locked", "connection failed: refused":
        assert commits_after(failed(text)), text
    for bug in answer(404), KeyError(409), failed("no such table: connection"):
        assert not commits_after(bug), bug
