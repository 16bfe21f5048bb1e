"""Transactions, compensations and handlers leave lines that lead from one to the other."""

import json
import os
import stat
from datetime import datetime

import psycopg
import pytest

from app_folders import in_own_folder
from integration.shop import open_shop, order
from integration.user_programs import run
from polling import WAIT_S, until
from raytx import FaultSettings, Settings
from raytx.actors.runtime import service_traffic
from raytx.storage.engines import place_at
from raytx.telemetry import traffic_log

pytestmark = pytest.mark.gate_on_postgres

APP = "integration.talkative_app:app"
SHOPS = ["raytx.actors.shop:app", "raytx.actors.shop.saga:app"]
CUSTOMERS = ("regular", "latecomer")
DRIVER = f"""
import json, sys
from raytx import connect

with connect(sys.argv[1], app="{APP}", in_process=sys.argv[2] == "True") as client:
    orders = [("book", customer) for customer in {CUSTOMERS}] + [("reward", "regular")]
    handles = [client.submit(*order, key=f"secret-key-{{order}}") for order in orders]
    print(json.dumps([handle.outcome().transaction for handle in handles]))
    with open("dashboard.txt", "w") as shown:
        for status in client.deployment.statuses() if sys.argv[2] == "False" else ():
            shown.write(open(f"/proc/{{status['pid']}}/fd/2").read())
"""


def lines_in(data, event):
    files = (place_at(data).path / "logs").glob("*.jsonl")
    lines = (json.loads(line) for file in files for line in file.read_text().splitlines())
    return [line for line in lines if line["event"] == event]


def ended(data, transaction):
    (line,) = [line for line in lines_in(data, "ended") if line["transaction"] == transaction]
    return line


def undone(data, transaction):
    lines = lines_in(data, "rolled_back")
    return {(one["service"], one["step"]) for one in lines if one["transaction"] == transaction}


@pytest.mark.parametrize("app", SHOPS)
def test_the_shop_logs_its_orders_and_only_the_compensations_that_ran(tmp_path, app):
    shop = open_shop(tmp_path, Settings(), app=app, in_process=True)
    paid = shop.client.submit("place_order", order()).outcome(WAIT_S)
    unpaid = shop.client.submit("place_order", order(account="nobody")).outcome(WAIT_S)
    shop.close()

    line = ended(tmp_path, paid.transaction)
    assert datetime.fromisoformat(line.pop("time"))
    assert 0 <= line.pop("duration_ms") < WAIT_S * 1_000
    assert line == {
        "level": "INFO",
        "role": "shard-0",
        "pid": os.getpid(),
        "event": "ended",
        "service": "",
        "step": "",
        "attempt": 0,
        "code": "",
        "transaction": paid.transaction,
        "flow": "place_order",
        "status": "COMMITTED",
        "steps": {
            "inventory/reserve": "committed",
            "payment/authorize": "committed",
            "shipping/ship": "committed",
            "notification/notify": "performed",
        },
    }
    line = ended(tmp_path, unpaid.transaction)
    assert (line["status"], line["code"]) == ("ABORTED", "UNKNOWN_ACCOUNT")
    assert line["steps"] == {"inventory/reserve": "rolled_back", "payment/authorize": "refused"}
    assert undone(tmp_path, unpaid.transaction) == {("inventory", "reserve")}
    assert not undone(tmp_path, paid.transaction)
    assert {stat.S_IMODE(path.stat().st_mode) for path in tmp_path.glob("logs/*")} == {0o600}


