"""After a restore of the log, nobody is told ABORTED for an order that a database has committed."""

from datetime import timedelta

import pytest

from databases.banks import sql, transfer
from databases.incidents import purchase
from polling import WAIT_S, until
from raytx import App, DefiniteError, Settings, connect

pytestmark = pytest.mark.each_dialect

RECEIPTS = "SELECT count(*) FROM raytx_receipts"


def outcome(rig):
    return rig.submit(rig.functions["purchase"], key="order").applied().answer(WAIT_S)


def test_a_half_committed_order_cannot_be_cancelled_and_its_retry_runs_no_handler(rig, ops):
    ops.lose_decision("west")
    assert ops.await_parking().code == "E_FAILOVER"
    assert ops.violations() == ["durability"]
    (work,) = ops.command("reconcile", "--dry-run")["parked"]
    assert work["committed_in"] == ["east"]
    assert work["if_cancelled"] is None
    assert ops.operator.cancel(["order"], who="me")[0].code == "E_TOO_LATE"
    assert ops.operator.retry(["order"], who="me")[0].done == "done"
    assert outcome(rig).value == [110, 90]
    assert rig.balances() == [90, 110]
    assert rig.east.calls == 1
    assert rig.west.calls == 1
    assert ops.violations() == []


def test_reconcile_settles_audits_and_finishes_a_half_committed_order(rig, ops):
    ops.lose_decision("west")
    ops.await_parking()
    found = ops.command("reconcile")
    assert [vote["is_finished"] for vote in found["settle"]["votes"]] == [True]
    assert (rig.balances(), found["audit"]["ok"]) == ([90, 110], False)
    found = ops.command("reconcile", "--caught-up", "--may-repeat", "cards", "--close", "--yes")
    assert (found["closed"], found["audit"]["ok"]) == (True, True)
    assert outcome(rig).value == [110, 90]


def test_an_order_that_no_database_has_committed_is_cancelled_once_all_have_said_so(rig, ops):
    ops.lose_decision("east", "west")
    ops.await_parking()
    rig.west.url = rig.dialect.NOWHERE
    rig.dialect.end_sessions(rig.urls[1])
    assert ops.operator.cancel(["order"], who="me")[0].code == "E_UNAVAILABLE"
    assert rig.prepared() == [1, 1]
    rig.west.url = rig.urls[1]
    until(lambda: ops.operator.cancel(["order"], who="me")[0].done == "done")
    until(lambda: rig.prepared() == [0, 0])
    assert outcome(rig).code == "E_CANCELLED"
    assert rig.balances() == [100, 100]


def test_an_order_that_cannot_repeat_its_requests_is_resolved_as_committed(rig, ops):
    async def purchase(tx):
        await tx.step("points.earn", 5)
        await tx.step("cards.charge", "card")
        return await transfer(tx, 11)

    ops.lose_decision("west")
    ops.await_parking()
    rig.functions["purchase"] = purchase
    ops.operator.retry(["order"], who="me")
    until(lambda: "different request" in ops.await_parking().message)
    assert ops.operator.resolve("order", who="me", reason="served").done == "done"
    for _ in range(2):
        found = outcome(rig)
        assert (found.committed, found.results_missing, rig.balances()) == (True, True, [90, 110])
        rig.stop()
    assert "rollback card" not in rig.cards.calls
    assert ops.audit().locks == 0
    assert ops.violations() == []
    assert ops.stored().state.name == "COMMITTED"


def test_a_lost_key_neither_aborts_before_it_reaches_a_database_nor_commits_twice(rig, ops):
    async def declined(tx):
        await tx.step("cards.charge", "bad")

    assert rig.client
    ops.back_up()
    with ops.stalled("west"):
        ops.restore()
    with pytest.raises(DefiniteError, match="E_TOO_LATE"):
        rig.client.cancel(key="order").outcome(WAIT_S)
    assert rig.client.cancel(key="unused").outcome(WAIT_S).code == "E_CANCELLED"
    assert rig.run(declined).code == "DECLINED"
    assert rig.run(transfer, 500).code == "NO_FUNDS"
    declined.__name__ = "purchase"
    handle = rig.submit(declined, key="order")
    assert "has already committed" in ops.await_parking().message
    ops.operator.resolve("order", who="me", reason="served")
    assert handle.outcome(WAIT_S).committed
    assert rig.balances() == [90, 110]
    assert rig.prepared() == [0, 0]
    assert ops.violations() == []


