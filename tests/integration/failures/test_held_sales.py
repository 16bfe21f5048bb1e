"""After a loss, new orders and scheduled runs reach no provider until they are known to be new."""

from __future__ import annotations

import pytest
from starlette.testclient import TestClient

from integration import billing_app
from integration.billing import Billing, billing, charges, keys  # noqa: F401 - a fixture
from integration.billing_app import CRON, Bill, collect, nothing
from polling import WAIT_S, until
from raytx import (
    App,
    DefiniteError,
    Flow,
    Operator,
    RefusedForNowError,
    Schedule,
    SerializableService,
    State,
    Subflow,
    Tx,
)
from raytx.orchestrator.transaction_log.lost_orders import are_sales_held, listed_marks
from raytx.serve import create_app
from raytx.storage.engines import place_at
from raytx.storage.postgres import recent_orders
from raytx.testing.postgres_server import PostgresServer, url_of_all

# ruff: noqa: F811 - the tests take the fixture

ON_SQLITE = pytest.mark.parametrize("billing", ["sqlite"], indirect=True)


class Books(SerializableService):
    name = "books"

    def transact_settle(self, state: State, invoice: str) -> bool:
        was_due = invoice not in state
        state[invoice] = "paid"
        return was_due


books = Books()


@Flow.define(services=[books, billing_app.cards])
async def bill_itself(tx: Tx, bill: Bill) -> None:
    if await tx.step(books.transact_settle, bill.what):
        await tx.step(billing_app.cards.prepare_charge, bill)


@Flow.define(services=[books])
async def bill_by_child(tx: Tx, bill: Bill) -> None:
    if await tx.step(books.transact_settle, bill.what):
        tx.start(collect, bill, key=f"collect/{bill.what}")


@Flow.define(services=[books])
async def repair(tx: Tx, bill: Bill) -> None:
    await tx.step(books.transact_settle, bill.what)


collection = Subflow(do=bill_itself, undo=None)


@Flow.define(services=[collection])
async def wrapped(tx: Tx, bill: Bill) -> None:
    await tx.step(collection.prepare, bill)


def nightly(name: str, flow: Flow) -> Schedule:
    return Schedule(name, flow, cron=CRON, input=lambda _: Bill(what=name))


FLOWS = [collect, nothing, bill_itself, bill_by_child, repair, wrapped]
app = App(flows=FLOWS)
scheduled = App(
    flows=FLOWS,
    schedules=[
        nightly("itself", bill_itself),
        nightly("child", bill_by_child),
        nightly("harmless", nothing),
    ],
)


def order(client, key: str, flow: Flow = collect, period: int = 1):
    return client.submit(flow, Bill(what=key, period=period), key=key)


def lose_ann(billing: Billing) -> None:
    with billing.start(app) as client:
        order(client, "kept").applied().answer(WAIT_S)
        backup = billing.back_up()
        order(client, "ann").applied().answer(WAIT_S)
    billing.restore(backup)


def test_sales_are_held_until_the_lost_orders_are_listed(billing: Billing) -> None:
    lose_ann(billing)
    with billing.start(app) as client:
        for flow in collect, wrapped:
            with pytest.raises(RefusedForNowError, match=r"E_SALES_HELD.*may have paid") as refused:
                order(client, "bob", flow).outcome(WAIT_S)
            assert refused.value.should_repeat
        started = client.start(collect, Bill(what="cem"), key="cem")
        assert order(client, "kept").outcome(WAIT_S).committed
        assert order(client, "repair", repair).outcome(WAIT_S).committed
        assert keys(client) == ["kept", "repair"]
        assert "sales are held" in billing.run("status").stdout

        operator = Operator(client)
        assert operator.list_lost_orders([*billing_app.charged, "ch_1"], who="ann") == 2
        assert are_sales_held(place_at(billing.data))
        assert operator.list_lost_orders(billing_app.charged, complete=True, who="ann") == 0
        assert not are_sales_held(place_at(billing.data))
        assert "sales are held" not in billing.run("status").stdout
        started.answer(WAIT_S)
        order(client, "bob")
        until(charges, ["ann/1", "bob/1", "cem/1", "kept/1"])
        operator.close_loss(who="ann")
    # The list is permanent, and is part of every copy.
    moved = billing.new_location()
    billing.ask("copy", billing.data, moved)
    billing.data = moved
    with billing.start(app) as client, pytest.raises(DefiniteError, match="E_KEY_LOST"):
        order(client, "ann", period=2).outcome(WAIT_S)


