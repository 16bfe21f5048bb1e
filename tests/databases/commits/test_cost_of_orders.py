"""An order in the usual set-up does no needless work, and the savings weaken nothing."""

import pytest

from databases.banks import ONCE, sql
from polling import until
from raytx.actors.runtime.databases.lanes.lane import DatabaseLane
from raytx.orchestrator.transaction_log.store import LogStore

pytestmark = pytest.mark.postgres_only
PLANS = "SELECT count(*) FROM pg_prepared_statements WHERE generic_plans + custom_plans > 0"


def spy_on(monkeypatch, owner, name, note):
    real = getattr(owner, name)

    def method(self, first, *others):
        note(first)
        return real(self, first, *others)

    monkeypatch.setattr(owner, name, method)


@pytest.fixture
def shop(rig):
    rig.east.commits_last = True
    rig.east.connections_max = 1
    return rig


async def pay_and_add(tx):
    await tx.step("cards.charge", "visa")
    return await tx.step("east.add", (0, 1))


def running(*statements):
    async def order(tx):
        return await tx.step("east.run", list(statements), prepare_retry=ONCE)

    return order


def test_the_first_stage_shares_its_write_with_begun(shop, monkeypatch):
    writes = []

    def note(requests):
        writes.append([type(one.record).__name__ for each in requests for one in each.records])

    spy_on(monkeypatch, LogStore, "append", note)
    assert shop.run(pay_and_add).value == 101
    assert writes[:2] == [["Begun", "Staged"], ["Decided"]]


def test_a_repeated_key_calls_no_provider_and_runs_no_sql(shop):
    assert shop.run(pay_and_add, key="same").value == 101
    shop.stop()
    assert shop.run(pay_and_add, key="same").value == 101
    assert shop.cards.calls == ["prepare visa", "commit visa"]
    assert shop.east.calls == 1


def test_a_committed_connection_is_freed_without_a_job(shop, monkeypatch):
    jobs = []
    spy_on(monkeypatch, DatabaseLane, "do", lambda job: jobs.append(type(job).__name__))
    assert [shop.run(pay_and_add).value for _ in range(2)] == [101, 102]
    assert "Finish" not in jobs
    assert shop.run(running("SELECT 1 / 0")).code
    until(lambda: "Finish" in jobs)


def test_a_planned_seal_leaves_nothing_of_a_handler_in_the_session(shop):
    leave = "SELECT pg_advisory_lock(7)", "PREPARE mine AS SELECT 1", "SELECT 1"
    assert [shop.run(running(*leave)).code for _ in range(2)] == ["", ""]
    assert shop.run(running(PLANS)).value == "3"
    assert sql(shop.urls[0], "SELECT pg_try_advisory_lock(7)")


def test_a_stored_function_may_drop_all_prepared_statements(shop):
    body = "BEGIN EXECUTE 'DEALLOCATE ALL'; END"
    sql(shop.urls[0], f"CREATE FUNCTION tidy() RETURNS void LANGUAGE plpgsql AS $${body}$$")
    order = running("SELECT tidy()", "SELECT pg_backend_pid()")
    outcomes = [shop.run(order) for _ in range(3)]
    assert [one.code for one in outcomes] == [""] * 3
    assert len({one.value for one in outcomes}) == 1


@pytest.mark.parametrize("commits_last", [True, False])
def test_a_handler_that_drops_them_unseen_costs_one_rerun(shop, commits_last):
    shop.east.commits_last = commits_last
    order = running(
        "DO $$ BEGIN EXECUTE 'DEALL' || 'OCATE ALL'; END $$",
        "UPDATE accounts SET balance = balance + 1 WHERE id = 0",
        "SELECT nextval('runs')",
    )
    sql(shop.urls[0], "CREATE SEQUENCE runs")
    assert [shop.run(order).value for _ in range(3)] == ["2", "3", "4"]
    assert shop.balances()[0] == 103
