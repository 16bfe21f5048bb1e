"""One locked row, bad value, slow query or slow callback does not hurt the rest."""

import asyncio
import threading
from contextlib import ExitStack

import psycopg
import pytest
from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncSession

from databases.banks import Bank, sql, transfer
from polling import WAIT_S, until
from raytx import DefiniteError, StepError
from raytx.app_code import cpu_limit
from raytx.deploy.databases.open_votes import await_callbacks, live_reports
from raytx.lending.loan import LOAN
from raytx.storage.engines import place_at

pytestmark = pytest.mark.each_dialect


async def deposit(tx, account):
    return await tx.step("east.add", (account, 1))


def test_the_orders_for_a_locked_row_leave_connections_to_the_others(rig):
    rig.east.connections_max = 3
    rig.east.lock_timeout_ms = 0
    rig.east.statement_timeout_ms = 0
    with rig.dialect.transaction(rig.urls[0]) as other:
        other.execute("SELECT 1 FROM accounts WHERE id = 0 FOR UPDATE")
        blocked = [rig.submit(deposit, 0) for _ in range(6)]
        until(lambda: rig.east.calls >= 3)
        assert rig.run(deposit, 1).value == 101
    assert sorted(handle.outcome(WAIT_S).value for handle in blocked) == list(range(101, 107))


@pytest.mark.postgres_only
def test_a_flow_can_catch_an_error_that_cannot_pass(rig):
    async def order(tx):
        try:
            await tx.step("east.run", ["SELECT 1 / 0"])
        except StepError as error:
            return [error.code, *await transfer(tx, 1)]

    assert rig.run(order).value == ["E_SERVICE_ERROR", 101, 99]


@pytest.mark.postgres_only
def test_a_timeout_says_why_the_flow_kept_running_again(rig):
    async def order(tx):
        await deposit(tx, 0)
        await tx.step("east.run", ["DO $$ BEGIN RAISE 'crowded' USING ERRCODE = '40001'; END $$"])

    def after_a_rerun():
        rig.east.calls = 0
        outcome = rig.run(order, deadline_ms=next(deadlines))
        return rig.east.calls > 1 and outcome.message

    deadlines = (500 << power for power in range(8))
    assert "crowded" in until(after_a_rerun)


@pytest.mark.postgres_only
def test_queries_run_side_by_side_up_to_their_limit(rig):
    class Reports(Bank):
        queries_max = 2

        def query_meet(self, db: psycopg.Connection, request: int) -> int:
            pair.wait(WAIT_S)
            return db.info.backend_pid

    rig.east = Reports("east", rig.urls[0])
    pair = threading.Barrier(2)
    handles = [rig.client.query(rig.east.query_meet, number) for number in range(2)]
    assert len({handle.answer() for handle in handles}) == 2
    handles = [rig.client.query(rig.east.query_run, "SELECT pg_backend_pid()") for _ in range(20)]
    assert len({handle.answer() for handle in handles}) <= 2
    assert rig.client.query(rig.east.query_run, "SHOW statement_timeout").answer() == "1min"


@pytest.mark.postgres_only
def test_a_running_callback_locks_nothing_and_is_waited_for(rig):
    class Mailer(Bank):
        def transact_add(self, db, request: tuple[int, int]) -> None:
            LOAN.get().callbacks.extend([begun.set, lambda: may_end.wait(WAIT_S), ended.set])

    begun, may_end, ended = (threading.Event() for _ in range(3))
    rig.east = Mailer("east", rig.urls[0])
    rig.submit(deposit, 0)
    assert begun.wait(WAIT_S)
    record = place_at(rig.data).record()
    report = live_reports(record)["east"]
    assert report.prepared == 0
    assert report.votes == []
    assert report.callbacks == 1
    await_callbacks(record, may_end.set)
    assert ended.is_set()


def test_several_locked_rows_leave_a_connection_too(rig):
    rig.east.connections_max = 4
    rig.east.lock_timeout_ms = 0
    rig.east.statement_timeout_ms = 0
    sql(rig.urls[0], "INSERT INTO accounts SELECT id + 1000, 0 FROM accounts WHERE id < 4")
    with ExitStack() as holders:
        for account in range(1000, 1004):
            other = holders.enter_context(rig.dialect.transaction(rig.urls[0]))
            other.execute("SELECT 1 FROM accounts WHERE id = %s FOR UPDATE", [account])
        blocked = [rig.submit(deposit, account) for account in range(1000, 1004)]
        until(lambda: rig.east.calls >= 4)
        assert rig.run(deposit, 1).value == 101
    assert [handle.outcome(WAIT_S).value for handle in blocked] == [1] * 4


@pytest.mark.parametrize("way", ["spin", "poll"])
@pytest.mark.postgres_only
def test_an_endless_async_query_is_stopped(rig, monkeypatch, way):
    class Reports(Bank):
        queries_max = 1

        async def query_loop(self, db: AsyncSession, request: str) -> int:
            while request and not is_over:
                if request == "poll":
                    await asyncio.sleep(0.01)
            return await db.scalar(select(1))

    rig.east = Reports("east", rig.urls[0])
    is_over = False
    assert rig.client.query(rig.east.query_loop, "").answer() == 1
    try:
        with monkeypatch.context() as patch:
            patch.setattr(cpu_limit, "WAIT_S_MAX", 0.3)
            with pytest.raises(DefiniteError, match="took longer"):
                rig.client.query(rig.east.query_loop, way).answer()
        assert rig.client.query(rig.east.query_loop, "").answer() == 1
    finally:
        is_over = True
