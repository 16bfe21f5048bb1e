"""A database with `commits_last` decides its flows with an ordinary commit."""

import random
import threading
from contextlib import closing, suppress
from datetime import timedelta
from itertools import product
from unittest.mock import patch

import psycopg
import pytest
from pydantic import BaseModel

from databases.banks import Bank, BanksRig, Points, Script, sql, transfer
from databases.deciders import (
    in_doubt,
    instead_of_first_commit,
    lose_answer,
    lose_commit,
    rows_of,
    tombstones,
)
from databases.incidents import purchase
from databases.tills import A_DAY, DirectTill, install_till, journal
from polling import WAIT_S, until
from postgres_storage.pgbouncer import pgbouncer
from raytx import (
    App,
    DefiniteError,
    Event,
    Flow,
    SerializableService,
    Settings,
    StepError,
    WebService,
)
from raytx.actors.runtime.databases.connector import Connector
from raytx.actors.runtime.databases.lanes.lane import DatabaseLane
from raytx.actors.runtime.databases.mysql.session import MysqlSession
from raytx.actors.runtime.databases.postgres.session import AppSession
from raytx.actors.runtime.databases.protocol.jobs import ExecutionId, FenceOff, Receipt
from raytx.actors.runtime.databases.protocol.tombstones import is_tombstone
from raytx.actors.runtime.migrations.migrator import Migrator
from raytx.actors.runtime.participant_actor import ParticipantActor
from raytx.actors.runtime.steps.ledger import Retention
from raytx.deploy.databases.own_databases import need_for_votes
from raytx.doctor.own_databases import examine_need
from raytx.orchestrator.core.flows.driver import FlowDriver
from raytx.testing.postgres_server import PostgresServer
from raytx.wire.ids import make_id
from raytx.wire.messages import first_execution
from samples import sample

pytestmark = [pytest.mark.each_dialect, pytest.mark.each_level, pytest.mark.gate_on_postgres]
CAPTURED = ["prepare card", "commit card"]


@pytest.fixture(autouse=True)
def _east_commits_last(rig):
    rig.east.commits_last = True


async def at_east(tx):
    await tx.step("east.add", (0, 1))


def resumed(rig):
    return rig.client.lookup(key="order").applied().answer(WAIT_S)


def test_it_decides_for_another_database_a_provider_and_state(rig, ops):
    assert rig.run(purchase).value == [110, 90]
    assert rig.run(transfer, 1_000).code == "NO_FUNDS"
    assert rig.balances() == [90, 110]
    assert rig.prepared() == [0, 0]
    assert rig.cards.calls == CAPTURED
    assert rig.client.query("points", "total", None).answer() == 5
    assert ops.violations() == []
    assert tombstones(rig) == 0


@pytest.mark.parametrize("at_decider", ["reads", "is refused", "is undone", "is unused"])
def test_the_others_commit_although_the_decider_changes_nothing(rig, ops, at_decider):
    async def order(tx):
        await tx.step("west.add", (0, 1))
        with suppress(StepError):
            if at_decider == "reads":
                await tx.step("east.run", ["SELECT 1"])
            elif at_decider == "is refused":
                await tx.step("east.add", (0, -1_000))
            elif at_decider == "is undone":
                async with tx.attempt():
                    await tx.step("east.add", (0, 1))
                    await tx.step("east.add", (0, -1_000))

    assert rig.run(order).committed
    assert rig.balances() == [100, 101]
    assert rig.prepared() == [0, 0]
    assert ops.violations() == []


@pytest.mark.parametrize(("harm", "runs"), [(lose_answer, 1), (lose_commit, 2)])
def test_a_failed_commit_is_no_answer(rig, harm, runs):
    with instead_of_first_commit(harm):
        assert rig.run(purchase).committed
    assert rig.balances() == [90, 110]
    assert rig.east.calls == runs
    assert rig.cards.calls == CAPTURED
    assert tombstones(rig) == 0


