"""`raytx settle` frees every row, and the next start agrees with what it did."""

from datetime import timedelta
from uuid import uuid4

import psycopg
import pytest

from databases.banks import new_database, sql, transfer
from databases.incidents import purchase
from polling import WAIT_S, until
from raytx.wire.messages import EXECUTIONS_PER_WAKE, first_execution

pytestmark = pytest.mark.each_dialect


def fates(result):
    return [(one["service"], one["fate"], one["is_finished"]) for one in result["votes"]]


@pytest.mark.parametrize("is_shared", [False, True])
def test_an_undecided_flow_is_aborted_everywhere(rig, ops, postgres_url, is_shared):
    rig.data = postgres_url if is_shared else rig.data
    with ops.stalled():
        assert fates(ops.command("settle"))[0] == ("east", "running", False)
        ops.kill()
    assert "would roll back" in ops.command("settle", "--dry-run", as_json=False)
    assert rig.prepared() == [1, 1]
    assert ops.stored().decided is None
    ops.command("settle")
    assert rig.prepared() == [0, 0]
    assert rig.balances() == [100, 100]
    assert "raytx settle" in rig.run(purchase, key="order").message
    assert rig.cards.calls == ["prepare card", "rollback card"]
    assert rig.run(purchase).results["earn"] == 5
    assert ops.violations() == []


def test_settling_does_not_disturb_a_busy_deployment(rig, ops):
    handles = [rig.submit(transfer, 1, number % 10) for number in range(60)]
    for handle in handles[::6]:
        ops.command("settle")
        handle.outcome(WAIT_S)
    assert all(one.applied().answer(WAIT_S).committed for one in handles)
    assert rig.balances() == [94, 106]
    assert ops.violations() == []


def test_an_unavailable_or_wrong_database_keeps_no_other_one_locked(rig, ops):
    with ops.stalled("east", "west"):
        ops.kill()
    for url in (rig.dialect.NOWHERE, new_database(rig.server)):
        rig.east.url = url
        assert list(ops.command("settle", exit_code=1)["problems"]) == ["east"]
        assert rig.prepared() == [1, 0]
    rig.east.url = rig.urls[0]
    assert fates(ops.command("settle")) == [("east", "commit", True)]
    assert rig.run(purchase, key="order").value == [110, 90]
    assert rig.balances() == [90, 110]
    assert ops.violations() == []


@pytest.mark.postgres_only
def test_the_sessions_of_a_frozen_process_are_ended(rig, ops):
    rig.run(purchase)
    rig.stop()
    name = f"raytx:{sql(rig.urls[0], 'SELECT store FROM raytx_receipts')}:1f"
    with psycopg.connect(rig.urls[0], application_name=name) as frozen:
        frozen.execute("UPDATE accounts SET balance = 0")
        ops.command("settle")
        with pytest.raises(psycopg.OperationalError):
            frozen.commit()


@pytest.mark.parametrize("is_declared", [True, False])
def test_a_receipt_proves_the_commit_that_the_log_has_lost(rig, ops, is_declared):
    transaction = ops.lose_decision("west")
    if not is_declared:
        (rig.data / "backup.json").unlink()
    refusal = ops.command("settle", "--roll-back", transaction, exit_code=2, as_json=False)
    assert "another database has committed it" in refusal
    assert fates(ops.command("settle")) == [("west", "commit", True)]
    assert ops.await_parking().code == "E_FAILOVER"
    ops.operator.retry(["order"], who="me")
    assert rig.run(purchase, key="order").value == [110, 90]
    assert rig.balances() == [90, 110]


def test_a_lost_decision_without_a_receipt_needs_a_choice(rig, ops):
    transaction = ops.lose_decision("east", "west")
    assert "may have lost its decision" in ops.command("settle", exit_code=1, as_json=False)
    ops.await_parking()
    ops.command("settle", "--commit", transaction)
    assert rig.balances() == [90, 110]
    assert ops.operator.cancel(["order"], who="me")[0].code == "E_TOO_LATE"


