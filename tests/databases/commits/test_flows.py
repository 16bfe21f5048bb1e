"""Flows commit in two databases, in raytx's state and at a provider, or in none of them."""

from contextlib import suppress
from datetime import timedelta

import pytest

from databases.banks import ONCE, sql, transfer
from polling import WAIT_S, until
from raytx import DefiniteError, StepError

pytestmark = [pytest.mark.each_dialect, pytest.mark.each_level, pytest.mark.gate_on_postgres]


def test_both_databases_commit_or_neither(rig):
    assert rig.run(transfer, 30).value == [130, 70]
    assert rig.run(transfer, 71).code == "NO_FUNDS"
    assert rig.balances() == [70, 130]
    assert rig.prepared() == [0, 0]


@pytest.mark.postgres_only
def test_the_log_may_be_in_postgresql_too(rig, postgres_url):
    rig.data = postgres_url
    for left in (99, 98):
        assert rig.run(transfer, 1).value[1] == left
        rig.stop()


def test_a_flow_falls_back_to_a_provider_and_returns_to_its_database(rig):
    async def order(tx):
        await tx.step("east.add", (0, -1))
        await tx.step("points.earn", 1)
        try:
            await tx.step("west.add", (0, -500))
        except StepError:
            await tx.step("cards.charge", "visa")
        return [await tx.step("east.add", (0, -1)), await tx.step("points.earn", 1)]

    assert rig.run(order).value == [98, 2]
    assert rig.balances() == [98, 100]
    assert rig.cards.calls == ["prepare visa", "commit visa"]
    assert rig.east.calls == 2


def test_a_failed_attempt_or_gather_undoes_its_sql_steps(rig):
    async def order(tx):
        await tx.step("east.add", (0, 1))
        with suppress(StepError):
            async with tx.attempt():
                await tx.step("east.add", (0, 10))
                await tx.step("west.add", (0, 10))
                await tx.step("points.earn", 10)
                await tx.step("cards.charge", "first")
                await tx.step("cards.charge", "bad")
        with suppress(StepError):
            await tx.gather(*(tx.step("west.add", (0, amount)) for amount in (20, -500, 20)))
        return [await tx.step("west.add", (0, 2)), await tx.step("points.earn", 1)]

    assert rig.run(order).value == [102, 1]
    assert rig.balances() == [101, 102]
    assert rig.cards.calls[-1] == "rollback first"


def test_an_undo_that_would_take_another_step_with_it_fails_the_flow(rig):
    async def order(tx):
        async def failing():
            with suppress(StepError):
                async with tx.attempt():
                    await tx.step("east.add", (0, 1))
                    await tx.step("west.add", (0, -500))

        async def other():
            await tx.step("east.add", (0, 5))

        await tx.gather(failing(), other())

    assert "cannot be undone" in rig.run(order).message
    assert rig.balances() == [100, 100]


def test_a_flow_may_wait_before_an_sql_step_but_not_after_one(rig):
    async def order(tx, waits_first):
        await tx.step("points.earn", 1)
        if not waits_first:
            await transfer(tx, 1)
        await tx.sleep(timedelta(milliseconds=1))
        await transfer(tx, 1)

    assert "tx.start" in rig.run(order, 0).message
    assert rig.run(order, 1).code == ""
    assert rig.balances() == [99, 101]


@pytest.mark.parametrize("connections", [1, 16])
def test_deadlocks_across_databases_need_no_lock_timeout(rig, connections):
    async def order(tx, direction):
        first, second = ("east", "west")[::direction]
        await tx.step(f"{first}.add", (0, 1))
        await tx.step("cards.charge", "visa")
        await tx.step(f"{second}.add", (0, 1))

    for bank in (rig.east, rig.west):
        bank.connections_max = connections
        bank.lock_timeout_ms = 0
        bank.statement_timeout_ms = 0
    handles = [rig.submit(order, direction).applied() for direction in (1, -1) * 4]
    assert {one.answer(WAIT_S).code for one in handles} == {""}
    assert rig.balances() == [108, 108]
    assert rig.cards.calls.count("prepare visa") == 8