@pytest.mark.parametrize("in_process", [True, pytest.param(False, marks=pytest.mark.needs_ray)])
def test_every_kind_of_step_and_handler_is_named(postgres, tmp_path, monkeypatch, in_process):
    database = f"talkative_{in_process}".lower()
    postgres.sql(f"CREATE DATABASE {database}")
    url = postgres.url_of(database)
    monkeypatch.setenv("RAYTX_TALKATIVE_URL", url)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    in_own_folder(APP, tmp_path, monkeypatch)
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE visits (customer text)")
    data = url if in_process else str(tmp_path / "data")
    folder = tmp_path / "app"
    redirect = "import sys; sys.stderr = open('stderr.txt', 'w', 1)"
    (printed,) = run(folder, "-c", redirect + DRIVER, data, str(in_process))
    booked, full, rewarded = json.loads(printed)

    assert ended(data, booked)["steps"] == {
        "cards/rate": "queried",
        "cards/charge": "committed",
        "store/note": "committed",
        "store/count_[redacted]": "committed",
        "seats/hold": "committed",
        "store/upgrade": "refused",
        "store/record": "committed",
        "cards/pay": "performed",
    }
    assert ended(data, full)["steps"] == {
        "cards/rate": "queried",
        "cards/charge": "rolled_back",
        "store/note": "rolled_back",
        "store/count_[redacted]": "not_undone",
        "seats/hold": "refused",
    }
    assert ended(data, rewarded)["steps"] == {"cards/pay": "performed", "points/earn": "committed"}
    assert undone(data, full) == {("cards", "charge"), ("store", "note")}
    files = (place_at(data).path / "logs").glob("traffic.*")
    written = "".join(file.read_text() for file in files)
    assert not [word for word in (*CUSTOMERS, "receipt", "secret-key") if word in written]

    shown = (folder / ("stderr.txt" if in_process else "dashboard.txt")).read_text()
    fields = ("message", "transaction", "service", "step")
    logged = [tuple(line[name] for name in fields) for line in lines_in(data, "log")]
    for handler, transaction, service, step in [
        ("prepare_charge", booked, "cards", "charge"),
        ("commit_charge", booked, "cards", "charge"),
        ("rollback_charge", full, "cards", "charge"),
        ("prepare_hold", full, "seats", "hold"),
        ("transact_record", booked, "store", "record"),
        ("transact_earn", rewarded, "points", "earn"),
    ]:
        assert (f"loguru in {handler}", transaction, service, step) in logged
        words = f"transaction={transaction} service={service} step={step}"
        assert f"logging in {handler} {words}\n" in shown
    if not in_process:
        assert f"shard-0 ended transaction={full} flow=book status=ABORTED code=FULL" in shown
        assert f"cards rolled_back transaction={full} service=cards step=charge" in shown


def test_a_key_that_is_cancelled_before_its_submit_leaves_a_line(tmp_path):
    shop = open_shop(tmp_path, Settings(), in_process=True)
    cancelled = shop.client.cancel(key="early").outcome(WAIT_S)
    shop.close()
    line = ended(tmp_path, cancelled.transaction)
    assert (line["status"], line["code"], line["steps"]) == ("ABORTED", "E_CANCELLED", {})


def test_a_crash_loses_no_line(tmp_path):
    slow = Settings(faults={"shipping": FaultSettings(latency_ms=20)})
    shop = open_shop(tmp_path, slow, in_process=True)
    handles = [shop.client.submit("place_order", order()) for _ in range(60)]
    handles[0].outcome(WAIT_S)
    shop.deployment.crash("shard-0")
    transactions = {handle.outcome(WAIT_S).transaction for handle in handles}
    shop.audit()
    shop.close()
    assert transactions <= {line["transaction"] for line in lines_in(tmp_path, "ended")}


def test_a_busy_service_writes_summaries_that_add_up(tmp_path, monkeypatch):
    monkeypatch.setattr(service_traffic, "SUMMARY_S", 0.01)
    shop = open_shop(tmp_path, Settings(), in_process=True)
    for account in ("13047", "nobody") * 5:
        shop.client.submit("place_order", order(account=account)).outcome(WAIT_S)

    def total(name):
        lines = lines_in(tmp_path, "busy")
        return sum(line.get(name, 0) for line in lines if line["service"] == "payment")

    # The opening of the books is the sixth commit.
    until(lambda: [total(name) for name in ("prepares", "commits", "refusals")] == [6, 6, 5])
    shop.close()


def test_the_files_stay_bounded_and_apart_from_the_other_events(tmp_path, monkeypatch):
    monkeypatch.setattr(traffic_log, "FILE_BYTES_MAX", 2_000)
    shop = open_shop(tmp_path, Settings(), in_process=True)
    for _ in range(30):
        last = shop.client.submit("place_order", order()).outcome(WAIT_S)
    shop.close()
    files = list(tmp_path.glob("logs/traffic.shard-0-*"))
    assert 1 <= len(files) <= 2
    assert max(file.stat().st_size for file in files) < 3_000
    assert ended(tmp_path, last.transaction)
    assert not any(last.transaction in one.read_text() for one in tmp_path.glob("logs/in-process*"))


def test_a_higher_level_leaves_the_lines_out(tmp_path):
    open_shop(tmp_path, Settings(log_level="WARNING"), in_process=True).close()
    assert not list(tmp_path.glob("logs/traffic.*"))
