"""Whole replicas, behind PgBouncer and with TLS. `takeovers_story.py` has the long runs."""

import asyncio
import json
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx2
import pytest

from child_processes import ChildProcess
from containers import needs_containers
from forked_commands import run_command
from polling import WAIT_S, until
from postgres_storage.pgbouncer import pgbouncer
from raytx import connect
from raytx.loadgen.chaos.deploys import MODULE
from raytx.loadgen.chaos.fault_plan import FaultKind
from raytx.loadgen.chaos.replica_set import ReplicaSet
from raytx.storage.engines import place_at
from raytx.storage.postgres.lease import read_lease
from signals import send_signal
from system.serve.webhook_receiver import SECRET

pytestmark = pytest.mark.needs_ray
RAYTX = [sys.executable, "-m", "raytx.cli.main"]
WITH_SLEEPER = """
from datetime import timedelta
from raytx import App, Flow
from tallies import Order, app as old, services

async def nap(tx, order):
    await tx.sleep(timedelta(days=1))

app = App(services, [*old.flows, Flow(name="nap", input=Order, run=nap, services=services)])
"""
WITH_MIGRATION = """
def to_cents(key, value):
    return {key: value * 100}

class Tally(SerializableService):
    state_migrations = [to_cents]
"""
# The supervisor's role loses its login just after the supervisor has taken the lease.
WITH_BROKEN_LOGIN = """
import psycopg
from raytx.storage.postgres.place import PostgresPlace
from tallies import app

def hand_over(place, record, first=PostgresPlace.hand_over):
    first(place, record)
    with psycopg.connect({url!r}.partition("&")[0], autocommit=True) as admin:
        admin.execute(f"ALTER ROLE {{place.url.schema}}_owner NOLOGIN")

PostgresPlace.hand_over = hand_over
"""


def raytx(*words):
    done = run_command(*words, "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


@contextmanager
def web_server(*words):
    command = [*RAYTX, *words, "--no-login", "--port", "0"]
    with ChildProcess(command, stdout=subprocess.PIPE, text=True) as server:
        url = re.search(r"http://\S+", server.stdout.readline())[0]
        with httpx2.Client(base_url=url, trust_env=False, timeout=WAIT_S) as http:
            yield server, http
        send_signal(server, signal.SIGTERM)


@needs_containers
async def test_a_rollout_a_freeze_and_a_restore(
    postgres, postgres_url, tmp_path, monkeypatch, receiver
):
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=any -out crt -keyout key"
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)  # noqa: ASYNC221
    tls = ["--certificate", f"{tmp_path}/crt", "--private-key", f"{tmp_path}/key"]
    monkeypatch.setenv("RAYTX_WEBHOOK_SECRET", SECRET)
    monkeypatch.setenv("RAYTX_METRICS_TOKEN", "secret")
    with (
        pgbouncer(postgres, postgres_url, pool_mode="session", default_pool_size=60) as url,
        ReplicaSet(url, "tallies:app", tmp_path, tls) as replicas,
    ):
        monkeypatch.setenv("RAYTX_DATA", url)
        await asyncio.to_thread(roll_out_and_freeze, replicas, tmp_path, receiver)
    await asyncio.to_thread(restore, tmp_path, f"{postgres_url}r")


def roll_out_and_freeze(replicas, folder, hooks):
    (folder / f"{MODULE}.py").write_text(WITH_SLEEPER)
    replicas.add()
    with ExitStack() as stack:
        client = stack.enter_context(connect(replicas.place.data, start=False))
        client.start("nap", {}, key="nap").answer(WAIT_S)
        # The next release lacks the sleeper's flow.
        replicas.releases.write_next()
        new = replicas.start()
        _, api = stack.enter_context(
            web_server("serve", "--no-start", "--webhook", f"add={hooks.url}")
        )
        until(lambda: "unfit" in new.probe()[1])
        assert new.probe()[0] == 503
        assert new.probe("/live")[0] == 200
        client.cancel(key="nap").outcome(WAIT_S)
        until(new.probe, (200, "standby"))
        assert raytx("status")["replicas"]
        for total, kind in enumerate((FaultKind.ROLLOUT, FaultKind.FREEZE), 1):
            replicas.add(2 - len(replicas.members))
            with replicas.lose_active(kind):
                key = {"Idempotency-Key": kind.value}
                api.post("/v1/flows/add/transactions", json={}, headers=key)
                assert client.submit("add", {}, key=kind.value).outcome(WAIT_S).value == total
        until(lambda: len(set(hooks.transactions())), 2)
        assert [change.key for change in client.changes(follow=False)] == ["rollout", "freeze"]
        _, console = stack.enter_context(web_server("console"))
        until(lambda: "no standby is ready" in console.get("/").text)
    raytx("backup", str(folder / "backup"))
    raytx("down")
    assert replicas.problems_after_down() == []