def test_a_lost_key_that_is_submitted_again_gets_its_first_results(rig, ops):
    assert rig.client
    ops.back_up()
    rig.run(transfer, 10, key="order")
    ops.restore()
    again = rig.run(transfer, 10, key="order")
    assert again.value == [110, 90]
    assert rig.balances() == [90, 110]
    assert ops.violations() == []


def test_a_backup_from_before_the_services_existed_finds_their_receipts_and_votes(rig, ops):
    with connect(rig.data, app=App(services=[rig.points], flows=[]), in_process=True):
        ops.back_up()
    rig.run(transfer, 5, 1, key="earlier")
    with ops.stalled("west"):
        ops.restore()
    assert rig.client
    assert [one["fate"] for one in ops.command("settle")["votes"]] == ["commit"]
    assert rig.run(transfer, 5, 1, key="earlier").value == [105, 95]
    rig.submit(purchase, key="order")
    ops.await_parking()
    (work,) = ops.command("reconcile")["parked"]
    assert work["otherwise"]["command"].endswith("--not-served")
    ops.operator.retry(["order"], who="me", served=[])
    assert outcome(rig).value == [110, 90]
    assert rig.balances(0) == [90, 110]
    assert rig.balances(1) == [95, 105]
    assert rig.east.calls == 2
    assert rig.west.calls == 2
    assert rig.prepared() == [0, 0]
    assert ops.violations() == []


@pytest.mark.postgres_only
def test_a_restored_sleeper_is_cancelled_only_if_it_has_not_committed(rig, ops):
    async def later(tx):
        await tx.step("points.earn", 5)
        await tx.sleep(timedelta(days=1))

    rig.run(transfer, 1)
    rig.submit(later, key="order").waiting().answer(WAIT_S)
    ops.back_up()
    ops.restore()
    begun = ops.stored().begun
    sql(
        rig.urls[0],
        f"INSERT INTO raytx_receipts SELECT store, '{begun.receipt_identity}', "
        f"'{begun.transaction}', 7, 1, steps FROM raytx_receipts",
    )
    assert ops.operator.cancel(["order"], who="me")[0].code == "E_TOO_LATE"
    with pytest.raises(DefiniteError, match="E_TOO_LATE"):
        rig.client.cancel(key="order").outcome(WAIT_S)
    sql(rig.urls[0], "DELETE FROM raytx_receipts WHERE execution = 7")
    assert rig.client.cancel(key="order").outcome(WAIT_S).code == "E_CANCELLED"


def test_receipts_expire_and_an_expired_key_stays_spent(rig, ops, monkeypatch):
    monkeypatch.setattr("raytx.orchestrator.transaction_log.actor.PURGE_EVERY_S", 0.1)
    rig.settings = Settings(retention_ms=1_000)
    rig.run(transfer, 1, 1)
    rig.run(purchase, key="order")
    until(lambda: ops.stored() is None)
    with pytest.raises(DefiniteError, match="E_KEY_SPENT"):
        outcome(rig)
    rig.run(transfer, 1, 1)
    until(lambda: sql(rig.urls[0], RECEIPTS) == 1)
    assert ops.violations() == []


def test_a_retry_cannot_commit_without_a_database_that_has_committed_the_order(rig, ops):
    async def falling_back(tx):
        await tx.step("points.earn", 5)
        await tx.step("cards.charge", "card")
        await tx.step("west.add", (0, 10))

    ops.lose_decision("west")
    ops.await_parking()
    rig.functions["purchase"] = falling_back
    ops.operator.retry(["order"], who="me")
    until(lambda: (now := ops.stored()).decided or "'east'" in str(now.parked))
    assert ops.stored().decided is None
    until(lambda: rig.prepared() == [0, 0])
    rig.functions["purchase"] = purchase
    ops.operator.retry(["order"], who="me")
    assert outcome(rig).value == [110, 90]
    assert rig.balances() == [90, 110]