@pytest.mark.postgres_only
def test_the_vote_of_a_restored_sleeper_needs_a_choice(rig, ops):
    async def later(tx):
        await tx.sleep(timedelta(days=1))
        await transfer(tx, 10)

    rig.run(transfer, 1)
    rig.submit(later, key="order").waiting().answer(WAIT_S)
    ops.back_up()
    ops.restore()
    transaction = ops.stored().begun.transaction
    store = sql(rig.urls[0], "SELECT store FROM raytx_receipts")
    gid = f"raytx:{store}:{transaction}:{first_execution(1) + EXECUTIONS_PER_WAKE}"
    with psycopg.connect(rig.urls[0], autocommit=True) as lost_run:
        lost_run.execute(f"BEGIN; UPDATE accounts SET balance = 0; PREPARE TRANSACTION '{gid}'")
    assert rig.client
    assert fates(ops.command("settle", exit_code=1)) == [("east", "in doubt", False)]
    ops.command("settle", "--roll-back", transaction)
    assert rig.prepared() == [0, 0]
    assert rig.run(transfer, 1).value == [102, 98]
    assert ops.stored().sleeper


def test_an_unknown_vote_can_be_rolled_back_while_the_deployment_runs(rig, ops):
    assert rig.client
    ops.back_up()
    with ops.stalled("east", "west") as transaction:
        ops.restore()
    assert rig.client
    assert "the log does not know it" in ops.command("settle", exit_code=1, as_json=False)
    ops.command("settle", "--roll-back", transaction)
    assert rig.run(transfer, 1).value == [101, 99]
    assert ops.violations() == []


@pytest.mark.parametrize("is_running", [True, False])
def test_a_restored_database_serves_again_once_its_loss_is_accepted(rig, ops, is_running):
    rig.run(purchase)
    rig.stop()
    sql(rig.urls[0], "DELETE FROM raytx_receipts; UPDATE accounts SET balance = 100")
    if is_running:
        assert rig.client
        assert not ops.command("status")["healthy"]
    assert ops.violations() == ["atomicity"]
    assert "--accept-loss east" in ops.command("settle", exit_code=1, as_json=False)
    ops.command("settle", "--accept-loss", "cards", exit_code=2, as_json=False)
    ops.command("settle", "--accept-loss", "east")
    assert rig.run(transfer, 1).value == [111, 99]
    assert ops.violations() == []
    sql(rig.urls[0], "DELETE FROM raytx_receipts WHERE execution > 0")
    assert ops.violations() == ["atomicity"]


def test_a_vote_that_was_rolled_back_by_hand_parks_its_seal_until_it_is_resolved(rig, ops):
    with ops.stalled("west"):
        ops.kill()
    ops.roll_back_by_hand(rig.urls[1])
    assert ops.await_parking().step == "(seal west)"
    assert ops.violations() == ["atomicity"]
    assert rig.dialect.ROLLBACK in ops.command("show", "order", as_json=False)
    ops.command("resolve", "order", "(seal west)", "--reason", "entered by hand")
    until(lambda: ops.stored().ended_ms)
    assert rig.submit(purchase, key="order").outcome(WAIT_S).committed
    assert ops.violations() == []


def test_no_vote_is_rolled_back_while_a_database_that_may_have_its_receipt_is_down(rig, ops):
    transaction = ops.lose_decision("west")
    rig.east.url = rig.dialect.NOWHERE
    refusal = ops.command("settle", "--roll-back", transaction, exit_code=2, as_json=False)
    assert "'east' may have committed it" in refusal
    assert "no receipt was found" not in ops.command("settle", exit_code=1, as_json=False)
    rig.east.url = rig.urls[0]
    ops.command("settle")
    assert rig.balances() == [90, 110]


def test_a_vote_can_be_rolled_back_once_the_loss_of_the_other_database_is_accepted(rig, ops):
    transaction = ops.lose_decision("west")
    rig.east.url = new_database(rig.server)
    refusal = ops.command("settle", "--roll-back", transaction, exit_code=2, as_json=False)
    assert "--accept-loss east" in refusal
    ops.command("settle", "--accept-loss", "east", exit_code=1)
    ops.command("settle", "--roll-back", transaction)
    assert rig.prepared() == [0, 0]


@pytest.mark.postgres_only
def test_a_commit_that_has_failed_does_not_read_like_a_dry_run(rig, ops):
    with ops.stalled("west"):
        ops.kill()
    role = f"role_{uuid4().hex}"
    rig.server.sql(f"CREATE ROLE {role} LOGIN IN ROLE pg_read_all_data")
    rig.west.url = f"{rig.urls[1]}&user={role}"
    text = ops.command("settle", exit_code=1, as_json=False)
    assert text.startswith("could not commit: ")
    assert "permission denied to finish" in text
    rig.west.url = rig.urls[1]
    assert ops.command("settle", as_json=False).startswith("committed: ")