def test_a_commit_that_was_visible_but_never_confirmed_is_no_loss(rig):
    """A commit that has stopped waiting for the standby is visible until that one is promoted."""

    def commit_and_fail_over(lane, commit):
        commit()
        codes.append(rig.run(transfer, 1_000, 1, deadline_ms=20_000).code)
        sql(rig.urls[0], "DELETE FROM raytx_receipts")
        sql(rig.urls[0], "UPDATE accounts SET balance = 100")
        codes.append(rig.run(transfer, 1_000, 1, deadline_ms=20_000).code)
        return lose_commit(lane, commit)

    codes = []
    with instead_of_first_commit(commit_and_fail_over):
        handle = rig.submit(at_east)
        until(lambda: len(codes), 2)
    assert codes == ["NO_FUNDS"] * 2
    assert handle.outcome(WAIT_S).committed is True
    assert rig.balances()[0] == 101
    assert rig.east.calls == 4


def test_the_loss_of_a_commit_that_a_question_has_confirmed_is_noticed(rig, ops):
    with instead_of_first_commit(lose_answer):
        assert rig.run(at_east).committed
    sql(rig.urls[0], "DELETE FROM raytx_receipts")
    until(lambda: ops.command("status")["databases"]["east"]["has_lost"])


@pytest.mark.parametrize("harm", [lambda _, commit: commit(), lose_answer, lose_commit])
def test_callbacks_run_once_whatever_happens_to_the_commit(rig, harm):
    seen = []

    def after_commit(_session):
        return [lambda: seen.append(rig.balances()[0])]

    with (
        patch.object(AppSession, "after_commit", after_commit),
        patch.object(MysqlSession, "after_commit", after_commit),
        instead_of_first_commit(harm),
    ):
        assert rig.run(at_east).committed
        until(lambda: seen)
        rig.stop()
    assert seen == [101]


def test_a_cancel_waits_for_a_slow_commit(rig):
    def slowly(_lane, commit):
        rig.client.cancel(key="order")
        until(is_reported)
        return commit()

    def is_reported():
        statuses = rig.client.deployment.statuses()
        return any(status.get("awaited_deciders") for status in statuses)

    with instead_of_first_commit(slowly):
        assert rig.run(purchase, key="order").committed
    assert rig.balances() == [90, 110]
    assert rig.cards.calls == CAPTURED


@pytest.mark.parametrize("keeps_attribute", [True, False])
def test_a_new_shard_copies_the_decision_without_running_the_flow(rig, ops, keeps_attribute):
    with in_doubt(ops, purchase, commits=True):
        assert rig.balances() == [90, 100]
        assert rig.prepared() == [0, 1]
        assert ops.violations() == []
        rig.east.commits_last = keeps_attribute
        assert resumed(rig).value == [110, 90]
    assert rig.balances() == [90, 110]
    assert rig.cards.calls == CAPTURED
    assert ops.violations() == []
    assert rig.east.calls == 1
    assert rig.west.calls == 1


@pytest.mark.parametrize("keeps_attribute", [True, False])
def test_a_late_commit_of_a_dead_shard_has_no_effect(rig, ops, keeps_attribute):
    with in_doubt(ops, purchase, commits=False):
        rig.east.commits_last = keeps_attribute
        assert resumed(rig).committed
    assert rig.balances() == [90, 110]
    assert rig.cards.calls == CAPTURED
    assert tombstones(rig) == 0


def test_a_vote_from_before_the_attribute_does_not_block_the_start(rig, ops):
    rig.east.commits_last = False
    with ops.stalled():
        ops.kill()
    rig.east.commits_last = True
    assert resumed(rig).committed
    assert rig.balances() == [90, 110]
    assert rig.prepared() == [0, 0]


def test_only_the_orders_in_doubt_wait_for_a_silent_decider(rig, ops):
    async def only_west(tx):
        return await tx.step("west.add", (1, 1))

    with in_doubt(ops, purchase, commits=True) as transaction:
        url = rig.east.url
        rig.east.url = lambda: addresses[-1]
        addresses = [rig.dialect.NOWHERE]
        with pytest.raises(DefiniteError, match=f"{transaction} may still be"):
            rig.run(only_west)
        with patch("raytx.deploy.check.deploy_check._change_of", return_value=""):
            assert rig.run(only_west).committed
        assert ops.command("status")["awaited_deciders"] == {"east": 1}
        assert "1 transaction waiting for the database of east" in ops.command(
            "status", as_json=False
        )
        assert "for the database of east" in ops.command("show", transaction, as_json=False)
        assert "Waiting for the database of east" in ops.console(f"/transactions/{transaction}")
        assert rig.prepared()[1] == 1
        addresses.append(url)
        assert resumed(rig).committed


