"""Subflows over a real database and web app, through restores, redrives and erasures."""

from dataclasses import replace
from datetime import timedelta
from typing import override

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from pydantic import BaseModel

from databases.banks import Bank, sql
from polling import WAIT_S, until
from raytx import Abort, App, DefiniteError, Event, Flow, Settings, Subflow, TransactionQuery, Tx
from web_services.web_banks import WebBanksRig

KEY = "order: 100% 'ünusual'/1"
SPANS = InMemorySpanExporter()
verdict = Event("verdict", bool)


class Deposit(BaseModel):
    cents: int = 10
    owner: str = "ann"


class Deposited(BaseModel):
    cents: int


async def move(tx: Tx, cents: int) -> None:
    await tx.step("east.add", (0, -cents))
    await tx.step("west.add", (0, cents))


async def deposit(tx: Tx, new: Deposit) -> Deposited:
    await move(tx, new.cents)
    return Deposited(cents=new.cents)


async def give_back(tx: Tx, old: Deposited) -> None:
    await move(tx, -old.cents)


async def order(tx: Tx, new: Deposit) -> None:
    await tx.step("deposit.prepare", new)
    if not await tx.wait(verdict, timeout=timedelta(hours=1)):
        raise Abort("REJECTED")


class DepositsRig(WebBanksRig):
    """The bank "east" is a web service, and "west" a database."""

    def __init__(self, server, data) -> None:
        super().__init__(server, data)
        self.west = Bank("west", self.urls[1])
        self.value = Deposited
        self.do = deposit
        self.undo = give_back

    @property
    @override
    def app(self) -> App:
        banks = [self.east, self.west]
        do = Flow(name="deposit", input=Deposit, run=self.do, services=banks)
        undo = Flow(name="give_back", input=self.value, run=self.undo, services=banks)
        services = [*banks, Subflow(do=do, undo=undo)]
        flow = Flow(name="order", input=Deposit, run=order, services=services, events=[verdict])
        return App(services, [replace(flow, labels=lambda new: {"owner": new.owner}), do, undo])

    def waiting(self):
        handle = self.client.submit("order", {}, key=KEY)
        assert handle.waiting().answer(WAIT_S).results["deposit"] == {"cents": 10}
        return handle

    def decide(self, *, accepts: bool) -> str:
        self.client.signal(verdict, accepts, key=KEY, wait_ms=60_000).answer(WAIT_S)
        return self.client.lookup(key=KEY).applied().answer(WAIT_S).code


@pytest.fixture
def rig(server, tmp_path):
    with DepositsRig(server, tmp_path / "data") as banks:
        yield banks


def test_the_rows_are_visible_and_unlocked_during_the_wait(rig, ops):
    rig.waiting()
    assert rig.balances() == [90, 110]
    assert rig.prepared() == [0, 0]
    for url in rig.urls:
        sql(url, "SELECT FROM accounts FOR UPDATE NOWAIT")
    assert rig.client.cancel(key=KEY).applied().answer(WAIT_S).code == "E_CANCELLED"
    assert rig.balances() == [100, 100]
    assert ops.violations() == []


def lose_waiting_order(rig, ops):
    assert rig.client
    ops.back_up()
    rig.client.abandon(rig.waiting())


@pytest.mark.parametrize("accepts", [False, True])
def test_a_lost_order_is_listed_and_takes_its_subflow_over_when_it_is_resubmitted(
    rig, ops, accepts
):
    lose_waiting_order(rig, ops)
    ops.restore()
    assert rig.client
    (lost,) = ops.command("reconcile")["subflows"]
    assert lost["key"] == KEY
    assert lost["step"] == "deposit"
    assert lost["committed_in"] == ["east", "west"]
    assert f"{KEY}, step deposit" in ops.command("reconcile", as_json=False)
    rig.waiting()
    assert rig.balances() == [90, 110]
    assert ops.command("reconcile")["subflows"] == []
    assert rig.decide(accepts=accepts) == ("" if accepts else "REJECTED")
    assert rig.balances() == ([90, 110] if accepts else [100, 100])
    assert ops.violations() == []


