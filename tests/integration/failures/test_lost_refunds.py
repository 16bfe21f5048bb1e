"""A refund that a lost run may have paid is not paid again, whatever causes its rollback."""

import re
import shlex
import shutil
import subprocess
import time
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import product

import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from polling import WAIT_S, until
from raytx import (
    Abort,
    App,
    Call,
    Event,
    Flow,
    Refused,
    Saga,
    Service,
    Step,
    Subflow,
    TransactionQuery,
    Tx,
    connect,
    repeatable,
)
from raytx.cli.main import cli
from raytx.storage.engines import place_at
from raytx.testing.postgres_server import find_programs
from samples import sample

pytestmark = pytest.mark.gate_on_postgres

HOUR_MS = 3_600_000
NOT_SERVED = "raytx retry o1 --not-served"
NOTHING_LOST = "raytx reconcile --nothing-lost --yes"
CANCEL = "raytx cancel o1"

calls = Counter()


class Sale(BaseModel):
    operation: str = "debit"


class Cards(Service):
    name = "cards"
    keys_kept_ms = HOUR_MS
    call_ms_max = 1_000
    commit_debit = None
    commit_hold = None
    commit_credit = None
    commit_stock = None

    async def prepare_debit(self, call: Call, request: Sale) -> str:
        calls["debit"] += 1
        return "d1"

    async def rollback_debit(self, call: Call, request: Sale, result: str) -> None:
        calls["refund"] += 1

    async def prepare_hold(self, call: Call, request: Sale) -> str:
        return "h1"

    @repeatable
    async def rollback_hold(self, call: Call, request: Sale, result: str) -> None:
        calls["refund"] += 1

    async def prepare_credit(self, call: Call, request: Sale) -> None:
        calls["refund"] += 1

    async def rollback_credit(self, call: Call, request: Sale, result: None) -> None: ...

    async def prepare_stock(self, call: Call, request: Sale) -> Refused | None:
        return Refused("SOLD_OUT", "none is left")

    async def rollback_stock(self, call: Call, request: Sale, result: None) -> None: ...


cards = Cards()
shipped = Event("shipped", bool)


async def ship_or_abort(tx: Tx) -> None:
    if not await tx.wait(shipped, timeout=timedelta(hours=1)):
        raise Abort("NOT_SHIPPED")


@Flow.define(services=[cards], events=[shipped])
async def pay_then_wait(tx: Tx, sale: Sale) -> None:
    await tx.step(getattr(cards, f"prepare_{sale.operation}"), sale)
    await ship_or_abort(tx)


@Flow.define(services=[cards], events=[shipped])
async def wait_in_attempt(tx: Tx, sale: Sale) -> None:
    with suppress(Abort):
        async with tx.attempt():
            await tx.step(cards.prepare_debit, sale)
            await ship_or_abort(tx)
    await tx.sleep(timedelta(days=90))


@Flow.define(services=[cards])
async def pay_then_sleep(tx: Tx, sale: Sale) -> None:
    await tx.step(cards.prepare_debit, sale)
    await tx.sleep(timedelta(days=9))
    raise Abort("REGRETTED")


@Flow.define(services=[cards])
async def sleep_then_pay(tx: Tx, sale: Sale) -> None:
    await tx.sleep(timedelta(hours=1))
    await tx.step(cards.prepare_debit, sale)
    raise Abort("REGRETTED")


@Flow.define(services=[cards])
async def charge(tx: Tx, sale: Sale) -> Sale:
    await tx.step(cards.prepare_debit, sale)
    return sale


@Flow.define(services=[cards])
async def repay(tx: Tx, sale: Sale) -> Sale:
    await tx.step(cards.prepare_credit, sale)
    return sale


payment = Subflow(do=charge, undo=repay)


@Flow.define(services=[payment], events=[shipped])
async def subflow_then_wait(tx: Tx, sale: Sale) -> None:
    await tx.step(payment.prepare, sale)
    await ship_or_abort(tx)


@Flow.define(services=[cards])
async def pay_and_regret(tx: Tx, sale: Sale) -> None:
    await tx.step(cards.prepare_debit, sale)
    raise Abort("REGRETTED")


regretted_payment = Subflow(do=pay_and_regret, undo=None)


@Flow.define(services=[regretted_payment])
async def sleep_then_subflow(tx: Tx, sale: Sale) -> None:
    await tx.sleep(timedelta(hours=1))
    await tx.step(regretted_payment.prepare, sale)


