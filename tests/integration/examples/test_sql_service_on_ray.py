"""The example of docs/reference/other-styles.md on Ray: as shown, and killed under load."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from integration.shop import running
from polling import WAIT_S
from raytx import FaultSettings, Settings, SqlService
from raytx.admin.audit.auditor import audit
from raytx.orchestrator.transaction_log.reader import wait_until_finished
from raytx.storage.engines import place_at
from signals import send_signal
from sql_example import FILES, PAGE, own_tables

ORDERS = 400
# A trigger that records the database transaction of every change.
TRIGGER = """
CREATE TABLE changes (transaction xid8 DEFAULT pg_current_xact_id());
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN INSERT INTO changes DEFAULT VALUES; RETURN NULL; END $$;
CREATE TRIGGER note AFTER UPDATE ON stock FOR EACH ROW EXECUTE FUNCTION note()"""


def python(*arguments: str) -> str:
    ended = subprocess.run(
        [sys.executable, *arguments], capture_output=True, text=True, timeout=WAIT_S, check=False
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


@pytest.mark.needs_ray
def test_the_sql_example_survives_a_kill_under_load(head, postgres_url, tmp_path, monkeypatch):
    (tmp_path / "sell.py").write_text(FILES["sell.py"])
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    monkeypatch.chdir(tmp_path)
    settings = Settings(
        tracing="integration.traced_to_files:provider",
        faults={"stock": FaultSettings(transient=0.02)},
    )
    with (
        own_tables(postgres_url, FILES["stock.sql"] + TRIGGER) as (data, other),
        running(data, "warehouse:app", settings) as client,
    ):
        kill_under_load(client, other)
        monkeypatch.setenv("RAYTX_DATA", data)
        assert f"$ python sell.py\n{python('sell.py')}```" in PAGE
        load = "-m raytx.cli.main load --workload warehouse:sale --orders 50"
        assert "not checked: replay of stock: its state is in tables" in python(*load.split())


def kill_under_load(client, other) -> None:
    deployment = client.deployment
    (pid,) = [one["pid"] for one in deployment.statuses() if one["role"] == "stock"]
    line = {"sku": "screw", "quantity": 1}
    handles = [client.submit("sale", line, deadline_ms=600_000) for _ in range(ORDERS)]
    handles[0].outcome(WAIT_S)
    send_signal(pid, signal.SIGKILL)
    assert audit(deployment.data_dir, deployment.app).ok
    assert all(handle.outcome(WAIT_S).committed for handle in handles)
    wait_until_finished(place_at(deployment.data_dir), WAIT_S)
    report = audit(deployment.data_dir, deployment.app)
    assert report.ok is True
    assert report.committed == ORDERS
    assert report.totals == {"held": 0}
    level = client.query("stock", "level", {"sku": "screw"}).answer()
    assert level == {"available": 1_000_000 - ORDERS}
    sizes = [size for (size,) in other.execute("SELECT count(*) FROM changes GROUP BY transaction")]
    assert sum(sizes) == 2 * ORDERS
    assert max(sizes) <= SqlService.batch_max
