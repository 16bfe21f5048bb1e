"""Receipts are found by key and kept during a loss, and only the right process settles votes."""

import time
from contextlib import closing, contextmanager, nullcontext

import pytest
from psycopg.errors import LockNotAvailable

from databases.banks import Script, sql, transfer
from databases.incidents import purchase
from polling import WAIT_S, until
from raytx import Abort, DefiniteError, Settings, connect
from raytx.actors.runtime import database_actor as actor
from raytx.actors.runtime.databases.postgres.connection import DatabaseConnection
from raytx.actors.runtime.databases.protocol import entries
from raytx.actors.runtime.databases.protocol.jobs import ExecutionId, Receipt
from raytx.admin.deployed import open_log
from raytx.deploy.databases import own_databases
from raytx.errors import config_error
from raytx.orchestrator.core.flows.driver import FlowDriver
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.wire.ids import began_ms_of, oldest_id
from raytx.wire.receipt_names import OrderName
from skipped_calls import skip_lost_calls

pytestmark = pytest.mark.each_dialect


async def noted_transfer(tx, cents, _note):
    return await transfer(tx, cents)


def lose_order(rig, ops):
    assert rig.client
    ops.back_up()
    rig.run(noted_transfer, 10, 1, key="order")
    ops.restore()


@pytest.mark.parametrize("cents", [10, 11])
def test_a_lost_key_with_another_input_is_parked(rig, ops, cents):
    lose_order(rig, ops)
    assert rig.client
    assert "submit" not in ops.audit().examples[0].text
    handle = rig.submit(noted_transfer, cents, 2, key="order")
    assert "a different input" in ops.await_parking().message
    ops.operator.retry(["order"], who="me", served=[])
    if cents == 11:
        until(lambda: "different request" in ops.await_parking().message)
        ops.operator.resolve("order", who="me", reason="served")
    assert handle.applied().answer(WAIT_S).committed
    assert rig.balances() == [90, 110]
    assert ops.violations() == []


def lose_purchase(rig, ops, *, is_closed=False):
    assert rig.client
    ops.back_up()
    lost = rig.submit(purchase, key="order").applied().answer(WAIT_S).transaction
    ops.restore()
    if is_closed:
        assert ops.operator.close_loss(who="me")
    return lost


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_lost_order_with_a_receipt_is_not_charged_twice(rig, ops, is_closed):
    lost = lose_purchase(rig, ops, is_closed=is_closed)
    handle = rig.submit(purchase, key="order")
    for served in (None, ["charge"], None):
        until(lambda: (now := ops.stored()) and (now.decided or now.parked))
        assert ops.stored().decided is None
        parked = ops.await_parking()
        assert lost in parked.message
        (work,) = ops.command("reconcile")["parked"]
        assert work["provider_key"] == f"{ops.stored().begun.identity}-"
        assert work["due_ms"] <= began_ms_of(lost)
        assert work["if_served"]["command"].startswith("raytx resolve")
        assert ops.operator.retry(["order"], who="me", served=served)[0].done == "done"
        until(lambda old=parked: old not in ops.stored().parked)
    ops.await_parking()
    until(rig.prepared, [0, 0])
    ops.operator.resolve("order", who="me", reason="served")
    assert handle.applied().answer(WAIT_S).committed
    assert rig.cards.calls == ["prepare card", "commit card", "prepare card"]
    assert rig.balances() == [90, 110]
    assert ops.violations() == []


def test_a_paid_order_cannot_be_cancelled_after_its_loss_is_closed(rig, ops):
    lose_purchase(rig, ops, is_closed=True)
    for _ in range(2):
        with pytest.raises(DefiniteError, match="E_TOO_LATE"):
            rig.client.cancel(key="order").outcome(WAIT_S)
        rig.stop()
    assert rig.client.cancel(key="unused").outcome(WAIT_S).code == "E_CANCELLED"