@pytest.mark.parametrize("commits", [True, False])
def test_settle_asks_the_decider_and_leaves_the_order_in_doubt_without_it(rig, ops, commits):
    with in_doubt(ops, purchase, commits=commits):
        url = rig.east.url
        rig.east.url = rig.dialect.NOWHERE
        (vote,) = ops.command("settle", exit_code=1)["votes"]
        assert vote["fate"] == "in doubt"
        assert rig.prepared() == [0, 1]
        rig.east.url = url
        (vote,) = ops.command("settle", "--dry-run")["votes"]
        assert (vote["fate"] == "commit") == commits
        assert tombstones(rig) == 0
        ops.command("settle")
    assert rig.balances() == ([90, 110] if commits else [100, 100])
    assert rig.prepared() == [0, 0]
    assert resumed(rig).committed == commits
    assert tombstones(rig) == int(not commits)
    assert ops.violations() == []


@pytest.mark.postgres_only
@pytest.mark.parametrize(
    ("choice", "trouble"),
    sample(
        [("--commit", "is down"), ("--roll-back", "lacks its receipts")],
        long=[*product(["--commit", "--roll-back"], ["is down", "lacks its receipts"])],
    ),
)
def test_an_operator_cannot_answer_for_a_silent_decider(rig, ops, choice, trouble):
    assert rig.run(transfer, 1, 5).committed
    rig.stop()
    with in_doubt(ops, purchase, commits=True) as transaction:
        if trouble == "is down":
            rig.east.url = rig.dialect.NOWHERE
        else:
            sql(rig.urls[0], "DELETE FROM raytx_receipts")
        advice = ops.command("settle", exit_code=1, as_json=False)
        assert "--accept-loss east" in advice
        assert choice not in advice
        refusal = ops.command("settle", choice, transaction, exit_code=2, as_json=False)
        assert "commits last" in refusal
        assert rig.prepared() == [0, 1]


@pytest.mark.postgres_only
def test_settle_does_not_wait_for_a_decider_that_a_deploy_has_removed(rig, ops):
    async def approved(tx):
        await tx.wait(approval, timeout=A_DAY)
        await tx.step("west.add", (0, 1))

    approval = Event("approval", Script)
    rig.events = [approval]
    rig.submit(approved, key="order").waiting().answer(WAIT_S)
    rig.stop()
    rig.east = Bank("north", rig.urls[0])
    with patch.object(FlowDriver, "_commit"):
        rig.client.signal(approval, Script(name=""), key="order")
        until(rig.prepared, [0, 1])
        ops.kill()
    ops.command("settle")
    assert rig.prepared() == [0, 0]


@pytest.mark.postgres_only
def test_settle_completes_a_commit_from_before_a_restore_while_the_deployment_is_paused(rig, ops):
    with in_doubt(ops, purchase, commits=True):
        ops.back_up()
        ops.restore()
    rig.settings = Settings(paused=True)
    assert rig.client
    ops.command("settle")
    assert rig.balances() == [90, 110]
    assert rig.prepared() == [0, 0]


def test_a_restore_parks_an_order_instead_of_copying_its_decision(rig, ops):
    with in_doubt(ops, purchase, commits=True) as transaction:
        ops.back_up()
        ops.restore()
    assert ops.await_parking().code == "E_FAILOVER"
    assert ops.violations() == ["durability"]
    ops.command("retry", transaction, "--yes")
    assert resumed(rig).committed
    assert rig.balances() == [90, 110]
    assert rig.east.calls == 1
    assert rig.prepared() == [0, 0]


