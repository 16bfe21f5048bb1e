"""Stops, crashes, restores, purges and erasures of a deployment with web services."""

import asyncio
import threading
from contextlib import closing, contextmanager
from dataclasses import replace

import pytest
from psycopg.conninfo import conninfo_to_dict

from databases.banks import sql, transfer
from polling import WAIT_S, until
from raytx import Settings
from raytx.actors.runtime.databases.postgres.connection import DatabaseConnection
from raytx.actors.runtime.steps.ledger import Retention
from raytx.wire.ids import began_ms_of

ROWS = "SELECT array(SELECT txn FROM raytx_receipts ORDER BY txn)"


@contextmanager
def unsealed(rig):
    """Keep a flow in a slow step, after it has written to the east bank."""

    async def slow(tx):
        await tx.step("east.add", (0, -10))
        await tx.step("cards.charge", "card")

    async def charge(*_):
        has_called.set()
        await asyncio.Event().wait()

    has_called = threading.Event()
    with pytest.MonkeyPatch.context() as patch:
        operation = rig.cards.bound["charge"]
        patch.setitem(rig.cards._bound, "charge", replace(operation, run=charge))
        handle = rig.submit(slow, key="order")
        assert has_called.wait(WAIT_S)
        rig.client.abandon(handle)
        assert rig.prepared() == [1, 0]
        yield


def test_a_stop_rolls_back_the_unsealed_writes(rig, ops, caplog, monkeypatch):
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    with unsealed(rig):
        (report,) = (
            one["database"] for one in rig.client.deployment.statuses() if one["role"] == "east"
        )
        assert report["open"] + report["prepared"] == 1
        rig.stop()
    assert rig.prepared() == [0, 0]
    assert "votes_left" not in caplog.text
    assert rig.client
    until(lambda: ops.stored().ended_ms)
    assert rig.balances() == [90, 100]
    assert ops.violations() == []


def test_settle_frees_the_rows_of_a_killed_deployment_without_the_app(rig, ops):
    with unsealed(rig):
        ops.kill()
    assert rig.prepared() == [1, 0]
    assert [vote["fate"] for vote in ops.command("settle")["votes"]] == ["roll back"]
    assert rig.prepared() == [0, 0]
    assert rig.balances() == [100, 100]
    assert len(rig.site.envelopes) == 1


def test_a_restart_runs_an_unsealed_flow_again(rig, ops):
    with unsealed(rig):
        ops.kill()
    assert rig.client
    until(lambda: ops.stored().ended_ms)
    assert rig.prepared() == [0, 0]
    assert rig.balances() == [90, 100]
    assert ops.violations() == []


def lose_order(rig, ops):
    assert rig.client
    ops.back_up()
    assert rig.run(transfer, 10, key="order").value == [110, 90]
    ops.restore()


def test_after_a_restore_an_order_gets_its_old_results_without_a_request(rig, ops):
    lose_order(rig, ops)
    assert rig.run(transfer, 10, key="order").value == [110, 90]
    assert len(rig.site.envelopes) == 1
    assert rig.balances() == [90, 110]
    assert ops.violations() == []


def test_an_order_whose_answers_are_missing_is_parked(rig, ops):
    lose_order(rig, ops)
    sql(rig.urls[1], "DELETE FROM raytx_receipts WHERE execution = 0")
    handle = rig.submit(transfer, 10, key="order")
    assert "answers that it no longer has" in ops.await_parking().message
    rig.client.abandon(handle)
    assert rig.balances() == [90, 110]


def test_answers_are_purged_after_their_receipt(rig):
    exempt, _, newest = (rig.run(transfer, 1).transaction for _ in range(3))
    store = sql(rig.urls[0], "SELECT store FROM raytx_receipts")
    with closing(DatabaseConnection(conninfo_to_dict(rig.east.url), store)) as connection:
        for rows in (5, 4, 4):
            connection.purge(Retention(began_ms_of(newest) + 600_000, frozenset([exempt])), [])
            assert len(sql(rig.urls[0], ROWS)) == rows
    assert [txn.partition(":")[0] for txn in sql(rig.urls[0], ROWS)] == [exempt] * 2 + [newest] * 2


def test_an_expired_key_can_be_used_again(rig, monkeypatch, ops):
    lose_order(rig, ops)
    monkeypatch.setattr("raytx.wire.receipt_names.LostPeriod.proves", lambda *_: False)
    assert rig.run(transfer, 10, key="order").value == [120, 80]


def test_receipts_are_found_whatever_the_search_path_of_the_app(rig):
    sql(rig.urls[0], "CREATE SCHEMA finisher AUTHORIZATION finisher")
    assert rig.run(transfer, 1).committed
    assert sql(rig.urls[0], "SELECT count(*) FROM finisher.raytx_receipts") == 2


def test_an_erasure_takes_the_requests_out_of_the_timeline(rig, ops):
    transaction = rig.run(transfer, 1, key="order").transaction
    until(lambda: ops.stored().ended_ms)
    assert "/accounts/0" in str(ops.command("show", transaction))
    ops.command("forget", transaction, "--yes", as_json=False)
    assert "/accounts/0" not in str(ops.command("show", transaction))


def test_a_trace_continues_into_the_app(rig):
    trace = "4bf92f3577b34da6a3ce929d0e0e4736"
    rig.settings = Settings(tracing="web_services.web_banks:tracer_provider")
    assert rig.run(transfer, 1, traceparent=f"00-{trace}-00f067aa0ba902b7-01").committed
    assert rig.site.seen[0][1]["Traceparent"].startswith(f"00-{trace}-")


def test_a_backup_starts_while_the_web_app_is_idle(rig, ops):
    assert rig.run(transfer, 1).committed
    ops.back_up()
    ops.restore()
    assert rig.client