@contextmanager
def release_0_3(monkeypatch):
    """Write receipts with the input in their identity, and not among their steps."""
    with monkeypatch.context() as patch:
        patch.setattr(OrderName, "of", lambda begun: OrderName(begun.receipt_identity))
        patch.setattr(entries, "_INPUT", "(unknown)")
        yield


@pytest.mark.parametrize("note", [1, 2])
@pytest.mark.postgres_only
def test_a_receipt_of_release_0_3_is_found_by_key(rig, ops, monkeypatch, note):
    with release_0_3(monkeypatch):
        lose_order(rig, ops)
    handle = rig.submit(noted_transfer, 10, note, key="order")
    if note == 2:
        assert "a different input" in ops.await_parking().message
        ops.operator.retry(["order"], who="me")
    assert handle.applied().answer(WAIT_S).committed
    assert rig.balances() == [90, 110]
    assert ops.violations() == []


def back_up_before_next_commit(ops, patch):
    """Take a backup that has the next flow's Begun, but not its decision."""

    def back_up_and_commit(*given):
        patch.undo()
        ops.back_up()
        FlowDriver._commit(*given)

    # A flow without steps would otherwise store both records in one write.
    patch.setattr(FlowDriver, "may_start_early", lambda *_: False)
    patch.setattr(FlowDriver, "_commit", back_up_and_commit)


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("has_id", [False, True])
@pytest.mark.postgres_only
def test_a_child_that_begins_again_finds_its_receipt(rig, ops, monkeypatch, is_old, has_id):
    async def parent(tx):
        child = Script(name="transfer", arguments=[10])
        tx.start("run", child, key=f"child/{tx.transaction if has_id else ''}")

    rig.functions["transfer"] = transfer
    with release_0_3(monkeypatch) if is_old else nullcontext(), monkeypatch.context() as patch:
        back_up_before_next_commit(ops, patch)
        parent_id = rig.run(parent, key="order").transaction
        key = f"child/{parent_id if has_id else ''}"
        until(rig.balances, [90, 110])
        ops.restore()
    ops.await_parking()
    ops.operator.retry(["order"], who="me", served=[])
    until(lambda: (child := ops.stored(key)) and child.parked)
    ops.operator.retry([key], who="me", served=[])
    assert rig.client.lookup(key=key).applied().answer(WAIT_S).committed
    assert rig.balances() == [90, 110]
    assert ops.violations() == []


@pytest.mark.parametrize("has_id", [False, True])
def test_a_child_that_begins_again_finds_the_receipt_of_its_lost_redrive(
    rig, ops, monkeypatch, has_id
):
    async def parent(tx):
        tx.start("run", Script(name="child"), key=f"child/{tx.transaction if has_id else ''}")

    async def child(tx):
        if is_faulty:
            raise Abort("WRONG_RULE")
        await transfer(tx, 10)

    rig.functions["child"] = child
    with monkeypatch.context() as patch:
        back_up_before_next_commit(ops, patch)
        is_faulty = True
        parent_id = rig.run(parent, key="order").transaction
        key = f"child/{parent_id if has_id else ''}"
    for is_last in (False, True):
        until(lambda: (found := ops.stored(key)) and found.ended_ms)
        is_faulty = not is_last
        assert ops.operator.redrive([key], who="me")[0].done == "done"
        rig.client.lookup(key=key).applied().answer(WAIT_S)
    assert rig.balances() == [90, 110]
    ops.restore()
    ops.await_parking()
    ops.operator.retry(["order"], who="me", served=[])
    until(lambda: (found := ops.stored(key)) and found.parked)
    ops.operator.retry([key], who="me", served=[])
    assert rig.client.lookup(key=key).applied().answer(WAIT_S).committed
    assert rig.balances() == [90, 110]
    assert ops.violations() == []


