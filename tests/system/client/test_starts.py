"""Work without a caller, started from Python, over HTTP and on the command line."""

import asyncio
import json
import sys
import types
from datetime import UTC, datetime, timedelta

import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from polling import WAIT_S, until
from raytx import (
    Abort,
    App,
    Call,
    DefiniteError,
    Flow,
    IndefiniteError,
    Operator,
    Saga,
    Service,
    Settings,
    Step,
    Tx,
    connect,
)
from raytx.cli.main import cli
from unit.serve.api import caller


class Order(BaseModel):
    amount: int = 1


class Cards(Service):
    name = "cards"
    call_ms_max = 100
    is_down = False
    charges = []

    async def prepare_charge(self, call: Call, order: Order) -> None:
        if Cards.is_down:
            raise ConnectionRefusedError

    async def commit_charge(self, call: Call, order: Order, result: None) -> None:
        Cards.charges.append(call.reference)

    async def rollback_charge(self, call: Call, order: Order, result: None) -> None: ...


async def buy(tx: Tx, order: Order) -> None:
    if not order.amount:
        raise Abort("EMPTY")
    await tx.step(cards.prepare_charge, order)


cards = Cards()
flow = Flow(name="buy", input=Order, run=buy, services=[cards], deadline_ms=200)
charge = Step(name="charge", service="cards", compensation="void", request=lambda c: c.input)
app = App(services=[cards], flows=[flow, Saga(name="pay", input=Order, steps=[charge])])


@pytest.fixture
def client(tmp_path, monkeypatch):
    monkeypatch.setattr(Cards, "is_down", False)
    monkeypatch.setattr(Cards, "charges", [])
    # The test runner imports this file under a name that the deployment cannot import.
    monkeypatch.setitem(sys.modules, "started_shop", types.ModuleType("started_shop"))
    sys.modules["started_shop"].app = app
    settings = Settings(open_transactions_max=16)
    with connect(tmp_path, app="started_shop:app", in_process=True, settings=settings) as found:
        yield found
        Cards.is_down = False


def code_of(start):
    with pytest.raises(DefiniteError) as refused:
        start().answer(WAIT_S)
    return refused.value.code


@pytest.mark.parametrize("saga", ["buy", "pay"])
async def test_a_repeated_key_starts_nothing(client, saga):
    ids = await asyncio.gather(*(client.start(saga, {}, key="one") for _ in range(5)))
    outcome = await client.lookup(key="one").applied()
    assert {*ids, await client.start(saga, Order(), key="one")} == {outcome.transaction}
    assert outcome.committed is True
    assert len(Cards.charges) == 1


def test_a_start_outlasts_the_outage_that_aborts_a_submit(client, tmp_path):
    Cards.is_down = True
    transaction = client.start(flow, Order(), key="started").answer(WAIT_S)
    assert not client.submit(flow, Order(), key="submitted").outcome(WAIT_S).committed
    assert client.start(flow, Order(), key="started").answer(WAIT_S) == transaction
    Cards.is_down = False
    assert client.lookup(key="started").outcome(WAIT_S).committed
    assert code_of(lambda: client.start(flow, Order(), key="submitted")) == "E_KEY_ABORTED"


def test_a_submit_that_is_still_open_is_not_mistaken_for_a_start(client):
    Cards.is_down = True
    client.submit(flow, Order(), key="one", deadline_ms=1_000).accepted().answer(WAIT_S)
    assert code_of(lambda: client.start(flow, Order(), key="one")) == "E_KEY_ABORTED"


def test_a_key_whose_work_is_done_or_refused_is_acknowledged_again(client):
    submitted = client.submit(flow, Order(), key="one", deadline_ms=30_000).outcome(WAIT_S)
    assert client.start(flow, Order(), key="one").answer(WAIT_S) == submitted.transaction
    refused = client.start(flow, Order(amount=0), key="two").answer(WAIT_S)
    assert client.lookup(key="two").outcome(WAIT_S).code == "EMPTY"
    assert client.start(flow, Order(amount=0), key="two").answer(WAIT_S) == refused


def test_a_wrong_request_gets_a_definite_error(client):
    client.start(flow, Order(), key="used").answer(WAIT_S)
    client.cancel(key="cancelled").outcome(WAIT_S)
    for saga, data, key, code in [
        ("buy", {"amount": "x"}, "new", "E_INVALID_INPUT"),
        ("buy", None, "new", "E_INVALID_INPUT"),
        ("buy", {}, None, "E_INVALID_KEY"),
        ("bye", {}, "new", "E_UNKNOWN_SAGA"),
        ("buy", {"amount": 2}, "used", "E_KEY_CONFLICT"),
        ("pay", {}, "used", "E_KEY_CONFLICT"),
        ("buy", {}, "cancelled", "E_KEY_ABORTED"),
    ]:
        assert code_of(lambda: client.start(saga, data, key=key)) == code  # noqa: B023


