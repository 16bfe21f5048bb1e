"""A program can use Ray for other work and raytx for orders without interference.

Two copies of one program start at once on the new directory `own`. The copy that starts the
embedded deployment then uses Ray itself; its tasks and actors place orders on `data`, which needs
no head.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from manual import ROOT
from polling import WAIT_S
from system.deploy.small_deployment import SmallDeployment

PROGRAM = '''
import asyncio, code, contextlib, io, json, logging, os, signal, sys, threading
from pathlib import Path

def surroundings():
    handlers = [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)]
    logs = [(log.level, log.handlers[:]) for log in (logging.root, logging.getLogger("ray"))]
    return dict(os.environ), os.getcwd(), handlers, logs, sys.excepthook, sys.stdout, sys.stderr

def add():
    return own.submit("add", {}).outcome(60).committed

def tell(**facts):
    """Report to the test, and wait until it has the other program's report too."""
    print(json.dumps(facts), flush=True)
    input()

before = surroundings()
from raytx import DefiniteError, connect
tell()
own = connect("own", app="tallies:app")
tell(started=own.deployment.owned, run=own.deployment.run, placed=add())
if not own.deployment.owned:
    sys.exit()
found = {"surroundings after connect": surroundings() == before}

import ray
address = ray.init(num_cpus=2, include_dashboard=False, namespace="mine")["gcs_address"]
found["a cluster of its own"] = address != own.deployment.address
before = surroundings()
BOOKS = {"accounts": [{"account": "ann", "amount_minor": 1}]}

def place(data="data"):
    with connect(data) as client:
        return client.submit("open_books", BOOKS).outcome(30).committed

@ray.remote(num_cpus=0)
def in_a_task(data="data"):
    # Workers may run elsewhere; a relative path is the driver's all the same
    os.chdir("/")
    try:
        return place(data)
    except DefiniteError as error:
        return str(error)

@ray.remote(num_cpus=0)
def with_the_drivers(client, app):
    with client, connect("own", app=app) as second:
        handles = [each.submit("add", {}) for each in (client, second)]
        return all(handle.outcome(60).committed for handle in handles)

@ray.remote(num_cpus=0)
def in_a_task_of_a_task():
    return ray.get(in_a_task.remote())

@ray.remote(num_cpus=0)
class Replica:
    """As Serve has them: made once, asked often, on an event loop."""

    def __init__(self):
        self.client = connect("data")

    async def order(self):
        handles = [self.client.submit("open_books", BOOKS) for _ in range(5)]
        return all(outcome.committed for outcome in await asyncio.gather(*handles))

@ray.remote(num_cpus=0, max_concurrency=4)
class Threads:
    def order(self):
        os.chdir("/")
        return place()

    def say(self, text):
        print(text)

def in_a_thread():
    found = []
    thread = threading.Thread(target=lambda: found.append(place()))
    thread.start()
    thread.join()
    return found == [True]

def in_a_notebook():
    """A cell that is run twice, without closing what the first run opened."""
    shell = code.InteractiveInterpreter({"BOOKS": BOOKS})
    for _ in range(2):
        shell.runsource("from raytx import connect; client = connect('data')")
        shell.runsource("told = client.submit('open_books', BOOKS).outcome(30).committed")
    return shell.locals["told"]

def is_heard(text):
    """Whether Ray brings what a worker prints to this process."""
    heard = threading.Event()

    class Output(io.StringIO):
        def write(self, written):
            if text in written:
                heard.set()

    with contextlib.redirect_stdout(Output()):
        ray.get(threads.say.remote(text))
        return heard.wait(60)

def without_the_drivers_directory():
    here = Path.cwd()
    moved = here.rename(here.with_name("moved"))
    told = ray.get(in_a_task.remote())
    moved.rename(here)
    return "pass an absolute path" in str(told)

client = connect("data")
kept = ray.put("kept")
replica, threads = Replica.remote(), Threads.options(name="shard-0").remote()
found |= {
    "task": ray.get(in_a_task.remote()), "nested task": ray.get(in_a_task_of_a_task.remote()),
    "async actor": ray.get(replica.order.remote()) and ray.get(replica.order.remote()),
    "threaded actor": all(ray.get([threads.order.remote() for _ in range(4)])),
    "thread": in_a_thread(), "notebook": in_a_notebook(), "driver": place(),
    "a path through the parent": ray.get(in_a_task.remote(Path("../program/data"))),
    "a relative path is refused": without_the_drivers_directory(),
    "client and app as arguments": ray.get(with_the_drivers.remote(own, own.deployment.app)),
    "the embedded deployment beside Ray": add(),
    "prints beside the deployment": is_heard("first words")}
own.close()
found |= {
    "the embedded deployment has ended": not own.deployment.serves(),
    "objects after close": ray.get(kept) == "kept",
    "tasks after close": ray.get(in_a_task.remote()),
    "prints after close": is_heard("last words"),
    "namespace": ray.get_runtime_context().namespace == "mine",
    "named actors": ray.util.list_named_actors(all_namespaces=True)
        == [{"name": "shard-0", "namespace": "mine"}],
    "surroundings after close": surroundings() == before}
ray.shutdown()
found["a client after Ray was shut down"] = client.submit("open_books", BOOKS).outcome(30).committed
found["a new client after Ray was shut down"] = place()
Path("found.json").write_text(json.dumps(found))
'''


def report_of(program: subprocess.Popen[str]) -> dict[str, Any]:
    assert program.stdout is not None
    return json.loads(program.stdout.readline())


@pytest.mark.needs_ray
def test_two_programs_share_a_deployment_and_ray_tasks_can_place_orders(tmp_path: Path) -> None:
    where = tmp_path / "program"
    where.mkdir()
    shutil.copy(ROOT / "tests/replicas/tallies.py", where)
    (where / "program.py").write_text(PROGRAM)
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with ExitStack() as stack:
        stack.callback(SmallDeployment(where / "data", 2).stop)
        programs = []
        for _ in range(2):
            programs.append(subprocess.Popen([sys.executable, "program.py"], cwd=where, **pipes))
            stack.enter_context(programs[-1])
            stack.callback(programs[-1].terminate)
        assert [report_of(program) for program in programs] == [{}, {}]
        for program in programs:
            print(file=program.stdin, flush=True)
        reports = {program: report_of(program) for program in programs}
        programs.sort(key=lambda program: reports[program]["started"])
        loser, winner = (reports[program] for program in programs)
        assert (loser["started"], loser["placed"]) == (False, True)
        assert winner == loser | {"started": True}
        for program in programs:
            program.communicate("\n", timeout=WAIT_S)
            assert program.returncode == 0
    found = json.loads((where / "found.json").read_text())
    assert {name: told for name, told in found.items() if told is not True} == {}