@pytest.mark.postgres_only
def test_a_vote_of_release_0_3_keeps_its_order_from_being_prepared_again(rig):
    rig.run(transfer, 1)
    old = Receipt("key+input", "a" * 32, execution=1, number=1, steps=b"")
    new = Receipt("key", "b" * 32, execution=1, number=2, steps=b"", former=old.identity)
    vote = ExecutionId(old.transaction, old.execution)
    with closing(DatabaseConnection(rig.east.connection_options(), "store")) as db:
        db.rows(f"BEGIN; {db.insertion(old)}; PREPARE TRANSACTION '{db.gid(vote)}'")
        with pytest.raises(LockNotAvailable):
            db.rows(f"SET LOCAL lock_timeout = 10; {db.insertion(new)}")
        db.finish(vote, commits=False)
        db.rows(db.insertion(new))
        assert db.find("key")[:2] == new[:2]


def test_a_lost_key_cannot_commit_on_a_path_without_its_databases(rig, ops):
    async def elsewhere(tx):
        await tx.step("points.earn", 5)

    lose_order(rig, ops)
    assert rig.run(elsewhere).committed
    rig.submit(elsewhere, key="order")
    assert "left out the database" in ops.await_parking().message


@pytest.mark.parametrize("code", ["", "E_CANCELLED"])
def test_a_new_order_waits_for_an_unused_database_without_its_locks(rig, ops, monkeypatch, code):
    async def only_east(tx):
        await tx.step("cards.charge", "card")
        await tx.step("east.add", (0, 5))

    cancel = Transaction.cancel
    cancels = []
    monkeypatch.setattr(Transaction, "cancel", lambda txn: cancels.append(cancel(txn)))
    assert rig.client
    ops.back_up()
    ops.restore()
    rig.west.url = rig.dialect.NOWHERE
    handle = rig.submit(only_east, key="order")
    assert ops.await_parking().code == "E_SERVICE_UNAVAILABLE"
    until(rig.prepared, [0, 0])
    if code == "E_CANCELLED":
        rig.client.cancel(key="order")
        until(lambda: cancels)
    rig.west.url = rig.urls[1]
    assert handle.applied().answer(WAIT_S).code == code
    assert rig.balances() == [100 if code else 105, 100]
    assert ops.violations() == []
    assert ("rollback card" in rig.cards.calls) == bool(code)


def test_a_lost_receipt_lasts_until_the_loss_is_closed(rig, ops, monkeypatch):
    def watermark_after_other_work():
        rig.run(transfer, 0)
        with open_log(ops.place) as log:
            return log.watermark_ms

    monkeypatch.setattr(actor, "LOSSES_READ_MS", 50)
    lose_order(rig, ops)
    lost = sql(rig.urls[0], "SELECT txn FROM raytx_receipts")
    rig.settings = Settings(retention_ms=1_000)
    restored_ms = time.time() * 1_000
    until(lambda: watermark_after_other_work() > restored_ms + 1_000)
    with pytest.raises(DefiniteError, match="E_TOO_LATE"):
        rig.client.cancel(key="order").outcome(WAIT_S)
    assert {found.transaction for found in ops.audit().examples} == {lost}
    assert ops.operator.close_loss(who="me")
    assert ops.violations() == []
    until(lambda: sql(rig.urls[0], "SELECT min(txn) FROM raytx_receipts") != lost)


@pytest.mark.parametrize(("sealed", "is_lost"), [("0", True), ("-1 h", False), ("1 h", False)])
@pytest.mark.postgres_only
def test_a_key_with_an_old_id_is_kept_if_it_was_sealed_during_the_loss(rig, ops, sealed, is_lost):
    def watermark():
        rig.run(only_points)
        with open_log(ops.place) as log:
            return log.watermark_ms

    async def only_points(tx):
        await tx.step("points.earn", 5)

    lose_order(rig, ops)
    change = f"txn = '{oldest_id(1)}', sealed_at = sealed_at + interval '{sealed}'"
    for url in rig.urls:
        sql(url, f"UPDATE raytx_receipts SET {change}")
    rig.settings = Settings(retention_ms=1_000)
    until(lambda: watermark() > 1)
    if is_lost:
        handle = rig.submit(only_points, key="order")
        until(lambda: (now := ops.stored()) and (now.decided or now.parked))
        assert ops.stored().decided is None
        assert ops.command("reconcile")["parked"][0]["committed_in"] == ["east", "west"]
        rig.functions["only_points"] = lambda tx: transfer(tx, 10)
        ops.operator.retry(["order"], who="me", served=[])
    else:
        handle = rig.submit(noted_transfer, 10, 1, key="order")
    assert handle.applied().answer(WAIT_S).committed
    assert rig.balances() == ([90, 110] if is_lost else [80, 120])