sold_out = Saga(
    name="sold_out",
    input=Sale,
    steps=[
        Step(
            name="debit",
            service="cards",
            compensation="refund",
            request=lambda context: context.input,
        ),
        Step(
            name="stock",
            service="cards",
            compensation="refund",
            request=lambda context: context.input,
            after=["debit"],
        ),
    ],
)

app = App(
    flows=[
        pay_then_wait,
        wait_in_attempt,
        pay_then_sleep,
        sleep_then_pay,
        subflow_then_wait,
        sleep_then_subflow,
        sold_out,
    ]
)


class Shop:
    def __init__(self, data):
        self.data = data
        self.ahead_ms = 0

    def start(self):
        self.client = connect(self.data, app=app, in_process=True)

    def restart(self, after_hours=0):
        self.client._close_and_log(0)
        self.ahead_ms += after_hours * HOUR_MS
        self.start()

    def back_up(self):
        self.run(f"raytx backup {self.data}-backup")

    def restore(self, after_hours=0):
        self.data = shutil.copytree(f"{self.data}-backup", f"{self.data}-restored", symlinks=True)
        self.restart(after_hours)
        # No call of the lost run is under way any more.
        self.ahead_ms += Cards.call_ms_max

    def run(self, command):
        words = [*shlex.split(command)[1:], "--data", str(self.data)]
        return CliRunner().invoke(cli, words, env={"COLUMNS": "900"}).output

    def open_orders(self):
        return self.client.transactions(TransactionQuery(state="open")).answer()

    def sell(self, flow, operation="debit"):
        """Leave the order asleep in a backup."""
        at = datetime.now(UTC) + timedelta(hours=1) if flow is sold_out else None
        order = self.client.submit(flow, Sale(operation=operation), key="o1", at=at)
        order.waiting().answer(WAIT_S)
        self.back_up()

    def lose_refund(self, cause):
        """Let the order be refunded, and restore the backup once the refund's key is forgotten."""
        if cause == "cancel":
            self.run(CANCEL)
        elif cause == "event":
            self.client.signal(shipped, False, key="o1").answer(WAIT_S)
        else:
            self.restart(after_hours=2)
        until(lambda: calls["refund"], 1)
        self.restore(after_hours=2)

    def stopped_refund(self):
        """Wait until the refund has been stopped or repeated, and return the advice about it."""

        def advice():
            shown = (self.run(f"raytx show {one.transaction}") for one in self.open_orders())
            return next((text for text in shown if "look up step" in text), "")

        until(lambda: calls["refund"] > 1 or advice())
        assert calls["refund"] == 1
        return until(advice)


class PostgresShop(Shop):
    def back_up(self):
        url = place_at(self.data).url
        dump = [find_programs() / "pg_dump", f"--schema={url.schema}", url.conninfo]
        self.dump = f"DROP SCHEMA {url.schema} CASCADE;\n".encode() + subprocess.check_output(dump)

    def restore(self, after_hours=0):
        self.client._close_and_log(0)
        psql = [find_programs() / "psql", "-X1", "-vON_ERROR_STOP=1", "-f-"]
        conninfo = place_at(self.data).url.conninfo
        subprocess.run([*psql, conninfo], input=self.dump, capture_output=True, check=True)
        self.start()


def running(shop, monkeypatch):
    calls.clear()
    real_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() + shop.ahead_ms * 1_000_000)
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    shop.start()
    yield shop
    shop.client._close_and_log(0)


@pytest.fixture
def shop(tmp_path, monkeypatch):
    yield from running(Shop(tmp_path / "data"), monkeypatch)


@pytest.fixture
def postgres_shop(postgres_url, monkeypatch):
    # The server's clock dates a loss, and cannot be advanced.
    monkeypatch.setattr(Cards, "keys_kept_ms", 0)
    yield from running(PostgresShop(postgres_url), monkeypatch)


@pytest.mark.parametrize(
    ("flow", "answer"),
    sample(
        [(pay_then_wait, NOT_SERVED), (wait_in_attempt, NOTHING_LOST)],
        long=[*product([pay_then_wait, wait_in_attempt], [NOT_SERVED, NOTHING_LOST])],
    ),
)
def test_a_repeated_timeout_does_not_repeat_the_refund(shop, flow, answer):
    shop.sell(flow)
    shop.lose_refund("timeout")
    shop.run(answer)
    shop.stopped_refund()