@ON_SQLITE
def test_an_http_caller_is_told_to_retry(billing: Billing) -> None:
    lose_ann(billing)
    with billing.start(app) as client:
        http = TestClient(create_app(client), base_url="http://localhost")
        path = "/v1/flows/collect/transactions"
        answer = http.post(path, json={"what": "bob"}, headers={"Idempotency-Key": "bob"})
    assert (answer.status_code, answer.json()["code"]) == (503, "E_SALES_HELD")
    assert answer.headers["retry-after"]


@ON_SQLITE
def test_an_early_resumption_is_recorded(billing: Billing) -> None:
    lose_ann(billing)
    with billing.start(app) as client:
        operator = Operator(client)
        with pytest.raises(DefiniteError, match="references: must be a list"):
            operator.list_lost_orders("one reference", complete=True, who="ann")
        assert [operator.resume_sales(who="ann", reason="launch") for _ in "12"] == [True, False]
        assert order(client, "bob").outcome(WAIT_S).committed
        assert [(one.act.kind.name, one.act.who) for one in operator.acts()] == [
            ("RESUME_SALES", "ann")
        ]


@ON_SQLITE
@pytest.mark.parametrize("is_repaired", [True, False])
def test_a_scheduled_run_after_the_loss_reads_the_repaired_books(billing, is_repaired) -> None:
    billing.start(scheduled).close()
    billing.restore(billing.back_up())
    with billing.start(scheduled) as client:
        Operator(client).list_lost_orders(complete=True, who="ann")
    billing.days_ahead = 0.6
    with billing.start(scheduled) as client:
        until(lambda: [key.split("/")[0] for key in keys(client, parked=True)], ["child", "itself"])
        until(lambda: len(keys(client, state="committed")), 1)
        for invoice in ("child", "itself") if is_repaired else ():
            assert order(client, invoice, repair).outcome(WAIT_S).committed
        (itself,) = [key for key in keys(client, parked=True) if key.startswith("itself")]
        assert "has closed the loss" in billing.run("retry", itself, "--json").stdout
        assert charges() == []
        assert Operator(client).close_loss(who="ann")
        until(lambda: keys(client, state="preparing") + keys(client, state="committing"), [])
    assert charges() == ([] if is_repaired else ["child/1", "itself/1"])


@ON_SQLITE
def test_a_close_that_a_new_loss_has_overtaken_continues_no_run(billing, monkeypatch) -> None:
    billing.start(scheduled).close()
    billing.restore(billing.back_up())
    billing.start(scheduled).close()
    first_losses = place_at(billing.data).losses()
    backup = billing.back_up()
    billing.days_ahead = 0.6
    billing.restore(backup)
    with billing.start(scheduled) as client:
        until(lambda: any(key.startswith("itself") for key in keys(client, parked=True)))
        operator = Operator(client)
        # The operator has read the losses just before the second one.
        readings = iter([first_losses])
        place = type(place_at(billing.data))
        read = place.losses
        monkeypatch.setattr(place, "losses", lambda self: next(readings, None) or read(self))
        assert not operator.close_loss(who="ann", force=True)
        assert operator.acts() == []


@ON_SQLITE
@pytest.mark.usefixtures("postgres_installed")
@pytest.mark.parametrize("remembered", [100, 0], ids=["all remembered", "too many"])
def test_a_log_that_survives_a_failover_lists_the_lost_orders(billing, monkeypatch, remembered):
    monkeypatch.setattr(recent_orders, "ORDERS_MAX", remembered)
    with PostgresServer(fsync="off") as primary, PostgresServer(empty=True) as standby:
        billing.data = url_of_all(primary, standby)
        place = place_at(billing.data)
        with billing.start(app) as client:
            standby.follow(primary, synchronous=False)
            order(client, "kept").applied().answer(WAIT_S)
            standby.catch_up(primary)
            standby.stop()
            order(client, "ann").applied().answer(WAIT_S)
            primary.stop()
            standby.start()
            standby.promote()
            until(lambda: [loss.is_counted for loss in place.losses()], [True])
            assert (len(listed_marks(place)), are_sales_held(place)) == (
                (1, False) if remembered else (0, True)
            )
            if remembered:
                client.start(collect, Bill(what="ann", period=2), key="ann").answer(WAIT_S)
                client.start(collect, Bill(what="bob"), key="bob").answer(WAIT_S)
                until(lambda: keys(client, parked=True), ["ann"])
                until(charges, ["ann/1", "bob/1", "kept/1"])
