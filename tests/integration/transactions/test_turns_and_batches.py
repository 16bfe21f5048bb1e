"""Turns, batches and lone secrets beside other features, on Ray and in one process."""

import time

import pytest
from typer.testing import CliRunner

from integration.batch_app import lines
from integration.set_ups import ON_RAY_AT_NIGHT, SET_UPS, deployed
from polling import WAIT_S, until
from raytx import DefiniteError, Settings, TransactionQuery
from raytx.cli.main import cli

pytestmark = pytest.mark.gate_on_postgres

APP = "integration.tours_app:app"


class Agency:
    def __init__(self, client, folder, data):
        self.client = client
        self.folder = folder
        self.data = data

    def submit(self, flow, name, **more):
        tour = {"folder": str(self.folder), "name": name, **more}
        return self.client.submit(flow, tour, key=f"{flow}/{name}")

    def show(self, *words):
        words = ["show", *words, "--data", self.data]
        return " ".join(CliRunner().invoke(cli, words, env={"COLUMNS": "500"}).output.split())

    def calls(self, kind=""):
        return [call for call in lines(self.folder, "calls") if call.startswith(kind)]


@pytest.fixture(params=SET_UPS[:2])
def agency(request, tmp_path, postgres_url):
    data = str(tmp_path / "data") if request.param == "on Ray" else postgres_url
    with deployed(APP, request.param, request, Settings(outside_calls_max=2)) as client:
        yield Agency(client, tmp_path, data)


def test_a_turn_lasts_until_an_earlier_step_is_committed(agency):
    (agency.folder / "down").touch()
    agency.submit("book", "alps")
    until(lambda: lines(agency.folder, "failures"))
    refund = agency.submit("refund", "alps")
    until(lambda: refund.done() or "has the turn" in agency.show("refund/alps"))
    (agency.folder / "down").unlink()
    assert refund.outcome(WAIT_S).committed
    assert agency.calls() == ["authorize alps", "capture alps", "refund alps"]


@pytest.mark.parametrize("agency", ON_RAY_AT_NIGHT, indirect=True)
def test_tx_now_advances_with_a_turn_and_an_answer_and_is_replayed_after_a_wait(agency):
    def now_ms():
        return time.time_ns() // 1_000_000

    first = agency.submit("rent", "first")
    first.waiting().answer(WAIT_S)
    (agency.folder / "slow").touch()
    second = agency.submit("rent", "second")
    until(lambda: "has the turn" in agency.show("rent/second"))
    queued_ms = now_ms()
    agency.client.signal("returned", True, key="rent/first").answer(WAIT_S)
    until(lambda: "authorize second" in agency.calls())
    unanswered_ms = now_ms()
    (agency.folder / "slow").unlink()
    second.waiting().answer(WAIT_S)
    asleep_ms = now_ms()
    agency.client.signal("returned", True, key="rent/second").answer(WAIT_S)
    granted_ms, paid_ms = (round(at_s * 1_000) for at_s in second.outcome(WAIT_S).value)
    assert queued_ms <= granted_ms <= unanswered_ms <= paid_ms <= asleep_ms


@pytest.mark.parametrize("agency", ON_RAY_AT_NIGHT, indirect=True)
def test_a_holder_with_a_caller_keeps_its_place_at_the_provider(agency):
    (agency.folder / "slow").touch()
    names = [f"tour{number}" for number in range(6)]
    orders = []
    for name in names:
        orders.append(agency.submit("buy", name, account=name))
        until(lambda name=name: "cards" in agency.show(f"buy/{name}"))
    orders.append(agency.submit("buy", "second", account="tour2"))
    until(lambda: "has the turn" in agency.show("buy/second"))
    (agency.folder / "slow").unlink()
    assert all(order.outcome(WAIT_S).committed for order in orders)
    calls = agency.calls("authorize")
    assert calls.index("authorize tour2") < calls.index("authorize tour5")


def test_a_program_cancels_the_children_of_a_batch_but_not_its_key(agency):
    client = agency.client
    agency.submit("invite", "spring").applied().answer(WAIT_S)
    with pytest.raises(DefiniteError, match=r"E_INVALID_INPUT.*cancel_batch"):
        client.cancel(key="spring").outcome(WAIT_S)
    client.signal("new_password", "x", key="ann", wait_ms=60_000).answer(WAIT_S)
    assert client.lookup(key="ann").outcome(WAIT_S).committed
    for key in "bob", "cem":
        client.lookup(key=key).waiting().answer(WAIT_S)
    assert client.cancel_batch("spring").answer(WAIT_S) == 2
    until(lambda: client.transactions(TransactionQuery(key="spring")).answer(WAIT_S))
    report = client.lookup(key="spring").outcome(WAIT_S).value
    assert dict(report) == {
        "committed": 1,
        "aborted": {"E_CANCELLED": 2},
        "aborted_keys": ["bob", "cem"],
    }


def test_a_lone_secret_is_hidden(agency):
    login = agency.submit("log_in", "ann", password="plum-Orchard")
    login.waiting().answer(WAIT_S)
    agency.submit("reset", "log_in/ann", password="pear-Orchard")
    assert login.outcome(WAIT_S).committed
    for key in "log_in/ann", "reset/log_in/ann":
        shown = agency.show(key) + agency.show(key, "--json")
        assert "new_password" in shown
        assert "Orchard" not in shown
