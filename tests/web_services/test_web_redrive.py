"""Two operators redrive a backlog on Ray and PostgreSQL, during redeliveries and kills.

`RAYTX_REDRIVE_ORDERS=2000 pytest -s tests/web_services/test_web_redrive.py` is a long run.
"""

import json
import os
import random
import signal
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from app_folders import in_own_folder
from child_processes import ChildProcess
from databases.banks import new_database, sql
from forked_commands import run_command
from polling import WAIT_S, until
from raytx import Operator, TransactionQuery, connect
from signals import send_signal

ORDERS = int(os.environ.get("RAYTX_REDRIVE_ORDERS", "120"))
APP = "web_services.refusing_shop:app"
VICTIMS = ("shard-0", "log", "service-east", "service-cards", "shard-1")
PATIENCE_S = WAIT_S + ORDERS // 4


@pytest.fixture
def cards(rig, server, monkeypatch) -> str:
    """The URL of the provider's books."""
    url = new_database(server, "SELECT 1")
    monkeypatch.setenv("CARDS_URL", url)
    monkeypatch.setenv("EAST_URL", make_conninfo(rig.urls[0], user="finisher"))
    monkeypatch.setenv("EAST_SITE", rig.site.url)
    monkeypatch.delitem(sys.modules, "web_services.refusing_shop", raising=False)
    from web_services import refusing_shop  # noqa: PLC0415 - it reads these variables

    sql(url, refusing_shop.SCHEMA)
    return url


def command(data: str, *arguments: str, **pipes) -> ChildProcess:
    line = [Path(sys.executable).with_name("raytx"), *arguments, "--data", data, "--json"]
    return ChildProcess(line, stdout=subprocess.PIPE, text=True, **pipes)


def raytx(data: str, *arguments: str) -> dict:
    return json.loads(run_command(*arguments, "--data", data, "--json").stdout)


def result_of(process: ChildProcess) -> dict:
    with process:
        return json.loads(process.communicate(timeout=PATIENCE_S)[0])


@pytest.fixture
def client(cards, postgres_url, tmp_path, monkeypatch):
    in_own_folder(APP, tmp_path, monkeypatch)
    try:
        raytx(postgres_url, "up", "--app", APP, "--shards", "2", "--no-dashboard")
        with connect(postgres_url, start=False) as found:
            yield found
    finally:
        raytx(postgres_url, "down")


def confirmed_at_once(data: str, *names: str) -> list[ChildProcess]:
    """Let each operator select the orders, and then have all of them answer the question."""
    arguments = "redrive", "--flow", "place", "--code", "BELOW_MINIMUM", "--timeout", "120"
    pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE}
    operators = [command(data, *arguments, "--who", name, **pipes) for name in names]
    for operator in operators:
        assert any("commit later" in line for line in operator.stderr)
    for operator in operators:
        print("y", file=operator.stdin, flush=True)
    return operators


def deliver(client, numbers) -> None:
    handles = [client.start("place", {"number": one}, key=f"order-{one}") for one in numbers]
    for handle in handles:
        handle.answer(PATIENCE_S)


def has_open_orders(client) -> bool:
    return bool(client.transactions(TransactionQuery(state="open", limit=1)).answer())


def kill(client, name: str) -> None:
    def pid() -> int | None:
        statuses = client.deployment.statuses()
        return next((s["pid"] for s in statuses if (s["name"], s["state"]) == (name, "serving")), 0)

    victim = until(pid)
    with suppress(ProcessLookupError):
        send_signal(victim, signal.SIGKILL)


@pytest.mark.needs_ray
def test_each_order_is_captured_once_and_cancelled_ones_stay_aborted(
    client, cards, rig, postgres_url
) -> None:
    deliver(client, range(ORDERS))
    until(lambda: not has_open_orders(client), timeout_s=PATIENCE_S)
    withdrawn = range(0, ORDERS, 20)
    racing = range(7, ORDERS, 20)
    for number in withdrawn:
        assert client.cancel(key=f"order-{number}").outcome(PATIENCE_S).code == "BELOW_MINIMUM"
    sql(cards, "UPDATE rule SET minimum = 0")
    is_over = threading.Event()

    def redeliver() -> int:
        rounds = 0
        while not is_over.wait(0.05):
            deliver(client, random.Random(rounds).sample(range(ORDERS), 20))
            rounds += 1
        return 20 * rounds

    def captured() -> int:
        return sql(cards, "SELECT count(*) FROM charges WHERE state = 'captured'")

    with ThreadPoolExecutor(3) as pool:
        try:
            redeliveries = pool.submit(redeliver)
            operators = confirmed_at_once(postgres_url, "ann", "bob")
            results = [pool.submit(result_of, operator) for operator in operators]
            until(lambda: Operator(client).acts(limit=1))
            cancels = {one: client.cancel(key=f"order-{one}") for one in reversed(racing)}
            kills = []
            for place, name in enumerate(VICTIMS):
                until(lambda place=place: captured() >= place * ORDERS // 8, timeout_s=PATIENCE_S)
                kill(client, name)
                kills.append(f"{name} at {captured()}")
            counts = [result.result()["counts"] for result in results]
            stopped = {one for one, end in cancels.items() if not end.outcome(PATIENCE_S).committed}
            until(lambda: not has_open_orders(client), timeout_s=PATIENCE_S)
        finally:
            is_over.set()

    wanted = set(range(ORDERS)) - {*withdrawn, *stopped}
    with psycopg.connect(cards) as db:
        charges = db.execute("SELECT state, number FROM charges").fetchall()
    states = Counter(state for state, _ in charges)
    handles = [client.lookup(key=f"order-{number}") for number in range(ORDERS)]
    committed = {one for one, handle in enumerate(handles) if handle.outcome(PATIENCE_S).committed}
    audit = raytx(postgres_url, "audit")
    report = {
        "cancelled": f"{len(withdrawn)} before, and {len(stopped)} of {len(racing)} during",
        "operators": counts,
        "redrives by": Counter(one.act.who for one in Operator(client).acts(limit=-1)),
        "redeliveries": redeliveries.result(),
        "kills": kills,
        "provider": states,
        "committed": len(committed),
        "audit": audit["ok"],
    }
    print(json.dumps(report, indent=2))  # noqa: T201 - for a long run
    assert all("unknown" not in found for found in counts)
    assert sorted(number for state, number in charges if state == "captured") == sorted(wanted)
    assert committed == wanted
    assert states["held"] == 0
    assert sql(rig.urls[0], "SELECT sum(balance - 100) FROM accounts") == len(wanted)
    assert (audit["ok"], rig.prepared()) == (True, [0, 0]), audit["examples"]