def test_a_decider_that_has_lost_receipts_gives_no_answer(rig, ops):
    assert rig.run(transfer, 1, 5).committed
    rig.stop()
    with in_doubt(ops, purchase, commits=True):
        sql(rig.urls[0], "DELETE FROM raytx_receipts")
        sql(rig.urls[0], "UPDATE accounts SET balance = 100")
        assert rig.client
        until(lambda: ops.command("status")["databases"]["east"]["has_lost"])
        assert ops.stored().decided is None
        assert rig.prepared() == [0, 1]
        ops.command("settle", "--accept-loss", "east")
        assert resumed(rig).committed
    assert rig.balances() == [90, 110]


def test_forget_clears_the_copy_of_the_decision(rig, ops):
    async def secret(tx):
        await tx.step("east.add", (0, 1))
        return "a private value"

    has_value = "position('a private value' IN steps) > 0"
    outcome = rig.run(secret, key="order")
    assert rows_of(rig, has_value) == 1
    until(lambda: ops.stored().ended_ms)
    ops.command("forget", outcome.transaction, "--yes", "--reason", "ticket 1")
    assert rows_of(rig, has_value) == 0
    assert rows_of(rig, "execution > 0") == 1
    assert ops.violations() == []


def test_a_receipt_holds_a_return_value_of_five_megabytes(rig, ops):
    async def large(tx):
        await tx.step("east.add", (0, 1))
        return value

    value = random.Random(1).randbytes(2_500_000).hex()
    with in_doubt(ops, large, commits=True):
        is_intact = resumed(rig).value == value
    assert is_intact is True
    assert rig.balances()[0] == 101
    assert rig.east.calls == 1
    assert ops.violations() == []


@pytest.mark.postgres_only
@pytest.mark.parametrize("commits", [True, False])
def test_it_works_behind_a_pooler_in_transaction_mode(rig, ops, commits):
    with pgbouncer(rig.server, rig.urls[0], pool_mode="transaction") as rig.east.url:
        with instead_of_first_commit(lose_answer if commits else lose_commit):
            assert rig.run(transfer, 1).committed
        with in_doubt(ops, purchase, commits=commits):
            assert resumed(rig).value == [111, 89]
        assert rig.balances() == [89, 111]
        assert rig.cards.calls == CAPTURED
        assert ops.violations() == []
        rig.stop()


def test_one_service_has_direct_steps_and_commits_last(rig, ops):
    async def both(tx):
        await tx.step("east.take", 1)
        await tx.sleep(timedelta(milliseconds=1))
        await tx.step("east.add", (0, 5))

    install_till(rig).commits_last = True
    with instead_of_first_commit(lose_commit):
        assert rig.run(both).committed
    assert journal(rig) == ["take 1", "add 5", "commit 1 (99)"]
    assert ops.violations() == []


def test_it_commits_while_a_direct_step_is_still_being_undone(rig, ops):
    async def falls_back(tx):
        with suppress(StepError):
            async with tx.attempt():
                await tx.step("east.hold", 1)
                await tx.step("east.add", (0, 5))
                await tx.step("cards.charge", "bad")
        await tx.step("cards.charge", "card")

    def note_proposal(*given):
        commit(*given)
        proposed.set()

    def await_proposal():
        proposed.wait(WAIT_S)

    commit = FlowDriver._commit
    proposed = threading.Event()
    install_till(rig).commits_last = True
    rig.east.hooks["release 1"] = await_proposal
    with patch.object(FlowDriver, "_commit", note_proposal):
        assert rig.run(falls_back).committed
    assert journal(rig) == ["hold 1", "release 1"]
    assert rig.balances()[0] == 100
    assert ops.violations() == []