def restore(folder, url):
    raytx("copy", str(folder / "backup"), url)
    with ReplicaSet(url, "tallies:app", folder) as replicas:
        replicas.add()
        with connect(url, start=False) as client:
            assert client.submit("add", {}).outcome(WAIT_S).value == 3
        assert len(replicas.place.losses()) == 1
        last = replicas.active()
        until(lambda: "raytx_standbys" in last.probe("/metrics", Authorization="Bearer secret")[1])
        gcs = next(process for process in last.processes() if process.name() == "gcs_server")
        send_signal(gcs, signal.SIGKILL)
        # The rig notices an exit code that it was not told to expect.
        (problem,) = replicas.problems_after_down()
        assert "the exit code is 3, not 0" in problem


def test_a_successor_on_the_same_machine_brings_its_migration_and_settings(
    postgres_url, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAYTX_DATA", postgres_url)
    up = [*RAYTX, "up", "--foreground", "--app", f"{MODULE}:app", "--listen", "127.0.0.1:0"]
    source = Path(__file__).with_name("tallies.py").read_text()
    place = place_at(postgres_url)
    module = tmp_path / f"{MODULE}.py"
    module.write_text(source)
    with ChildProcess(up) as old:
        until(place.running)
        with connect(postgres_url, start=False) as client:
            assert client.submit("add", {}).outcome(WAIT_S).value == 1
            module.write_text(source.replace("class Tally(SerializableService):", WITH_MIGRATION))
            with ChildProcess([*up, "--shards", "2"]) as new:
                assert raytx("reload", "--check")["changed"]
                until(place.count_standbys)
                send_signal(old, signal.SIGTERM)
                assert old.wait(WAIT_S) == 0
                assert client.submit("add", {}).outcome(WAIT_S).value == 101
                send_signal(new, signal.SIGTERM)
    assert new.returncode == 0
    assert (last := place.running()).shards == 2
    assert not Path(last.temp_dir).exists()
    assert raytx("down")["stopped"]


def test_a_replica_that_is_locked_out_during_a_takeover_gives_up_the_lease(
    postgres, postgres_url, tmp_path, monkeypatch
):
    role = postgres_url.rpartition("=")[2] + "_owner"
    postgres.sql(f"CREATE ROLE {role} LOGIN SUPERUSER")
    url = postgres_url.replace("//postgres@", f"//{role}@")
    monkeypatch.setenv("RAYTX_DATA", url)
    (tmp_path / "tallies_locked.py").write_text(WITH_BROKEN_LOGIN.format(url=postgres_url))
    monkeypatch.chdir(tmp_path)
    up = [*RAYTX, "up", "--foreground", "--app", "tallies_locked:app", "--listen", "127.0.0.1:0"]
    with ChildProcess([*up, "--log-format", "json"], stderr=subprocess.PIPE) as replica:
        events = [json.loads(line) for line in replica.stderr]
    assert replica.returncode == 3
    (lost,) = (event for event in events if event.get("event") == "replica_lost")
    assert "not permitted to log in" in lost["message"]
    assert read_lease(place_at(postgres_url).url).holder is None


def test_serve_exits_when_the_deployment_that_it_started_is_lost(tmp_path):
    with web_server("serve", "--app", "tallies:app", "--data", str(tmp_path)) as (server, _):
        send_signal(place_at(tmp_path).running().owner, signal.SIGKILL)
        assert server.wait(WAIT_S) == 3
    raytx("down", "--data", str(tmp_path))
