"""A script kills the actors of `raytx up` with a plain `ray.kill`, in each way of running them."""

import subprocess
import sys
from itertools import product

import pytest
import ray

from child_processes import ChildProcess
from databases.banks import new_database
from integration.load_command import COMMAND, raytx
from integration.user_programs import run
from manual import EXAMPLES
from polling import WAIT_S, until
from raytx.loadgen.chaos.ray_cluster import free_port
from samples import sample

pytestmark = pytest.mark.needs_ray

APP = """
import os
from pydantic import RootModel
from raytx import App, DatabaseService, Flow

os.environ["RAYTX_NOTES_URL"] = {url!r}
RELEASE = 0

class Notes(DatabaseService):
    name = "notes"
    transaction_isolation = "READ COMMITTED"
    commits_last = True
    workers = 2

    def transact_add(self, db, name: str) -> list[int]:
        db.execute("INSERT INTO notes VALUES (%s)", (name,))
        return [RELEASE, os.getpid()]

async def note(tx, name) -> list[int]:
    return await tx.step("notes.add", name.root)

flow = Flow(name="note", input=RootModel[str], run=note, services=[Notes()])
app = App(flow.services, [flow])
"""
PRELUDE = """
import itertools, os, subprocess, sys, time
from pathlib import Path
import ray
from raytx import FaultSettings, IndefiniteError, connect

NAMES = ["log", "shard-0", "notes", "notes-worker-0", "notes-worker-1"]
numbers = itertools.count()
client = connect(os.environ["RAYTX_DATA"], start=False)

def record(result):
    # Ray prints messages of its own on the standard output.
    with open("../results.txt", "a") as results:
        print(result, file=results)

def submit(deadline_ms=240_000):
    return client.submit("note", str(next(numbers)), deadline_ms=deadline_ms)

def await_workers():
    while True:
        statuses = client.deployment.statuses()
        workers = [one["pid"] for one in statuses if "worker" in one["name"]]
        outcome = submit().outcome()
        is_serving = all(one["state"] == "serving" for one in statuses)
        if is_serving and outcome.committed and outcome.value[1] in workers:
            return outcome.value[0]
        time.sleep(0.2)

def kill(*names):
    for handle in [client.actor(name) for name in names]:
        ray.kill(handle)
"""
KILLS = """
await_workers()
client.set_faults("notes", FaultSettings(decline=1))
record(submit().outcome().code)
client.set_faults("notes", FaultSettings(latency_ms=600_000))
record(submit(deadline_ms=1_000).outcome().code)
handles = [submit() for _ in range(3)]
for handle in handles:
    handle.accepted().answer()
kill(*NAMES)
kill("notes")
client.set_faults("notes", None)
record(all(handle.outcome().committed for handle in handles))
record(await_workers())
subprocess.run([sys.executable, "-m", "raytx.cli.main", "down"], stdout=2, check=True)
# Ray would end this program if it stayed connected to the lost head.
while ray.is_initialized():
    time.sleep(0.05)
try:
    client.actor("log")
except IndefiniteError as error:
    record(error.code)
client.close()
"""
AROUND_RELOADS = """
def reload(release, *names):
    source = Path("notes_app.py")
    source.write_text(f"{source.read_text()}RELEASE = {release}\\n")
    with subprocess.Popen([sys.executable, "-m", "raytx.cli.main", "reload"], stdout=2) as process:
        while names and process.poll() is None:
            found = ray.util.list_named_actors(all_namespaces=True)
            new = [one for one in found if one["name"] == "shard-0" and "." in one["namespace"]]
            if new:
                ray.kill(ray.get_actor(**new[0]))
                kill(*names)
                break
            time.sleep(0.01)
    assert process.returncode == 0

client.actor("log")
client.set_faults("notes", FaultSettings(decline=1))
reload(1, *NAMES)
record(submit().outcome().code)
client.set_faults("notes", None)
kill(*NAMES)
record(await_workers())
reload(2)
ray.kill(client.actor("log"), no_restart=False)
record(await_workers())
kill(*NAMES)
client.close()
"""


@pytest.fixture
def run_beside_up(head, postgres, tmp_path, monkeypatch):
    """Return a function that starts the app, runs a script against it, and stops the app."""

    def run_script(data, options, script):
        monkeypatch.setenv("RAYTX_DATA", str(data))
        up = [*COMMAND, "up", "--foreground", "--app", "notes_app:app", "--set", "rehearsal=true"]
        with ChildProcess([*up, *options]) as supervisor:
            until(
                lambda: supervisor.poll() is not None or not raytx("status", "--ready").returncode
            )
            command = [sys.executable, "-c", PRELUDE + script]
            subprocess.run(command, check=True, timeout=WAIT_S)
            assert not raytx("down").returncode
            assert not supervisor.wait(WAIT_S)
        return (tmp_path / "results.txt").read_text().splitlines()

    code = tmp_path / "code"
    code.mkdir()
    monkeypatch.chdir(code)
    url = new_database(postgres, "CREATE TABLE notes (name text)")
    (code / "notes_app.py").write_text(APP.format(url=url))
    return run_script


def test_the_manuals_script_kills_the_shard_of_an_embedded_deployment(tmp_path):
    (tmp_path / "rehearse.py").write_text(EXAMPLES["rehearse"])
    assert run(tmp_path, "rehearse.py") == ["COMMITTED"]


def test_all_actors_of_a_replica_are_replaced(run_beside_up, postgres_url):
    listen = ["--listen", f"127.0.0.1:{free_port('127.0.0.1')}"]
    output = run_beside_up(postgres_url, listen, KILLS)
    assert output == ["SIMULATED_DECLINE", "E_TIMEOUT", "True", "0", "E_UNREACHABLE"]


@pytest.mark.parametrize(
    ("cluster", "place"),
    sample(
        [("joined", "postgres")],
        long=list(product(["private", "joined"], ["directory", "postgres"])),
    ),
)
def test_actors_are_replaced_around_reloads_but_not_after_a_stop(
    run_beside_up, postgres_url, tmp_path, place, cluster
):
    def named_actors():
        return {str(one) for one in ray.util.list_named_actors(all_namespaces=True)}

    before = named_actors()
    data = postgres_url if place == "postgres" else tmp_path / "data"
    options = ["--no-dashboard"]
    if cluster == "joined":
        options = ["--address", ray.get_runtime_context().gcs_address]
        options += ["--working-dir", "."] if place == "postgres" else []
    assert run_beside_up(data, options, AROUND_RELOADS) == ["SIMULATED_DECLINE", "1", "2"]
    assert named_actors() <= before
