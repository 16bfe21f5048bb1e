"""Orders that send a generated id to a provider survive deadlocks and kills.

For a long run, set RERUN_ORDERS=1000 and RERUN_KILLS=4.
"""

import os
import signal
import subprocess
import sys
import time

import psycopg
import pytest

from databases import checkout_under_kills as program
from databases.banks import PATIENCE_S, Script, new_database, sql
from polling import until

ORDERS, KILLS = int(os.environ.get("RERUN_ORDERS", "24")), int(os.environ.get("RERUN_KILLS", "1"))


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
def test_a_row_that_another_program_has_locked_does_not_use_up_the_replacements(rig, key):
    async def order(tx):
        number = await tx.step("east.run", ["INSERT INTO entries DEFAULT VALUES RETURNING id"])
        await tx.step("cards.charge", number)
        await tx.step("east.add", (0, 5))

    async def parent(tx):
        tx.start("run", Script(name="order"), key="child")

    times = []
    rig.functions["order"], rig.east.lock_timeout_ms = order, 400
    rig.cards.during = lambda: times.append(time.monotonic())
    with psycopg.connect(rig.urls[0]) as other:
        other.execute("SELECT FROM accounts WHERE id = 0 FOR UPDATE")
        rig.submit(order if key == "order" else parent, key="order")
        until(lambda: times[10:] or (times[2:] and times[-1] - times[-2] >= 2))
        assert len(times) <= 10
    assert rig.client.lookup(key=key).applied().answer(PATIENCE_S).committed
    calls = [call.split()[0] for call in set(rig.cards.calls)]
    assert (calls.count("commit"), calls.count("prepare") - calls.count("rollback")) == (1, 1)