def test_a_flow_runs_again_until_another_program_releases_its_row(rig):
    # Without a statement timeout, only the lock timeout can end the wait.
    rig.east.lock_timeout_ms = 20
    rig.east.statement_timeout_ms = 0
    with rig.dialect.transaction(rig.urls[0]) as other:
        other.execute("UPDATE accounts SET balance = 50")
        handle = rig.submit(transfer, 5)
        until(lambda: rig.west.calls > 2)
    assert handle.outcome(WAIT_S).value == [105, 45]


@pytest.mark.parametrize(
    ("sends_id", "calls"),
    [(0, "prepare visa, commit visa"), (1, "prepare 1, rollback 1, prepare 2, commit 2")],
)
@pytest.mark.postgres_only
def test_after_a_lost_connection_the_result_belongs_to_the_committed_row(rig, sends_id, calls):
    async def order(tx):
        number = await tx.step("east.run", ["INSERT INTO entries DEFAULT VALUES RETURNING id"])
        await tx.step("cards.charge", number if sends_id else "visa")
        return int(number)

    rig.cards.during = lambda: len(rig.cards.calls) == 1 and rig.dialect.end_sessions(rig.urls[0])
    assert rig.run(order).value == sql(rig.urls[0], "SELECT sum(id) FROM entries") == 2
    assert ", ".join(rig.cards.calls) == calls


@pytest.mark.parametrize(
    ("statements", "words"),
    [
        (["NOTIFY jobs"], "tx.after_commit"),
        (["CREATE TEMP TABLE scratch (id int)"], "temporary"),
        (["COMMIT"], "must not end the transaction"),
        (["ROLLBACK", "UPDATE accounts SET balance = 0"], "must not end the transaction"),
        (["ROLLBACK AND CHAIN"], "must not end the transaction"),
        (["SELECT 'hunter2'::int"], "SQLSTATE 22P02"),
    ],
)
@pytest.mark.postgres_only
def test_a_statement_that_cannot_take_part_changes_nothing(rig, statements, words):
    async def order(tx):
        await transfer(tx, 1)
        await tx.step("east.run", statements, prepare_retry=ONCE)

    message = rig.run(order).message
    assert words in message
    assert "hunter2" not in message
    assert rig.balances() == [100, 100]
    assert rig.prepared() == [0, 0]


@pytest.mark.postgres_only
def test_a_flow_can_catch_the_violation_of_a_deferred_foreign_key(rig):
    async def order(tx):
        await transfer(tx, 1)
        try:
            await tx.step("east.run", ["INSERT INTO entries VALUES (1, 77)"])
        except StepError as error:
            parent_last = [
                "INSERT INTO entries VALUES (1, 77)",
                "INSERT INTO accounts VALUES (77, 0)",
            ]
            await tx.step("east.run", parent_last)
            return error.message

    assert "entries_account_fkey" in rig.run(order).value
    assert rig.balances() == [99, 101]


@pytest.mark.postgres_only
def test_a_step_keeps_counting_its_failures_across_lock_waits_and_reruns(rig):
    wait_in_turn = "SELECT pg_advisory_xact_lock(nextval('entries_id_seq') % 2)"

    async def order(tx):
        await tx.step("east.run", [wait_in_turn, "UPDATE accounts SET balance = NULL"])

    rig.east.lock_timeout_ms = 300
    with rig.dialect.transaction(rig.urls[0]) as other:
        other.execute("SELECT pg_advisory_lock(0)")
        assert rig.run(order).code == "E_SERVICE_ERROR"


