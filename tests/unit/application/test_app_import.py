"""An app may run event loops of its own while it is imported, like any other Python module."""

import asyncio
import importlib
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raytx.actors.runtime.providers.async_calls import CallThread
from raytx.application.app import load_app

APP = """
import asyncio, threading, uvloop
from pydantic import BaseModel
from raytx import App, Service, State

async def fetch():
    return "fetched"

def in_new_loop():
    loop = asyncio.new_event_loop()
    try:
        return loop.run_until_complete(fetch())
    finally:
        loop.close()

def unless_async():
    # Django's ORM and asgiref refuse to work in a running loop like this
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return "fetched"
    return "refused"

class Empty(BaseModel): ...

found = [{module}]

class Purse(Service):
    name = "purse"

    def __init__(self):
        super().__init__()
        found.append({init})

    def perform_look(self, state: State, request: Empty) -> Empty: ...

app = App([Purse()], [])
"""
BLOCKING = [
    "asyncio.run(fetch())",
    "uvloop.run(fetch())",
    "asyncio.get_event_loop().run_until_complete(fetch())",
    "in_new_loop()",
    "unless_async()",
]


@pytest.fixture
def write_app(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)

    def write(module="None", init="None"):
        (tmp_path / "with_loops.py").write_text(APP.format(module=module, init=init))
        importlib.invalidate_caches()

    yield write
    sys.modules.pop("with_loops", None)


def load():
    load_app("with_loops:app")


async def load_in_a_loop():
    load()


IMPORTS = {
    "load_app": load,
    "in a running loop": lambda: asyncio.run(load_in_a_loop()),
    "plain import": lambda: importlib.import_module("with_loops"),
}


def found_by(importer):
    """Import in a thread of its own, whose current event loop no other test sees."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(importer).result()
    return sys.modules["with_loops"].found


@pytest.mark.parametrize("importer", ["load_app", "in a running loop"])
@pytest.mark.parametrize("call", BLOCKING)
def test_an_app_module_may_run_an_event_loop(write_app, call, importer):
    write_app(module=call, init=call)
    assert found_by(IMPORTS[importer]) == ["fetched", "fetched"]


@pytest.mark.parametrize("call", BLOCKING)
def test_a_service_constructor_may_run_an_event_loop_while_the_app_is_imported(write_app, call):
    write_app(init=call)
    assert found_by(IMPORTS["plain import"]) == [None, "fetched"]


@pytest.mark.parametrize("importer", IMPORTS)
@pytest.mark.parametrize("ask", ["asyncio.get_event_loop()", "asyncio.get_running_loop()"])
async def test_clients_bind_to_the_handlers_event_loop_even_after_asyncio_run(
    write_app, ask, importer
):
    write_app(module="asyncio.run(fetch())", init=ask)
    _, bound = found_by(IMPORTS[importer])

    async def running():
        return asyncio.get_running_loop()

    thread = CallThread("calls")
    try:
        assert await thread.run(running) is bound
    finally:
        thread.close()


async def test_handlers_get_a_separate_event_loop_if_the_app_runs_its_loop_in_a_thread(write_app):
    write_app(module="asyncio.get_event_loop()")
    loop, _ = found_by(load)
    own = threading.Thread(target=loop.run_forever)
    thread = CallThread("calls")
    own.start()
    try:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop))
        assert await thread.run(sys.modules["with_loops"].fetch) == "fetched"
    finally:
        thread.close()
        loop.call_soon_threadsafe(loop.stop)
        own.join()
        loop.close()


def test_importing_an_app_leaves_the_programs_event_loop_unchanged(write_app):
    write_app()

    def is_kept():
        with asyncio.Runner() as runner:
            own = runner.get_loop()
            load()
            return asyncio.get_event_loop() is own

    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(is_kept).result()