def test_a_pause_delays_a_start_and_its_timeout_says_to_try_again(client, monkeypatch):
    monkeypatch.setattr("raytx.orchestrator.core.load.admission.PAUSED_RETRY_MS", 100)
    operator = Operator(client)
    operator.pause(flow="buy", who="ann", reason="stocktaking")
    patient = client.start(flow, Order(), key="patient")
    with pytest.raises(IndefiniteError, match=r"E_PAUSED.*stocktaking.*try again"):
        client.start(flow, Order(), key="hurried", timeout_s=1).answer(WAIT_S)
    assert not patient.done()
    operator.resume(flow="buy", who="ann", reason="done")
    assert patient.answer(WAIT_S)
    assert [found.key for found in client.transactions().answer()] == ["patient"]


def test_a_burst_beyond_the_capacity_is_stored_by_the_time_the_client_closes(client, tmp_path):
    with connect(tmp_path, start=False) as consumer:
        for number in range(100):
            consumer.start(flow, Order(), key=str(number))
    until(lambda: len(set(Cards.charges)), 100)


def test_starts_that_have_to_wait_leave_room_for_the_clients_other_work(client):
    Operator(client).pause(flow="buy", who="ann", reason="stocktaking")
    waiting = [client.start(flow, Order(), key=str(number)) for number in range(200)]
    assert client._connection.waiting <= 8
    assert client.start("pay", {}, key="other").answer(WAIT_S)
    for handle in waiting:
        handle.add_done_callback(lambda _: None)
    client.close(0)


def test_code_that_differs_from_the_deployed_code_is_no_fault_of_the_message(client):
    shapes = client.deployment.input_shapes
    newer = json.loads(json.dumps(shapes["buy"]).replace('"amount"', '"total"'))
    client.deployment.input_shapes = {"buy": newer, "return": newer}
    for saga in "buy", "return":
        with pytest.raises(IndefiniteError, match="run the same code"):
            client.start(saga, {"total": 2}, key="one")


def test_a_delayed_start_can_be_cancelled(client):
    tomorrow = datetime.now(UTC) + timedelta(days=1)
    client.start(flow, Order(), key="one", at=tomorrow).answer(WAIT_S)
    assert client.cancel(key="one").outcome(WAIT_S).code == "E_CANCELLED"
    assert Cards.charges == []


async def test_over_http(client, monkeypatch):
    async def start(key, body, query=""):
        headers = {"Idempotency-Key": key}
        return await caller(client).post(f"/v1/flows/buy/starts{query}", json=body, headers=headers)

    first = await start("one", {})
    again = await start("one", {})
    outcome = await client.lookup(key="one")
    assert first.status_code == 202
    assert again.status_code == 202
    assert outcome.committed is True
    assert first.json() == again.json() == {"transaction": outcome.transaction, "key": "one"}
    assert first.headers["location"] == f"/v1/transactions/{outcome.transaction}"
    await client.cancel(key="cancelled")
    assert (await start("cancelled", {})).status_code == 409
    assert (await start("one", {"amount": 2})).status_code == 409
    assert (await start("two", {"amount": "x"})).status_code == 422
    assert (await start("two", {}, "?deadline_ms=5")).status_code == 400
    monkeypatch.setattr("raytx.serve.app.ANSWER_S_MAX", 0.2)
    Operator(client).pause(flow="buy", who="ann", reason="stocktaking")
    paused = await start("two", {})
    assert paused.status_code == 503
    assert paused.headers["retry-after"] == "1"


def test_on_the_command_line(client, tmp_path):
    def start(*objects, options=()):
        command = ["start", "-", "--data", str(tmp_path), *options]
        return CliRunner().invoke(cli, command, input=json.dumps(objects))

    one, two = ({"key": key, "input": {}} for key in ("one", "two"))
    keyless = start(one, {"amount": 1})
    assert keyless.exit_code == 2
    assert "needs a key" in keyless.stderr
    assert client.transactions().answer() == []
    started = start(one, two, one)
    assert started.exit_code == 0
    assert started.stdout == "3 transactions: 3 started\n"
    conflict = start(one | {"input": {"amount": 2}}, two, options=["--json"])
    (failure,) = json.loads(conflict.stdout)["failures"]
    assert conflict.exit_code == 2
    assert failure["key"] == "one"
    assert failure["code"] == "E_KEY_CONFLICT"
    Operator(client).pause(flow="buy", who="ann", reason="stocktaking")
    assert start({"key": "three", "input": {}}, options=["--timeout", "0.2"]).exit_code == 3
