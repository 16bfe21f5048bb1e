"""Receipts are found by key and kept during a loss, and only the right process settles votes."""

import time
from contextlib import contextmanager, nullcontext

import pytest

from databases.banks import PATIENCE_S, Script, sql, transfer
from databases.incidents import purchase
from polling import until
from raytx import DefiniteError, Settings, connect
from raytx.actors.runtime.databases import actor, entries
from raytx.orchestrator.admin.deployed import open_log
from raytx.orchestrator.core.flows.driver import FlowDriver
from raytx.orchestrator.errors import config_error
from raytx.orchestrator.wire.receipt_names import OrderName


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
    assert handle.applied().answer(PATIENCE_S).committed
    assert (rig.balances(), ops.violations()) == ([90, 110], [])


@contextmanager
def release_0_3(monkeypatch):
    """Write receipts with the input in their identity, and not among their steps."""
    with monkeypatch.context() as patch:
        patch.setattr(OrderName, "of", lambda begun: OrderName(begun.receipt_identity))
        patch.setattr(entries, "_INPUT", "(unknown)")
        yield


@pytest.mark.parametrize("note", [1, 2])
def test_a_receipt_of_release_0_3_is_found_by_key(rig, ops, monkeypatch, note):
    with release_0_3(monkeypatch):
        lose_order(rig, ops)
    handle = rig.submit(noted_transfer, 10, note, key="order")
    if note == 2:
        assert "a different input" in ops.await_parking().message
        ops.operator.retry(["order"], who="me")
    assert handle.applied().answer(PATIENCE_S).committed
    assert (rig.balances(), ops.violations()) == ([90, 110], [])


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("has_id", [False, True])
def test_a_child_that_begins_again_finds_its_receipt(rig, ops, monkeypatch, is_old, has_id):
    async def parent(tx):
        child = Script(name="transfer", arguments=[10])
        tx.start("run", child, key=f"child/{tx.transaction * has_id}")

    def back_up_and_commit(*given):
        patch.undo()
        ops.back_up()
        FlowDriver._commit(*given)

    rig.functions["transfer"] = transfer
    with release_0_3(monkeypatch) if is_old else nullcontext(), monkeypatch.context() as patch:
        patch.setattr(FlowDriver, "_commit", back_up_and_commit)
        key = f"child/{rig.run(parent, key='order').transaction * has_id}"
        until(rig.balances, [90, 110])
        ops.restore()
    ops.await_parking()
    ops.operator.retry(["order"], who="me", served=[])
    until(lambda: (child := ops.stored(key)) and child.parked)
    ops.operator.retry([key], who="me", served=[])
    assert rig.client.lookup(key=key).applied().answer(PATIENCE_S).committed
    assert (rig.balances(), ops.violations()) == ([90, 110], [])


def test_a_lost_key_cannot_commit_on_a_path_without_its_databases(rig, ops):
    async def elsewhere(tx):
        await tx.step("points.earn", 5)

    lose_order(rig, ops)
    assert rig.run(elsewhere).committed
    rig.submit(elsewhere, key="order")
    assert "left out the database" in ops.await_parking().message


def test_a_lost_receipt_lasts_until_the_loss_is_closed(rig, ops, monkeypatch):
    def watermark_after_other_work():
        rig.run(transfer, 0)
        with open_log(ops.place) as log:
            return log.watermark_ms

    monkeypatch.setattr(actor, "LOSSES_READ_MS", 50)
    lose_order(rig, ops)
    lost = sql(rig.urls[0], "SELECT txn FROM raytx_receipts")
    rig.settings, restored_ms = Settings(retention_ms=1_000), time.time() * 1_000
    until(lambda: watermark_after_other_work() > restored_ms + 1_000)
    with pytest.raises(DefiniteError, match="E_TOO_LATE"):
        rig.client.cancel(key="order").outcome(PATIENCE_S)
    assert ops.operator.close_loss(who="me")
    until(lambda: sql(rig.urls[0], "SELECT min(txn) FROM raytx_receipts") != lost)


def test_a_backup_leaves_the_votes_of_its_running_original_alone(rig, ops, tmp_path):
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
    ops.operator.cancel(["order"], who="me")
    until(rig.prepared, [0, 0])


def test_settle_needs_only_the_log_and_the_urls(rig, ops, monkeypatch):
    def broken(_):
        raise config_error("the app needs MAIL_SENDER", "app")

    with ops.stalled("west"):
        ops.kill()
    monkeypatch.setattr("raytx.orchestrator.admin.deployed.load_app", broken)
    monkeypatch.setenv("RAYTX_EAST_URL", rig.urls[0])
    assert "RAYTX_WEST_URL" in ops.command("settle", exit_code=1)["problems"]["west"]
    monkeypatch.setenv("RAYTX_WEST_URL", rig.urls[1])
    assert ops.command("settle")["ok"]
    assert (rig.prepared(), rig.balances()) == ([0, 0], [90, 110])


def test_a_seal_whose_vote_is_in_another_database_of_the_server_is_parked(rig, ops):
    with ops.stalled("west", function=purchase):
        ops.kill()
    rig.west.url = rig.urls[0]
    ops.command("settle", "--accept-loss", "west")
    parked = ops.await_parking()
    assert (parked.step, parked.code) == ("(seal west)", "E_VIOLATION")
    ops.roll_back_by_hand(rig.urls[1])