def test_reconcile_does_not_call_the_recovery_complete_while_a_refund_is_stopped(shop):
    shop.sell(pay_then_wait)
    shop.lose_refund("timeout")
    assert "if cancelled or refunded" in shop.run("raytx reconcile")
    shop.run(NOTHING_LOST)
    advice = shop.stopped_refund()
    listing = re.search("`(raytx retry --rollbacks-of .*?)`", shop.run("raytx reconcile"))[1]
    assert shop.open_orders()[0].transaction in shop.run(listing)

    shop.run(re.search("has taken effect: `(.*?)`", advice)[1])
    until(shop.open_orders, [])
    assert "the recovery is complete" in shop.run("raytx reconcile")
    assert calls["refund"] == 1


def test_a_repeated_event_does_not_repeat_the_refund(shop):
    shop.sell(pay_then_wait)
    shop.lose_refund("event")
    shop.client.signal(shipped, False, key="o1").answer(WAIT_S)
    until(lambda: "E_FAILOVER" in shop.run("raytx list --parked"))
    shop.run(NOT_SERVED)
    shop.stopped_refund()


@pytest.mark.parametrize(
    "answer", sample([NOT_SERVED], long=["raytx retry o1", NOT_SERVED, NOTHING_LOST])
)
def test_a_cancel_after_an_answer_does_not_repeat_the_refund(shop, answer):
    shop.sell(pay_then_sleep)
    shop.lose_refund("cancel")
    shop.run(answer)
    shop.run(CANCEL)
    shop.stopped_refund()


def test_a_cancel_that_nobody_repeats_stops_the_refund_long_after_the_close(shop):
    shop.sell(pay_then_sleep)
    shop.lose_refund("cancel")
    shop.run(NOTHING_LOST)
    shop.restart(after_hours=10 * 24)
    shop.stopped_refund()
    shop.restart()
    advice = shop.stopped_refund()

    shop.run(re.search("has not: `(.*?)`", advice)[1])
    until(shop.open_orders, [])
    assert calls["refund"] == 2


@pytest.mark.parametrize("flow", [sleep_then_pay, sleep_then_subflow, sold_out])
def test_a_step_that_only_the_lost_run_had_made_is_not_refunded_again(shop, flow):
    shop.sell(flow)
    shop.lose_refund("timeout")
    shop.run(NOTHING_LOST)
    shop.stopped_refund()


def test_an_undo_after_the_close_does_not_repeat_the_refund(shop):
    shop.sell(subflow_then_wait)
    shop.lose_refund("timeout")
    shop.run(NOTHING_LOST)
    advice = shop.stopped_refund()

    shop.run(re.search("has not: `(.*?)`", advice)[1])
    until(lambda: calls["refund"], 2)


@pytest.mark.parametrize(
    "flow", sample([sleep_then_subflow], long=[sleep_then_pay, sleep_then_subflow, sold_out])
)
def test_a_step_behind_a_timer_that_outlasts_the_loss_is_refunded(shop, flow):
    shop.sell(flow)
    shop.restore()
    shop.run(NOTHING_LOST)
    shop.restart(after_hours=2)
    until(shop.open_orders, [])
    assert calls == {"debit": 1, "refund": 1}


def test_an_order_from_after_the_loss_is_refunded(shop):
    shop.back_up()
    shop.restore(after_hours=2)
    shop.run(NOTHING_LOST)
    shop.client.start(sold_out, Sale(), key="o1").answer(WAIT_S)
    until(lambda: calls["refund"], 1)


@pytest.mark.parametrize(("operation", "kept_hours"), [("hold", 0), ("debit", 24)])
def test_a_harmless_repeat_is_sent(shop, monkeypatch, operation, kept_hours):
    monkeypatch.setattr(Cards, "keys_kept_ms", kept_hours * HOUR_MS)
    shop.sell(pay_then_wait, operation)
    shop.lose_refund("timeout")
    shop.run(NOT_SERVED)
    until(shop.open_orders, [])
    assert calls["refund"] == 2


@pytest.mark.parametrize("flow", sample([pay_then_wait], long=[pay_then_wait, wait_in_attempt]))
def test_a_restored_dump_does_not_repeat_the_refund(postgres_shop, flow):
    shop = postgres_shop
    shop.sell(flow)
    shop.lose_refund("event")
    shop.run(NOTHING_LOST)
    shop.restart()
    shop.client.signal(shipped, False, key="o1").answer(WAIT_S)
    shop.stopped_refund()

    shop.run("raytx retry --rollbacks-of cards --not-served --yes")
    until(lambda: calls["refund"], 2)