def test_a_backup_leaves_the_votes_of_its_running_original_alone(rig, ops, tmp_path, monkeypatch):
    with ops.stalled():
        ops.back_up()
        rig.data = tmp_path / "backup"
        with pytest.raises(DefiniteError, match=r"E_DATA_DIR_IN_USE.*still connected"):
            connect(rig.data, app=rig.app, in_process=True)
        for more in ((), ("--accept-loss", "east")):
            assert "still connected" in ops.command("settle", *more, exit_code=2, as_json=False)
        assert rig.prepared() == [1, 1]
        ops.kill()
    assert ops.await_parking().code == "E_FAILOVER"
    skip_lost_calls(monkeypatch)
    ops.operator.cancel(["order"], who="me")
    until(rig.prepared, [0, 0])


@pytest.mark.postgres_only
def test_a_backup_sees_an_idle_original_that_has_another_login(rig, ops, tmp_path):
    def log_in(login):
        rig.server.sql(f"CREATE ROLE {login} LOGIN IN ROLE clerks")
        rig.server.sql(f"ALTER ROLE {login} SET role = clerks")
        rig.east.url, rig.west.url = (url.replace("//postgres@", f"//{login}@") for url in rig.urls)

    rig.server.sql("CREATE ROLE clerks")
    for url in rig.urls:
        sql(url, "GRANT ALL ON accounts TO clerks; GRANT ALL ON SCHEMA public TO clerks")
    log_in("first_clerk")
    assert rig.run(transfer, 1).committed
    ops.back_up()
    log_in("second_clerk")
    with pytest.raises(DefiniteError, match="still connected"):
        connect(tmp_path / "backup", app=rig.app, in_process=True).close()


@pytest.mark.postgres_only
def test_the_start_after_a_failover_outlasts_the_sessions_of_a_dead_machine(rig, ops, monkeypatch):
    rig.run(transfer, 1)
    rig.stop()
    monkeypatch.setattr(own_databases, "_is_unused_restore", lambda _: True)
    monkeypatch.setattr(own_databases, "_FAILOVER_SILENCE_S", 1)
    with closing(own_databases.open_database(ops.place, rig.east)) as leftover:
        leftover.top()
        assert rig.run(transfer, 1).committed


def test_settle_needs_only_the_log_and_the_urls(rig, ops, monkeypatch):
    def broken(_):
        raise config_error("the app needs MAIL_SENDER", "app")

    with ops.stalled("west"):
        ops.kill()
    monkeypatch.setattr("raytx.admin.deployed.load_app", broken)
    monkeypatch.setenv("RAYTX_EAST_URL", rig.urls[0])
    assert "RAYTX_WEST_URL" in ops.command("settle", exit_code=1)["problems"]["west"]
    monkeypatch.setenv("RAYTX_WEST_URL", rig.urls[1])
    assert ops.command("settle")["ok"]
    assert rig.prepared() == [0, 0]
    assert rig.balances() == [90, 110]


def test_a_seal_whose_vote_is_in_another_database_of_the_server_is_parked(rig, ops):
    with ops.stalled("west", function=purchase):
        ops.kill()
    rig.west.url = rig.urls[0]
    ops.command("settle", "--accept-loss", "west")
    parked = ops.await_parking()
    assert parked.step == "(seal west)"
    assert parked.code == "E_VIOLATION"
    ops.roll_back_by_hand(rig.urls[1])
