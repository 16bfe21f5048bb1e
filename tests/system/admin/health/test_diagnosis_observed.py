"""Advice that depends on the deployment's record and log."""

import time

import pytest
from msgspec.structs import replace

from polling import WAIT_S
from raytx import App, Call, Flow, Saga, Service, Step, Tx, connect
from raytx.admin.health.diagnosis import advise
from raytx.admin.health.observation import observe
from raytx.storage.processes import this_process
from raytx.wire.statuses import read_status
from system.client.club import Member


class Broker(Service):
    name = "broker"

    async def perform_publish(self, call: Call, member: Member) -> None: ...


class Cards(Service):
    name = "cards"

    async def prepare_charge(self, call: Call, member: Member) -> None: ...

    async def commit_charge(self, call: Call, member: Member, result: None) -> None: ...

    async def rollback_charge(self, call: Call, member: Member, result: None) -> None: ...


class Bank(Cards):
    name = "bank"


async def join(tx: Tx, member: Member) -> None:
    tx.after_commit(broker.perform_publish, member)


broker = Broker()
cards = Cards()
bank = Bank()
flow = Flow(name="join", input=Member, run=join, services=[broker, bank])
steps = [
    Step(name="charge", service="cards", compensation="void", request=lambda given: given.input)
]
app = App(services=[broker, cards, bank], flows=[flow, Saga(name="pay", input=Member, steps=steps)])


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with connect(tmp_path_factory.mktemp("data"), app=app, in_process=True) as found:
        yield found


def advice_for(client, record=None, **status):
    place = client.deployment.place
    shard = {"name": "shard-0", "state": "serving", **status}
    found = advise(observe(place, record or place.record(), [read_status(shard)]))
    return " ".join(f"{advice.what}; {advice.do}" for advice in found)


@pytest.mark.parametrize(
    ("service", "effect"),
    [
        ("broker", "including after-commit steps"),
        ("bank", "steps that need it wait"),
        ("cards", "new transactions of pay are refused"),
    ],
)
def test_an_outage_is_said_to_refuse_orders_only_if_it_does(client, service, effect):
    report = {"state": "open", "since_ms": 1, "last_error": "no answer"}
    said = advice_for(client, breakers={service: report})
    assert effect in said
    assert ("refused" in said) == (service == "cards")


def test_a_dead_guardian_is_mentioned(client):
    record = client.deployment.place.record()
    alive = this_process()
    assert "guardian" not in advice_for(client, replace(record, guardian=alive))
    assert "guardian" in advice_for(client, replace(record, guardian=replace(alive, started=0)))


@pytest.mark.parametrize(
    ("code", "serving_ms", "blames_deploy"),
    [("E_TIMEOUT", 0, False), ("E_TIMEOUT", 600_000, True), ("E_FLOW_FAILED", 0, True)],
)
def test_timeouts_across_a_restart_are_no_reason_to_roll_back(
    client, code, serving_ms, blames_deploy
):
    transaction = client.submit(flow, Member()).outcome(WAIT_S).transaction
    time.sleep(0.01)
    recent = {"join": [[time.time_ns() // 1_000_000, code, transaction]]}
    said = advice_for(client, recent_decisions=recent, serving_ms=serving_ms)
    assert "aborted for technical reasons" in said
    assert ("began with a deploy" in said) == blames_deploy
