"""Direct steps after a restore of raytx's data or of their database, and beside a standby."""

import psycopg
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from databases.banks import BanksRig, Script, sql
from databases.stacks import DRIVERS, new_engine
from databases.tills import A_DAY, DirectTill, install_till, journal
from polling import WAIT_S, until
from raytx import DatabaseService, DefiniteError, Event, Settings
from raytx.actors.runtime.databases.protocol.barriers import Stage
from raytx.testing.postgres_server import PostgresServer

pytestmark = pytest.mark.each_dialect


async def purchase(tx):
    await tx.step("east.hold", 10)
    await tx.step("cards.charge", "card")


async def sleeper(tx):
    await tx.step("east.take", 10)
    await tx.sleep(A_DAY)


def lose(rig, ops, function):
    assert rig.client
    ops.back_up()
    handle = rig.submit(function, key="order")
    (handle.waiting() if function is sleeper else handle.applied()).answer(WAIT_S)
    ops.restore()


def listed(ops):
    steps = ops.command("reconcile")["direct_steps"]
    return [(one["key"], one["step"], one["state"]) for one in steps]


def test_a_resubmitted_order_takes_its_lost_steps_over(rig, till, ops):
    lose(rig, ops, sleeper)
    assert rig.client
    assert listed(ops) == [("order", "take", "APPLIED")]
    assert "step 'take' of the order 'order' as APPLIED" in ops.audit().examples[0].text
    rig.submit(sleeper, key="order").waiting().answer(WAIT_S)
    assert listed(ops) == []
    assert ops.violations() == []
    rig.client.cancel(key="order").outcome(WAIT_S)
    until(lambda: journal(rig), ["take 10", "undo 10 (90, E_CANCELLED)"])


def test_the_audit_names_a_lost_order_with_several_steps_once(rig, till, ops):
    async def two_steps(tx):
        await tx.step("east.hold", 10)
        await tx.step("east.take", 10)

    lose(rig, ops, two_steps)
    assert rig.client
    assert len(ops.audit().differences["east"]) == 1


def test_accepting_dropped_receipts_names_the_orders_that_it_strands(rig, till, ops):
    def accept(**options):
        return ops.command("settle", "--accept-loss", "east", **options)

    waiting = rig.submit(sleeper, key="order").waiting().answer(WAIT_S)
    assert "stranded" not in accept()
    rig.stop()
    sql(rig.urls[0], "DROP TABLE raytx_receipts")
    assert rig.client
    until(lambda: "raytx_receipts was dropped" in str(ops.command("status")["advice"]))
    said = " ".join(accept(as_json=False).split())
    assert "1 open order" in said
    assert f"order: {waiting.transaction} take" in said
    rig.submit(sleeper, key="later").waiting().answer(WAIT_S)
    assert [one["key"] for one in accept()["stranded"]] == ["order"]
    rig.client.cancel(key="order")
    assert ops.await_parking().code == "E_VIOLATION"
    ops.command("resolve", "order", "take", "--reason", "undone by hand")
    assert "stranded" not in accept()


def test_a_lost_paid_order_is_neither_charged_again_nor_cancelled(rig, till, ops):
    lose(rig, ops, purchase)
    with pytest.raises(DefiniteError, match="E_TOO_LATE"):
        rig.client.cancel(key="order").outcome(WAIT_S)
    assert listed(ops) == [("order", "hold", "COMMITTED")]
    handle = rig.submit(purchase, key="order")
    assert ops.await_parking().code == "E_FAILOVER"
    assert ops.command("reconcile")["parked"][0]["committed_in"] == ["east"]
    ops.operator.resolve("order", who="me", reason="served")
    assert handle.applied().answer(WAIT_S).committed
    assert rig.cards.calls == ["prepare card", "commit card"]
    assert journal(rig) == ["hold 10"]
    assert ops.violations() == []


@pytest.mark.parametrize("kinds", [("hold", "add"), ("add", "hold")])
def test_a_lost_order_is_recognised_although_its_step_has_changed_its_kind(rig, till, ops, kinds):
    requests = {"hold": 10, "add": (0, -10)}
    (operation, later) = kinds

    async def changing(tx):
        await tx.step(f"east.{operation}", requests[operation], name="take")
        await tx.step("cards.charge", "card")

    lose(rig, ops, changing)
    operation = later
    rig.submit(changing, key="order")
    assert ops.await_parking().code == "E_FAILOVER"
    assert rig.cards.calls.count("commit card") == 1
    assert rig.balances()[0] == 90


def test_an_order_whose_step_a_lost_run_has_undone_cannot_commit(rig, till, ops):
    async def approved(tx):
        await tx.step("east.take", 10)
        await tx.wait(approval, timeout=A_DAY)

    approval = Event("approval", Script)
    rig.events = [approval]
    rig.submit(approved, key="order").waiting().answer(WAIT_S)
    ops.back_up()
    rig.client.cancel(key="order").applied().answer(WAIT_S)
    ops.restore()
    rig.client.signal(approval, Script(name=""), key="order")
    ops.await_parking()
    assert "raytx cancel" in ops.command("reconcile")["parked"][0]["otherwise"]["command"]
    assert journal(rig) == ["take 10", "undo 10 (90, E_CANCELLED)"]