@pytest.mark.postgres_only
def test_no_step_sees_the_session_of_an_earlier_one(rig):
    dirty = ["SET search_path = ''", "PREPARE mine AS SELECT 1", "SELECT pg_advisory_lock(7)"]

    async def order(tx):
        for _ in range(2):
            await transfer(tx, 1)
            await tx.step("east.run", dirty, prepare_retry=ONCE)

    assert [rig.run(order).code for _ in range(2)] == ["", ""]
    assert sql(rig.urls[0], "SELECT pg_try_advisory_lock(7)")


@pytest.mark.postgres_only
@pytest.mark.parametrize(
    ("named", "of_database", "level"),
    [
        (None, "read%5C%20committed", "serializable"),
        ("READ COMMITTED", "serializable", "read committed"),
    ],
)
def test_the_default_level_of_a_database_does_not_apply(rig, named, of_database, level):
    async def order(tx):
        return await tx.step("east.run", ["SHOW transaction_isolation"])

    rig.east.transaction_isolation = named
    rig.west = rig.points = None
    rig.east.url += f"&options=-cdefault_transaction_isolation%3D{of_database}"
    assert rig.run(order).value == level


def test_queries_read_committed_rows_and_cannot_write(rig):
    def ask(statement):
        return rig.client.query(rig.east.query_run, statement).answer()

    rig.run(transfer, 5)
    with pytest.raises(DefiniteError, match="read-only"):
        ask("DELETE FROM accounts")
    for _ in range(2):
        assert ask("SELECT balance FROM accounts WHERE id = 0") == "95"
        rig.dialect.end_sessions(rig.urls[0])


def test_a_stopped_deployment_keeps_no_connection(rig):
    rig.run(transfer, 1)
    rig.stop()
    until(lambda: rig.dialect.sessions(rig.urls[0]) == 1)


def test_an_outage_of_a_database_is_logged_with_its_end(rig, caplog):
    assert rig.run(transfer, 1).committed
    rig.server.stop()
    try:
        until(lambda: "unreached service=east message=" in caplog.text)
    finally:
        rig.server.start()
    until(lambda: "east reached service=east" in caplog.text)


def test_a_deployment_starts_and_recovers_while_a_server_is_down(rig):
    rig.server.stop()
    try:
        client = rig.client
    finally:
        rig.server.start()
    assert client.query(rig.east.query_run, "SELECT 1").answer() == "1"
    assert rig.run(transfer, 1).value == [101, 99]


@pytest.mark.parametrize("statement", ["SELECT 1", "DEALLOCATE ALL"])
@pytest.mark.postgres_only
def test_the_plans_are_renewed_and_survive_a_handler(rig, monkeypatch, statement):
    async def order(tx):
        return await tx.step("east.run", [statement, "SELECT pg_backend_pid()"])

    monkeypatch.setattr("raytx.actors.runtime.databases.postgres.connection.PLAN_USES_MAX", 2)
    rig.east.connections_max = 1
    outcomes = [rig.run(order) for _ in range(4)]
    assert [one.code for one in outcomes] == [""] * 4
    assert len({one.value for one in outcomes}) == 1


@pytest.mark.postgres_only
def test_a_flow_fails_if_a_step_fires_the_triggers_of_another_tenant(rig):
    async def order(tx):
        for tenant, last in (("a", "SELECT 1"), ("b", "SET CONSTRAINTS note IMMEDIATE")):
            write = [f"SET LOCAL my.tenant = {tenant}", "INSERT INTO bookings DEFAULT VALUES"]
            await tx.step("east.run", [*write, last, "SELECT 'done'"])

    sql(
        rig.urls[0],
        """CREATE TABLE bookings (); CREATE TABLE tenants (name text);
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO tenants VALUES (current_setting('my.tenant')); RETURN NULL;
        END $$;
        CREATE CONSTRAINT TRIGGER note AFTER INSERT ON bookings INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION note()""",
    )
    outcome = rig.run(order)
    assert outcome.code == "E_SERVICE_DEFINITION"
    assert "would run for the rows of an earlier step" in outcome.message
    assert sql(rig.urls[0], "SELECT count(*) FROM tenants") == 0