def test_a_tombstone_only_rises_gives_way_to_later_executions_and_expires(rig):
    transaction = make_id(1_000, 0, 1, 1)
    first = first_execution(1)

    def connected():
        return closing(Connector(rig.east).connect("store"))

    def insert(execution, number=1, txn=transaction):
        with connected() as connection:
            connection.insert(Receipt(f"order {txn}", txn, execution, number, b"\x80"))

    with connected() as connection:
        connection.create_table()
        for up_to, due in [(first, first), (first + 2, first + 2), (first + 1, first + 2)]:
            row = connection.fence(ExecutionId(transaction, up_to))
            assert (is_tombstone(row), row.execution) == (True, -due)
        for execution in (first, first + 2):
            with pytest.raises(Exception, match="raytx_receipts"):
                insert(execution)
        insert(first + 3)
        receipt = connection.row_of(transaction)
        assert connection.fence(ExecutionId(transaction, first + 3)) == receipt
        assert connection.fence(ExecutionId(transaction, first + 9)).execution == receipt.execution
        with pytest.raises(Exception, match="raytx_receipts"):
            insert(first + 4, 2)
        kept = make_id(1_000, 0, 1, 2)
        expired = make_id(1_000, 0, 1, 3)
        for other in (kept, expired):
            connection.fence(ExecutionId(other, first))
        connection.purge(Retention(receipt.sealed_ms + 600_000, frozenset({kept})), ())
        assert [bool(connection.row_of(other)) for other in (kept, expired)] == [True, False]


def test_a_fence_stops_a_late_replay_from_replacing_the_receipt_of_its_lost_run(rig):
    transaction = make_id(1_000, 0, 1, 1)
    lost = Receipt("order", transaction, first_execution(1), number=1, steps=b"\x80")
    replay = lost._replace(execution=first_execution(2), number=2)

    def seal(receipt, old):
        with closing(Connector(rig.east).connect("store")) as connection:
            if hasattr(connection, "insertion"):
                connection.rows(connection.insertion(receipt, old))
            else:
                connection.insert(receipt, old)

    with closing(Connector(rig.east).connect("store")) as connection:
        connection.create_table()
        seal(lost, None)
        read_by_replay = connection.row_of(transaction)
        connection.fence(ExecutionId(transaction, replay.execution))
        with pytest.raises(Exception, match="raytx_receipts"):
            seal(replay, read_by_replay)
        later = replay._replace(execution=replay.execution + 1)
        seal(later, connection.row_of(transaction))
        assert connection.row_of(transaction).execution == later.execution


@pytest.mark.postgres_only
def test_a_deferred_check_aborts_the_order_and_leaves_a_tombstone(rig):
    async def dangling(tx):
        await tx.step("cards.charge", "card")
        await tx.step("west.add", (0, 1))
        await tx.step("east.run", ["INSERT INTO doomed VALUES (1)"])

    sql(
        rig.urls[0],
        "CREATE TABLE doomed (id int); CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql "
        "AS 'BEGIN RAISE EXCEPTION ''closed''; END'; CREATE CONSTRAINT TRIGGER refuse AFTER INSERT "
        "ON doomed INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION refuse()",
    )
    outcome = rig.run(dangling)
    assert outcome.code == "E_SERVICE_DEFINITION"
    assert tombstones(rig) == 1
    assert "refused to commit" in outcome.message
    assert rig.balances() == [100, 100]
    assert rig.cards.calls == ["prepare card", "rollback card"]


@pytest.mark.postgres_only
def test_it_may_notify_and_the_error_of_another_database_offers_that(rig):
    async def notify(tx, number):
        await tx.step(("east.run", "west.run")[number], ["NOTIFY jobs, 'new'"])

    with psycopg.connect(rig.urls[0], autocommit=True) as worker:
        worker.execute("LISTEN jobs")
        assert rig.run(notify, 0).committed
        assert next(worker.notifies(timeout=WAIT_S)).payload == "new"
    message = rig.run(notify, 1).message
    assert "commits_last = True" in message
    assert "direct steps" in message


@pytest.mark.postgres_only
def test_a_default_server_suffices_and_every_commit_is_synced(rig, tmp_path):
    settings = {"synchronous_commit": "off", "wal_writer_delay": "10000"}
    with PostgresServer(**settings) as server, BanksRig(server, tmp_path / "plain") as plain:
        plain.east.commits_last = True
        with pytest.raises(DefiniteError, match=r"'west' needs.*commits_last = True.*direct steps"):
            plain.run(at_east)
        plain.west = Bank("west", rig.urls[1])
        server.sql("CHECKPOINT")
        assert plain.run(at_east).committed
        with server.crashing():
            pass
        assert plain.balances()[0] == 101