def test_an_old_sleeper_keeps_its_barrier_and_a_lost_step_is_not_undone(rig, till, ops):
    rig.settings = Settings(retention_ms=1_000)
    rig.submit(sleeper, key="order").waiting().answer(WAIT_S)
    rig.run(purchase)
    first = sql(rig.urls[0], "SELECT min(txn) FROM raytx_receipts")
    count = "SELECT count(*) FROM raytx_receipts WHERE txn LIKE '{}'".format
    # Only further orders move the watermark.
    until(lambda: rig.run(purchase) and sql(rig.urls[0], count(first)), 0)
    assert sql(rig.urls[0], count("step:%")) == 1
    rig.stop()
    sql(rig.urls[0], "DELETE FROM raytx_receipts; DELETE FROM journal")
    assert "atomicity" in ops.violations()
    ops.command("settle", "--accept-loss", "east")
    rig.client.cancel(key="order")
    assert "has no record of it" in ops.await_parking().message
    assert journal(rig) == []


@pytest.mark.postgres_only
def test_a_lost_step_that_an_operator_has_committed_by_hand_proves_the_commit(rig, till, ops):
    def lose_barrier():
        sql(rig.urls[0], "UPDATE raytx_receipts SET identity = 'lost', txn = 'lost', execution = 0")

    rig.cards.during = lose_barrier
    handle = rig.submit(purchase, key="order")
    assert "has no record of it" in ops.await_parking().message
    ops.operator.resolve("order", step="hold", who="me", reason="entered by hand")
    assert handle.outcome(WAIT_S).committed
    stage = "SELECT execution FROM raytx_receipts WHERE identity <> 'lost'"
    until(lambda: sql(rig.urls[0], stage) is not None)
    assert sql(rig.urls[0], stage) == Stage.COMMITTED


@pytest.mark.parametrize(
    ("stage", "words"),
    [(-1, "has finished it"), (-4, "has committed it"), (None, "has no record of that")],
)
@pytest.mark.postgres_only
def test_the_audit_finds_a_barrier_that_contradicts_a_commit(rig, till, ops, stage, words):
    rig.run(purchase, key="order")
    until(lambda: ops.stored().ended_ms > 0)
    rig.stop()
    change = f"UPDATE raytx_receipts SET execution = {stage}"
    sql(rig.urls[0], change if stage else "DELETE FROM raytx_receipts")
    assert words in ops.audit().examples[0].text


@pytest.mark.parametrize(("stage", "words"), [(-3, "not committed it"), (-4, "not given it up")])
@pytest.mark.postgres_only
def test_the_audit_finds_a_barrier_that_is_ahead_of_the_log(rig, till, ops, stage, words):
    rig.submit(sleeper).waiting().answer(WAIT_S)
    sql(rig.urls[0], f"UPDATE raytx_receipts SET execution = {stage}")
    assert words in ops.audit().examples[0].text


@pytest.mark.postgres_only
def test_a_commit_that_a_late_predecessor_overtakes_is_not_taken_for_a_restore(rig, till, ops):
    async def approved(tx):
        await tx.step("east.hold", 10)
        await tx.wait(approval, timeout=A_DAY)

    approval = Event("approval", Script)
    rig.events = [approval]
    handle = rig.submit(approved, key="order")
    handle.waiting().answer(WAIT_S)
    with psycopg.connect(rig.urls[0]) as predecessor:
        predecessor.execute(
            "WITH old AS (DELETE FROM raytx_receipts RETURNING *) INSERT INTO raytx_receipts "
            "SELECT store, identity, txn, -3, number, steps FROM old"
        )
        rig.client.signal(approval, Script(name=""), key="order")
        until(lambda: sql(rig.urls[0], "SELECT count(*) FROM pg_locks WHERE NOT granted"))
    assert handle.applied().answer(WAIT_S).committed
    assert rig.run(purchase, deadline_ms=20_000).committed


class OnEngine(DatabaseService):
    name = "east"
    transaction_isolation = "READ COMMITTED"

    def prepare_hold(self, db: Session, amount: int) -> None:
        db.execute(text("INSERT INTO journal (what) VALUES (:what)"), {"what": f"hold {amount}"})

    rollback_hold = None


class OnAsyncEngine(OnEngine):
    async def prepare_hold(self, db: AsyncSession, amount: int) -> None:
        await db.run_sync(super().prepare_hold, amount)


@pytest.mark.parametrize(
    ("function", "driver"),
    [("pg_terminate_backend", ""), *(("pg_cancel_backend", one) for one in ("", *DRIVERS[1:]))],
)
@pytest.mark.postgres_only
def test_no_card_is_charged_before_a_standby_has_the_step(
    postgres_installed, tmp_path, function, driver
):
    waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"

    def require_standby(name):
        server.sql(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
        server.sql("SELECT pg_reload_conf()")
        until(lambda: server.sql("SHOW synchronous_standby_names") == name)

    with (
        PostgresServer(max_prepared_transactions="8", fsync="off") as server,
        BanksRig(server, tmp_path / "data") as rig,
    ):
        install_till(rig, DirectTill)
        if driver:
            engine = new_engine(rig.urls[0], driver)
            kind = OnAsyncEngine if engine.dialect.is_async else OnEngine
            rig.east = type("Shop", (kind,), {"engine": engine})()
        rig.run(purchase)
        require_standby("absent")
        handle = rig.submit(purchase)
        for _ in range(2):
            until(lambda: server.sql(f"SELECT count({function}(pid)) {waiting}") > 0)
        until(lambda: server.sql(f"SELECT count(*) {waiting}") > 0)
        assert rig.cards.calls == ["prepare card", "commit card"]
        require_standby("")
        assert handle.applied().answer(WAIT_S).committed
        assert journal(rig) == ["hold 10", "hold 10"]
