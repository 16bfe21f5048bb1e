"""Stops and deploys leave no vote behind, and every view names the votes that remain."""

import pytest

from databases.banks import new_database, transfer
from databases.incidents import purchase
from polling import WAIT_S, until
from raytx import App, DefiniteError, connect
from raytx.admin.transactions.waits import lock_waiters
from raytx.deploy.databases.open_votes import finish_votes
from raytx.doctor.own_databases import examine_own_databases
from raytx.wire.statuses import read_statuses

pytestmark = pytest.mark.each_dialect


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    for module in ("admin.health.service_rules", "doctor.own_databases", "actors.runtime.metrics"):
        monkeypatch.setattr(f"raytx.{module}.VOTE_AGE_MS_MAX", 0)


def test_a_stop_under_load_leaves_no_vote(rig, ops, impatient, caplog, monkeypatch):
    # Each round waits for most of a second, and the stop ends with the last vote.
    handles = [rig.submit(transfer, 1, number % 10, key=str(number)) for number in range(40)]
    handles[0].outcome(WAIT_S)
    for handle in handles:
        rig.client.abandon(handle)
    rig.stop()
    assert rig.prepared() == [0, 0]
    assert "call_failed" not in caplog.text
    assert "locked" not in ops.command("down")
    assert all(rig.run(transfer, 1, n % 10, key=str(n)).committed for n in range(40))
    assert rig.balances() == [96, 104]
    assert ops.violations() == []


def test_a_flow_that_returns_during_a_stop_is_not_sealed(rig, ops, impatient):
    returned = []
    rig.east.lock_timeout_ms = 50_000
    rig.east.statement_timeout_ms = 50_000

    async def late(tx):
        returned.append(await transfer(tx, 1))

    with rig.dialect.transaction(rig.urls[0]) as other:
        other.execute("SELECT 1 FROM accounts FOR UPDATE")
        handle = rig.submit(late, key="order")
        until(lambda: lock_waiters(read_statuses(rig.client.deployment.statuses())))
        for view in (["status"], ["show", "order"]):
            wait = "for a row or table at east, held by another program"
            assert wait in ops.command(*view, as_json=False)
        page = ops.console("/waiting")
        assert "another program" in page
        assert "/transactions/another" not in page
        finish_votes(ops.place, ops.place.record())
    until(lambda: returned)
    rig.client.abandon(handle)
    rig.stop()
    assert rig.prepared() == [0, 0]
    assert ops.stored().decided is None
    assert rig.run(late, key="order").committed


def test_an_old_vote_is_named_everywhere(rig, ops, impatient, caplog, monkeypatch):
    monkeypatch.setattr("raytx.deploy.databases.open_votes.VOTES_S_MAX", 0)
    with ops.stalled("west") as transaction:
        status = ops.command("status")
        assert (status["healthy"], status["databases"]["west"]["prepared"]) == (False, 1)
        texts = [str(status["advice"]), ops.command("metrics", "--prometheus", as_json=False)]
        texts.append(ops.console("/"))
        rig.stop()
    texts += [caplog.text, str(examine_own_databases(ops.place, lambda _: rig.app))]
    texts += [
        ops.command("status", exit_code=3, as_json=False),
        str(ops.command("down", exit_code=1)),
    ]
    for text in texts:
        assert transaction in text
        assert status["databases"]["west"]["name"] in text


@pytest.mark.postgres_only
def test_a_service_with_votes_may_move_only_together_with_its_database(rig, ops):
    async def charge_last(tx):
        await transfer(tx, 10)
        await tx.step("cards.charge", "card")

    with ops.stalled(function=charge_last):
        ops.kill()
    with pytest.raises(DefiniteError, match="service 'west' was removed"):
        connect(rig.data, app=App([rig.east], []), in_process=True)
    rig.west.url = new_database(rig.server)
    with pytest.raises(DefiniteError, match=r"service 'west' now uses .* may still be prepared"):
        assert rig.client
    rig.west.url = f"{rig.urls[1]}/."
    assert rig.run(charge_last, key="order").committed
    assert rig.balances() == [90, 110]
    assert rig.prepared() == [0, 0]


def test_a_settled_service_may_get_another_database(rig, ops):
    with ops.stalled():
        ops.kill()
    ops.command("settle")
    rig.west.url = new_database(rig.server)
    assert rig.run(purchase).value == [110, 90]


def test_another_database_is_not_taken_for_the_one_with_the_votes(rig, ops):
    with ops.stalled("west"):
        ops.kill()
    rig.west.url = new_database(rig.server)
    texts = [
        ops.command("status", exit_code=3, as_json=False),
        ops.command("down", exit_code=1, as_json=False),
        str(examine_own_databases(ops.place, lambda _: rig.app)),
    ]
    for text in texts:
        assert "but its URL names" in text
    rig.west.url = rig.urls[1]
    ops.command("settle")
