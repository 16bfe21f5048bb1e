"""A class of a script that defines an app is one class, whichever process reads its instances."""

import subprocess
import sys
from pathlib import Path

import pytest

from polling import WAIT_S

SCRIPT = """
import enum, multiprocessing, sys
from datetime import timedelta
from typing import Any
from pydantic import BaseModel
from raytx import App, Event, Flow, SerializableService, State, Tx, connect

class Size(enum.Enum):
    SMALL = 1

class Parcel(BaseModel):
    size: Size = Size.SMALL
    note: Any = None

class Fragile(Parcel):
    padding: int = 2

class Order(BaseModel):
    parcel: Parcel

class Depot(SerializableService):
    name = "depot"

    def transact_keep(self, state: State, request: Order) -> Order:
        assert state.get("size", Size.SMALL) is Size.SMALL
        state["size"] = request.parcel.size
        return request

    def query_echo(self, state: State, request: Order) -> Order:
        assert (state["size"], type(request.parcel)) == (Size.SMALL, Fragile)
        return request

async def ship(tx: Tx, order: Order) -> list[Parcel]:
    more = await tx.wait(added, timeout=timedelta(days=1))
    kept = await tx.step(depot.transact_keep, order)
    assert (kept.parcel.note, type(more.parcel)) == ([Size.SMALL, Parcel()], Fragile)
    return [kept.parcel, more.parcel]

depot, added = Depot(), Event("added", Order)
flow = Flow(name="ship", input=Order, run=ship, services=[depot], events=[added])
app = App([depot], [flow])
ORDER = Order(parcel=Fragile(note=[Size.SMALL, Parcel()]))

def place(key, data="data", **options):
    with connect(data, **options) as client:
        handle = client.submit(flow, ORDER, key=key)
        client.signal(added, ORDER, key=key, wait_ms=60_000).answer(60)
        assert handle.outcome(60).value == [ORDER.parcel] * 2
        assert client.query(depot.query_echo, ORDER).answer() == ORDER
    print(key, flush=True)

if __name__ == "__main__":
    exec(sys.argv[1])
"""


def run(folder: Path, *arguments: str) -> list[str]:
    command = [sys.executable, *arguments]
    ended = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=WAIT_S, check=False
    )
    assert ended.returncode == 0, ended.stderr
    return ended.stdout.split()


@pytest.mark.parametrize("script", ["post.py", "post/__main__.py"])
def test_a_script_and_the_programs_that_import_it_share_data(tmp_path: Path, script: str) -> None:
    (tmp_path / script).parent.mkdir(exist_ok=True)
    (tmp_path / script).write_text(SCRIPT)
    module = script.removesuffix(".py").replace("/", ".")
    start = [script] if module == "post" else ["-m", "post"]
    named = f"app='{module}:app', in_process=True"
    importer = f"from {module} import *; place('a', {named}); place('b', in_process=True)"
    again = f"place('b', in_process=True); assert sys.modules[{module!r}].app is app"
    assert run(tmp_path, *start, "place('a', app=app, in_process=True)") == ["a"]
    assert run(tmp_path, "-c", importer) == ["a", "b"]
    assert run(tmp_path, *start, again) == ["b"]


def test_a_script_that_was_also_imported_and_its_spawned_workers(tmp_path: Path) -> None:
    (tmp_path / "post.py").write_text(SCRIPT)
    program = """
with connect("data", app=app, in_process=True) as client:
    worker = multiprocessing.get_context("spawn").Process(
        target=place, args=("a",), kwargs={"app": "post:app"}
    )
    worker.start()
    worker.join()
    del sys.modules["post"]
    import post
    print(client.submit(flow, post.ORDER).waiting().answer(60).event)
"""
    assert run(tmp_path, "post.py", program) == ["a", "added"]


@pytest.mark.needs_ray
def test_a_script_on_ray_gets_its_own_classes(tmp_path: Path) -> None:
    (tmp_path / "post.py").write_text(SCRIPT)
    program = "place('a', app=app, in_process=True); place('b', app='post:app')"
    assert run(tmp_path, "post.py", program) == ["a", "b"]


def test_a_worker_can_run_a_function_that_was_pickled_with_its_classes(tmp_path: Path) -> None:
    (tmp_path / "post.py").write_text(SCRIPT)
    task = """
def task():
    order = Order(parcel=Fragile(note=[Size.SMALL, Parcel()]))
    with connect("data", app="post:app", in_process=True) as client:
        handle = client.submit(flow, order, key="a")
        client.signal(added, Order(parcel=Fragile()), key="a", wait_ms=60_000).answer(60)
        last = handle.outcome(60).value[1]
        print(Fragile.__module__, last == Fragile())
from ray import cloudpickle
open("task", "wb").write(cloudpickle.dumps(task))
"""
    run(tmp_path, "post.py", task)
    worker = "import pickle; pickle.load(open('task', 'rb'))()"
    assert run(tmp_path, "-c", worker) == ["__main__", "True"]
