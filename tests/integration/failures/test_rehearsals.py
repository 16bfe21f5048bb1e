"""Simulated faults that are switched while the deployment runs, on Ray and in one process."""

import json
import logging
import signal
import subprocess
from contextlib import contextmanager
from functools import partial

import pytest
import ray
from pydantic import RootModel

from child_processes import ChildProcess
from databases.banks import new_database, sql
from integration.load_command import COMMAND, raytx
from integration.shop import APP, order, running
from needs import on_postgres
from polling import WAIT_S, until
from raytx import (
    App,
    DatabaseService,
    DefiniteError,
    FaultSettings,
    Flow,
    IndefiniteError,
    Settings,
    connect,
)
from raytx.storage.engines import place_at
from raytx.wire.statuses import read_statuses
from samples import sample
from signals import send_signal

REHEARSAL = Settings(rehearsal=True)
DECLINE = FaultSettings(decline=1)
SLOW = FaultSettings(latency_ms=600_000)
BOOKS = {
    "stock": [{"sku": "85123A", "quantity": 1_000}],
    "accounts": [{"account": "13047", "amount_minor": 1_000_000}],
}
ONE_PROCESS = "one process"
SERIALIZABLE = "raytx.actors.shop.serializable:app"


def on_ray(*values):
    return pytest.param("Ray", *values, marks=pytest.mark.needs_ray)


@pytest.fixture(params=[on_postgres(ONE_PROCESS), on_ray()])
def start(request, tmp_path):
    """Start a stocked shop, always on the same data: in PostgreSQL, or on Ray in a directory."""
    if request.param == "Ray":
        request.getfixturevalue("head")
        data = tmp_path / "data"
        opening = partial(running, data)
    else:
        data = request.getfixturevalue("postgres_url")

        def opening(app, settings):
            return connect(data, app=app, settings=settings, in_process=True)

    @contextmanager
    def started(settings=None, app=APP):
        with opening(app, settings) as client:
            assert client.submit("open_books", BOOKS, key="books").outcome(WAIT_S).committed
            yield client

    started.data = str(data)
    return started


def code_of_order(client):
    return client.submit("place_order", order()).outcome(WAIT_S).code


def active_faults(client):
    return {one["role"]: one["faults"] for one in client.deployment.statuses() if one.get("faults")}


def with_timed_faults(client):
    statuses = read_statuses(client.deployment.statuses())
    return {report.fault.actor for status in statuses for report in status.timed_faults}


def kill(client, name):
    """Kill an actor, and wait until its successor serves."""

    def status():
        return next(one for one in client.deployment.statuses() if one["name"] == name)

    before = status()["restarts"]
    if client.deployment.record.is_without_ray:
        client.deployment.crash(name)
    else:
        ray.kill(client.actor(name))
    until(lambda: (now := status())["state"] == "serving" and now["restarts"] > before)


def test_switched_faults_outlast_a_kill_but_not_the_start(start):
    with start(Settings(faults={"shipping": DECLINE})) as client:
        assert code_of_order(client) == "SIMULATED_DECLINE"
        client.set_faults("shipping", None)
        client.set_faults("payment", DECLINE)
        kill(client, "service-shipping")
        kill(client, "service-payment")
        assert active_faults(client) == {"payment": {"decline": 1}}
        assert client.submit("place_order", order()).outcome(WAIT_S).service == "payment"
        advice = json.loads(raytx("status", "--json", "--data", start.data).stdout)["advice"]
        assert "payment simulates faults: decline=1" in [one["what"] for one in advice]
    with start(REHEARSAL) as client:
        assert not code_of_order(client)
        client.set_faults("payment", DECLINE)
    with start() as client:
        with pytest.raises(DefiniteError, match=r"E_CONFIG: .* not started for rehearsals"):
            client.set_faults("payment", DECLINE)
        # The service refuses too, whatever a client believes.
        assert client.deployment.ask([("service-payment", "faults", DECLINE.pack())], WAIT_S) == [
            b""
        ]
        with pytest.raises(DefiniteError, match="not started for rehearsals"):
            connect(start.data, settings=Settings(faults={"payment": DECLINE}))
        refused = raytx("load", "--data", start.data, "--fault", "payment.decline=1")
        assert "rehearsal=true" in refused.stderr
        assert not code_of_order(client)


@pytest.mark.parametrize(
    ("start", "app"),
    [
        on_postgres(ONE_PROCESS, APP),
        on_postgres(ONE_PROCESS, SERIALIZABLE),
        on_ray(APP),
        *sample([], long=[on_ray(SERIALIZABLE)]),
    ],
    indirect=["start"],
)
def test_a_simulated_delay_is_named_and_can_keep_an_order_open_for_a_kill(start, app):
    with start(REHEARSAL, app) as client:
        client.set_faults("inventory", SLOW)
        late = client.submit("place_order", order(), deadline_ms=2_000).outcome(WAIT_S)
        assert late.message.endswith("waited for inventory, whose simulated faults delayed it")
        handle = client.submit("place_order", order(), key="open", deadline_ms=WAIT_S * 1_000)
        handle.accepted().answer(WAIT_S)
        kill(client, "shard-0")
        assert not handle.done()
        client.set_faults("inventory", None)
        assert handle.outcome(WAIT_S).committed
    assert "recovered: its shard" in raytx("show", "open", "--data", start.data).stdout
    assert "recovered" not in raytx("show", "books", "--data", start.data).stdout