@pytest.mark.parametrize("survives", [False, True])
def test_an_order_whose_lost_run_was_undone_never_commits_and_is_not_undone_again(
    rig, ops, survives
):
    if survives:
        rig.waiting()
        ops.back_up()
    else:
        lose_waiting_order(rig, ops)
    assert rig.decide(accepts=False) == "REJECTED"
    ops.restore()
    rig.waiting()
    found = ops.command("reconcile")
    assert found["subflows"] == []
    if survives:
        assert found["sleeping"][0]["otherwise"]["command"].startswith("raytx cancel")
        ops.operator.retry([KEY], who="me", served=[])
    rig.client.signal(verdict, True, key=KEY).answer(WAIT_S)
    until(lambda: any("has undone step 'deposit'" in one.message for one in ops.stored(KEY).parked))
    (work,) = ops.command("reconcile")["parked"]
    assert work["otherwise"]["command"].startswith("raytx cancel")
    ops.operator.cancel([KEY], who="me")
    assert rig.client.lookup(key=KEY).applied().answer(WAIT_S).code == "E_CANCELLED"
    assert rig.balances() == [100, 100]
    assert ops.violations() == []


def test_a_redriven_order_runs_do_again_and_a_child_cannot_be_redriven(rig, ops):
    include = ["submitted", "signalled"]
    rig.waiting()
    assert rig.decide(accepts=False) == "REJECTED"
    assert rig.client.submit("order", {"cents": 999}).applied().answer(WAIT_S).code == "NO_FUNDS"
    (child,) = ops.operator.select(TransactionQuery(flow="deposit", code="NO_FUNDS"))
    (refused,) = ops.operator.redrive([child.transaction], who="me", include=include)
    assert refused.done == "refused"
    assert "is a subflow of" in refused.message
    assert ops.operator.redrive(TransactionQuery(flow="deposit"), who="me", include=include) == []
    assert ops.operator.redrive([KEY], who="me", include=include)[0].done == "done"
    until(rig.balances, [90, 110])
    assert rig.decide(accepts=False) == "REJECTED"
    assert rig.balances() == [100, 100]
    assert rig.west.calls == 4
    assert ops.violations() == []


def test_a_parent_is_shown_and_erased_with_its_children(rig, ops):
    rig.waiting()
    parent = ops.stored(KEY).begun.transaction
    (do,) = ops.command("show", parent)["children"]
    for dry_run in (True, False):
        (kept,) = ops.operator.forget([do["transaction"]], who="me", dry_run=dry_run)
        assert kept.done == "refused"
        assert kept.code == "E_STILL_OPEN"
    rig.decide(accepts=False)
    until(lambda: ops.stored(KEY).ended_ms)
    children = ops.command("show", parent)["children"]
    assert [(one["role"], one["saga"]) for one in children] == [
        ("do", "deposit"),
        ("undo", "give_back"),
    ]
    shown = ops.command("show", parent, as_json=False)
    page = ops.console(f"/transactions/{parent}")
    assert f"step deposit: undo give_back: {children[1]['transaction']} COMMITTED" in shown
    assert f'<a href="/transactions/{do["transaction"]}">do of step deposit</a>' in page
    assert ops.command("show", do["transaction"])["parent"] == parent
    erased = ops.operator.forget(TransactionQuery(labels={"owner": "ann"}), who="me")
    assert [one.flow for one in erased if one.done == "done"] == ["order", "deposit", "give_back"]
    assert ops.command("show", do["transaction"])["input"] == "[erased]"
    assert ops.violations() == []


def tracer_provider(_actor, _data):
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(SPANS))
    return provider


def test_the_children_are_part_of_their_parents_trace(rig):
    def roots():
        return {
            span.name: span
            for span in SPANS.get_finished_spans()
            if "raytx.saga_version" in span.attributes
        }

    rig.settings = Settings(tracing=f"{__name__}:tracer_provider")
    rig.waiting()
    rig.decide(accepts=False)
    until(lambda: sorted(roots()), ["deposit", "give_back", "order"])
    parent = roots()["order"]
    for child in (roots()["deposit"], roots()["give_back"]):
        assert child.context.trace_id == parent.context.trace_id
        assert child.attributes["raytx.parent"] == parent.attributes["raytx.transaction"]


def test_a_deploy_must_read_the_stored_value_and_its_undo_runs(rig):
    class Renamed(BaseModel):
        amount: int

    async def unfit(tx: Tx, new: Deposit) -> Renamed: ...

    async def give_back_half(tx: Tx, old: Deposited) -> None:
        await move(tx, -old.cents // 2)

    rig.client.abandon(rig.waiting())
    rig.stop()
    rig.value = Renamed
    rig.do = unfit
    with pytest.raises(DefiniteError, match="amount"):
        assert rig.client
    rig.value = Deposited
    rig.do = deposit
    rig.undo = give_back_half
    assert rig.decide(accepts=False) == "REJECTED"
    assert rig.balances() == [95, 105]
