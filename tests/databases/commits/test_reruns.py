"""Orders that send a generated id to a provider survive deadlocks and kills.

For a long run, set RERUN_ORDERS=1000 and RERUN_KILLS=4.
"""

import os
import signal
import subprocess
import sys

import psycopg
import pytest

from databases import checkout_under_kills as program
from databases.banks import Script, new_database, sql
from polling import WAIT_S, until

pytestmark = pytest.mark.gate_on_postgres

ORDERS = int(os.environ.get("RERUN_ORDERS", "24"))
KILLS = int(os.environ.get("RERUN_KILLS", "1"))


def test_each_order_commits_with_one_capture_and_no_authorisation_stays_open(server, tmp_path):
    url = new_database(server, program.SCHEMA)

    def run(kill_at: object) -> int:
        command = [sys.executable, program.__file__, str(tmp_path / "data"), str(ORDERS)]
        environment = os.environ | {"RAYTX_ORDERS_URL": url, "KILL_AT": str(kill_at)}
        return subprocess.run(command, env=environment, check=False).returncode

    for kill in range(1, KILLS + 1):
        assert run(ORDERS * kill // (KILLS + 1)) == -signal.SIGKILL
    assert run("inf") == 0
    counts = "SELECT state, count(*) FROM payments GROUP BY state"
    payments = sql(url, f"SELECT json_object_agg(state, count) FROM ({counts}) states")
    assert payments.pop("void") >= KILLS
    assert payments == {"captured": ORDERS}
    paid = "orders JOIN payments ON (key, order_id, state) = (payment, id, 'captured')"
    assert sql(url, f"SELECT count(*) FROM {paid}") == ORDERS
    assert sql(url, "SELECT sum(uses) FROM counters") == 2 * ORDERS


@pytest.mark.parametrize("key", ["order", "child"])
def test_a_row_that_another_program_has_locked_costs_no_further_call(rig, key):
    async def order(tx):
        number = await tx.step("east.run", ["INSERT INTO entries DEFAULT VALUES RETURNING id"])
        await tx.step("cards.charge", number)
        await tx.step("east.add", (0, 5))

    async def parent(tx):
        tx.start("run", Script(name="order"), key="child")

    def wait_began():
        waiting = "SELECT max(query_start) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
        waits.add(sql(rig.urls[0], waiting))
        return len(waits - {None}) > 3

    waits = set()
    rig.functions["order"] = order
    rig.east.lock_timeout_ms = 400
    with psycopg.connect(rig.urls[0]) as other:
        other.execute("SELECT FROM accounts WHERE id = 0 FOR UPDATE")
        rig.submit(order if key == "order" else parent, key="order")
        until(wait_began)
    assert rig.client.lookup(key=key).applied().answer(WAIT_S).committed
    assert sorted(call.split()[0] for call in set(rig.cards.calls)) == ["commit", "prepare"]


@pytest.mark.parametrize("locks_first", [False, True])
def test_another_writer_causes_at_most_five_charges_and_the_outcome_names_the_cures(
    rig, locks_first
):
    async def order(tx):
        if locks_first:
            await tx.step("east.add", (0, 1))
        number = await tx.step("east.run", ["INSERT INTO entries DEFAULT VALUES RETURNING id"])
        await tx.step("cards.charge", number)
        await tx.step("east.add", (0, 5))

    rig.east.transaction_isolation = "SERIALIZABLE"
    unlocked = "SELECT id FROM accounts WHERE id = 0 FOR UPDATE SKIP LOCKED"
    rig.cards.during = lambda: sql(
        rig.urls[0], f"UPDATE accounts SET id = id WHERE id IN ({unlocked})"
    )
    outcome = rig.submit(order).applied().answer(WAIT_S)
    calls = [call.split()[0] for call in set(rig.cards.calls)]
    if locks_first:
        assert outcome.committed is True
        assert calls.count("prepare") == 1
    else:
        assert outcome.code == "E_FINGERPRINT"
        assert calls.count("prepare") == 5
        assert calls.count("rollback") == 5
        assert "'east'" in outcome.message
        assert "lock those rows before the call, or leave generated ids out" in outcome.message