def test_a_service_that_crashes_at_every_step_can_be_switched_back(start):
    def restarts():
        statuses = client.deployment.statuses()
        return next(one["restarts"] for one in statuses if one["role"] == "shipping")

    with start(REHEARSAL) as client:
        client.set_faults("shipping", FaultSettings(crash_before=1))
        handle = client.submit("place_order", order())
        until(restarts)
        client.set_faults("shipping", None)
        handle.outcome(WAIT_S)
        until(lambda: not code_of_order(client))
        assert not active_faults(client)


@pytest.mark.parametrize(
    "start", [on_postgres(ONE_PROCESS), *sample([], long=[on_ray()])], indirect=True
)
def test_a_second_connect_says_which_settings_do_not_apply(start, caplog):
    settings = Settings(faults={"shipping": DECLINE})
    with start(settings) as client, caplog.at_level(logging.WARNING):
        connect(start.data, settings=settings).close()
        assert "ignores" not in caplog.text
        connect(start.data, settings=Settings(shards=2, rehearsal=True)).close()
        assert "ignores shards=2 (it has 1)." in caplog.text
        client.set_faults("shipping", None)
        with pytest.raises(DefiniteError, match=r"other faults for shipping: .*set_faults"):
            connect(start.data, settings=settings)


@pytest.mark.parametrize("ending", [None, signal.SIGINT, signal.SIGTERM])
def test_a_load_leaves_the_faults_as_it_found_them(postgres_url, ending):
    found = {"payment": {"latency_ms": 1}}
    settings = Settings(faults=found)
    faults = ["--fault", "payment.latency_ms=2", "--fault", "shipping.decline=1"]
    length = ["--duration", str(WAIT_S)] if ending else ["--orders", "20"]
    command = [*COMMAND, "load", "--data", postgres_url, "--concurrency", "1", *faults, *length]
    with (
        connect(postgres_url, app=APP, settings=settings, in_process=True) as client,
        ChildProcess(command, stdout=subprocess.PIPE, text=True) as load,
    ):
        if ending:
            until(lambda: with_timed_faults(client), {"service-payment", "service-shipping"})
            send_signal(load, ending)
        output, _ = load.communicate(timeout=WAIT_S)
        assert bool(load.returncode) == bool(ending)
        assert ending or "SIMULATED_DECLINE" in output
        assert active_faults(client) == found
        assert not with_timed_faults(client)


class Notes(DatabaseService):
    name = "notes"
    transaction_isolation = "READ COMMITTED"
    commits_last = True

    def transact_add(self, db, name: str) -> None:
        db.execute("INSERT INTO notes VALUES (%s)", (name,))


async def note(tx, name):
    await tx.step("notes.add", name.root)


def test_a_database_service_declines_and_delays_its_steps(postgres, postgres_url, monkeypatch):
    url = new_database(postgres, "CREATE TABLE notes (name text)")
    monkeypatch.setenv("RAYTX_NOTES_URL", url)
    flow = Flow(name="note", input=RootModel[str], run=note, services=[Notes()])
    app = App(flow.services, [flow])
    settings = Settings(rehearsal=True, stuck_after_ms=4_000)
    with connect(postgres_url, app=app, settings=settings, in_process=True) as client:
        client.set_faults("notes", DECLINE)
        assert client.submit(flow, "declined").outcome(WAIT_S).code == "SIMULATED_DECLINE"
        client.set_faults("notes", SLOW)
        assert client.submit(flow, "late", deadline_ms=500).outcome(WAIT_S).code == "E_TIMEOUT"
        # The delay ends before the watchdog would stop the deployment.
        assert client.submit(flow, "kept").outcome(WAIT_S).committed
    assert sql(url, "SELECT array_agg(name) FROM notes") == ["kept"]


def test_mistakes_are_refused_with_a_remedy(tmp_path):
    with connect(tmp_path, app=APP, settings=REHEARSAL, in_process=True) as client:
        with pytest.raises(DefiniteError, match="did you mean payment"):
            client.set_faults("payments", DECLINE)
        with pytest.raises(DefiniteError, match=r"such as FaultSettings\(decline=1\); got dict"):
            client.set_faults("payment", {"decline": 1})
        with pytest.raises(DefiniteError, match="runs in one process, so it has no Ray actors"):
            client.actor("payment")
    assert "rehearsal" not in place_at(tmp_path).settings()
    with pytest.raises(IndefiniteError, match="the client is closed"):
        client.set_faults("payment", None)
