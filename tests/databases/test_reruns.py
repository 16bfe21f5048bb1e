"""Orders that send a generated id to a provider survive deadlocks and kills.

For a long run, set RERUN_ORDERS=1000 and RERUN_KILLS=4.
"""

import os
import signal
import subprocess
import sys

from databases import checkout_under_kills as program
from databases.banks import new_database, sql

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