@pytest.mark.postgres_only
def test_a_cancelled_wait_for_a_standby_is_noticed_although_warnings_are_hidden(rig, tmp_path):
    waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"

    async def paid(tx):
        await tx.step("cards.charge", "card")
        await tx.step("east.add", (0, 1))

    def require_standby(name):
        server.sql(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
        server.sql("SELECT pg_reload_conf()")
        until(lambda: server.sql("SHOW synchronous_standby_names") == name)

    with (
        PostgresServer(client_min_messages="error") as server,
        BanksRig(server, tmp_path / "quiet") as quiet,
    ):
        quiet.east.commits_last = True
        quiet.west = rig.west
        assert quiet.run(at_east).committed
        require_standby("absent")
        handle = quiet.submit(paid)
        for _ in range(2):
            until(lambda: server.sql(f"SELECT count(pg_cancel_backend(pid)) {waiting}") > 0)
        until(lambda: server.sql(f"SELECT count(*) {waiting}") > 0)
        assert quiet.cards.calls == ["prepare card"]
        require_standby("")
        assert handle.applied().answer(WAIT_S).committed
        assert quiet.balances()[0] == 102
        assert quiet.cards.calls == CAPTURED


@pytest.mark.postgres_only
def test_a_flow_has_one_decider_among_its_services_with_transact_handlers(rig):
    class Nothing(BaseModel):
        pass

    async def run(tx, data: Nothing) -> None: ...

    def flow_with(*services):
        for service in services:
            service.commits_last = True
        return Flow(name="flow", input=Nothing, run=run, services=services)

    with pytest.raises(DefiniteError, match="'east' and 'west' both have commits_last"):
        flow_with(rig.east, rig.west)
    app = App(flows=[flow_with(DirectTill(rig.urls[0]), rig.west)])
    assert app.deciders == (("flow", "west"),)
    assert [one.found for one in examine_need(app)] == ["no service needs prepared transactions"]


@pytest.mark.postgres_only
def test_other_kinds_of_service_cannot_commit_last(rig):
    attributes = {"name": "other", "commits_last": True}
    with pytest.raises(DefiniteError, match="commits_last cannot be set on a WebService"):
        type("Web", (WebService,), attributes | {"base_url": "http://127.0.0.1:1"})()
    state = type("State", (type(rig.points),), attributes)()
    assert isinstance(state, SerializableService)
    assert "`commits_last` is ignored" in state._raytx_ignored_settings()[0]
    (found,) = (one.found for one in examine_need(rig.app))
    assert found.startswith("service west needs prepared transactions")


def to_cents(key, value):
    return {key: value * 100}


@pytest.mark.postgres_only
def test_a_state_migration_keeps_the_vote_of_an_order_that_only_the_decider_knows(rig, ops):
    def fence_after_the_migration(lane, job):
        if isinstance(job, FenceOff):
            assert is_waiting_or_done.wait(WAIT_S)
        return do(lane, job)

    def report(actor, progress):
        is_waiting_or_done.set()
        report_migration(actor, progress)

    def replace_state(*arguments):
        is_waiting_or_done.set()
        replace(*arguments)

    is_waiting_or_done = threading.Event()
    do = DatabaseLane.do
    report_migration = ParticipantActor._report_migration
    replace = Migrator._replace_state
    with (
        in_doubt(ops, purchase, commits=True),
        patch.object(Points, "state_migrations", [to_cents]),
        patch.object(DatabaseLane, "do", fence_after_the_migration),
        patch.object(ParticipantActor, "_report_migration", report),
        patch.object(Migrator, "_replace_state", replace_state),
    ):
        assert resumed(rig).committed
        assert rig.client.query("points", "total", None).answer() == 500


@pytest.mark.postgres_only
def test_commits_last_is_suggested_until_a_database_has_it(rig):
    assert "commits_last" not in need_for_votes(rig.app)
    rig.east.commits_last = False
    assert "commits_last = True" in need_for_votes(rig.app)
