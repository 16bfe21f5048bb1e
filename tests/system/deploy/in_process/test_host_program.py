"""Things that programs do to their own process, and that a deployment in it must survive."""

from __future__ import annotations

import asyncio
import contextvars
import shutil
import sys
import threading
import time
from pathlib import Path

import pytest

from polling import WAIT_S
from raytx import App, Call, Flow, IndefiniteError, Service, Tx, connect
from system.deploy.in_process import inn
from system.deploy.in_process.inn import Stay, app, book, booked, hooks, run_script

FORKS = "import warnings\nwarnings.filterwarnings('ignore', '.*fork', DeprecationWarning)\n"


def test_a_forked_child_uses_the_deployment_and_holds_no_lock(tmp_path: Path) -> None:
    program = """
client = connect("data", app=app, in_process=True)
book(client, "R1")
(has_booked, tell_parent), (may_exit, tell_child) = os.pipe(), os.pipe()
if not os.fork():
    book(client, "R2")
    os.write(tell_parent, b".")
    os.read(may_exit, 1)
    sys.exit()
os.read(has_booked, 1)
client.deployment.crash("shard-0")
# A connection that stayed open in the child would delay this until a call times out, after 30 s.
client.submit("stay", {"room": "R3"}).outcome(25)
client.close()
with connect("data", app=app, in_process=True) as client:
    os.write(tell_child, b".")
    print(os.wait()[1], book(client, "R4").value, booked(client))
"""
    ended = run_script(tmp_path, FORKS + program)
    assert ended.stdout == "0 R4 ['R1', 'R2', 'R3', 'R4']\n"
    assert ended.stderr == ""


def test_a_program_that_daemonizes_is_told_to_connect_again(tmp_path: Path) -> None:
    program = """
import time
from raytx import IndefiniteError
client, parent = connect("data", app=app, in_process=True), os.getpid()
book(client, "R1")
if os.fork():
    os._exit(0)
while os.getppid() == parent:
    time.sleep(0.01)
try:
    book(client, "R2")
except IndefiniteError as error:
    print(error.code)
with connect("data", app=app, in_process=True) as client:
    print(book(client, "R2").value, booked(client))
"""
    assert run_script(tmp_path, FORKS + program).stdout == "E_UNREACHABLE\nR2 ['R1', 'R2']\n"


def test_threads_and_exit_handlers_work_after_the_main_thread_has_returned(tmp_path: Path) -> None:
    program = """
import asyncio, atexit, threading
atexit.register(lambda: print(client.lookup(key="R2").outcome(60).value))
client = connect("data", app=app, in_process=True)
book(client, "R1")
def later():
    threading.main_thread().join()
    hooks["draft"] = lambda: asyncio.get_running_loop().run_in_executor(None, int)
    print(client.lookup(key="R1").outcome(60).value, book(client, "R2").value)
    print({one["state"] for one in client.deployment.statuses()})
threading.Thread(target=later).start()
"""
    ended = run_script(tmp_path, program)
    assert ended.stdout == "R1 R2\n{'serving'}\nR2\n"
    assert ended.stderr == ""


def test_a_removed_directory_starts_afresh(tmp_path: Path) -> None:
    with connect(tmp_path / "data", app=app, in_process=True) as old:
        book(old, "R1")
        shutil.rmtree(tmp_path / "data")
        with connect(tmp_path / "data", app=app, in_process=True) as new:
            with pytest.raises(IndefiniteError, match="has stopped"):
                book(old, "R2")
            old.close()
            assert book(new, "R3").value == "R3"
            assert booked(new) == ["R3"]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has locks that survive a close")
def test_reading_the_database_files_does_not_release_their_locks(tmp_path: Path) -> None:
    # Closing any descriptor of a file drops the process's POSIX locks on that file. Another
    # program would then take itself for the last user, and delete the write-ahead log.
    program = """
import shutil
client = connect("data", app=app, in_process=True)
book(client, "R1")
shutil.copytree("data", "copy")
look = "import sqlite3; sqlite3.connect('data/log/log.sqlite').execute('PRAGMA table_list').close()"
subprocess.run([sys.executable, "-W", "ignore", "-c", look], check=True)
book(client, "R2")
os._exit(0)
"""
    run_script(tmp_path, program)
    with connect(tmp_path / "data", app=app, in_process=True) as client:
        assert client.lookup(key="R2").outcome(WAIT_S).value == "R2"


def test_a_relative_directory_survives_a_change_of_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with connect("data", app=app, in_process=True) as client:
        monkeypatch.chdir(tmp_path / "data/log")
        client.deployment.crash("log")
        assert book(client, "R1").value == "R1"


def test_the_caller_shares_no_objects_or_context_with_handlers(tmp_path: Path) -> None:
    tenant = contextvars.ContextVar("tenant", default="")
    seen = []
    tenant.set("the caller's")
    hooks.update(dict.fromkeys(["flow", "book", "draft"], lambda: seen.append(tenant.get())))
    with connect(tmp_path, app=app, in_process=True) as client:
        handle = client.submit(inn.flow, stay := Stay(room="R1"))
        stay.room = "changed"
        assert handle.outcome(WAIT_S).value == "R1"
    assert seen == ["", "", ""]


def test_retries_go_on_while_a_test_has_frozen_the_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hooks["book"] = lambda: (hooks.clear(), 1 / 0)
    with connect(tmp_path, app=app, in_process=True) as client, monkeypatch.context() as frozen:
        for name in ("monotonic", "perf_counter", "time", "time_ns"):
            frozen.setattr(time, name, lambda now=getattr(time, name)(): now)  # noqa: B008
        assert client.submit("stay", {"room": "R1"}).outcome(WAIT_S).value == "R1"


class Courier(Service):
    """Keeps something that is bound to an event loop, as an HTTP client's pool is."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.loop = asyncio.get_running_loop()
        super().__init__()

    async def perform_send(self, call: Call, request: Stay) -> Stay:
        return Stay(room=str(self.loop is asyncio.get_running_loop()))

    async def prepare_send_now(self, call: Call, request: Stay) -> Stay:
        return await self.perform_send(call, request)

    async def commit_send_now(self, call: Call, request: Stay, result: Stay) -> None: ...

    async def rollback_send_now(self, call: Call, request: Stay, result: Stay | None) -> None: ...


def couriers() -> App:
    services = [Courier("first"), Courier("second")]

    async def send(tx: Tx, stay: Stay) -> list[str]:
        return [(await tx.step(one.prepare_send_now, stay)).room for one in services]

    return App(services, [Flow(name="stay", input=Stay, run=send, services=services)])


def test_asyncio_clients_stay_on_their_loop_across_services_and_deployments(tmp_path: Path) -> None:
    first = couriers()
    for name in ("one", "two"):
        with connect(tmp_path / name, app=first, in_process=True) as client:
            assert book(client, "R1").value == ["True", "True"]
            with connect(tmp_path / f"{name}-more", app=couriers(), in_process=True) as other:
                assert book(other, "R1").value == ["True", "True"]


async def test_a_running_event_loop_can_connect_and_await(tmp_path: Path) -> None:
    with connect(tmp_path, app=app, in_process=True) as client:
        assert (await client.submit("stay", {"room": "R1"})).value == "R1"


def test_a_handlers_own_client_does_not_keep_the_deployment_alive(tmp_path: Path) -> None:
    own = []
    hooks["draft"] = lambda: own.append(connect(tmp_path))
    with connect(tmp_path, app=app, in_process=True) as client:
        book(client, "R1")
        assert booked(own[0]) == ["R1"]
    with own[0]:
        assert not own[0].deployment.place.is_taken()


def test_tracing_tools_such_as_coverage_see_flows_and_handlers(tmp_path: Path) -> None:
    called = set()
    before = threading.gettrace()
    threading.settrace(lambda frame, *_: called.add(frame.f_code.co_name))
    try:
        with connect(tmp_path, app=app, in_process=True) as client:
            book(client, "R1")
    finally:
        threading.settrace(before)
    assert {"reserve", "transact_book", "prepare_draft"} <= called


def test_ctrl_c_ends_the_program_and_loses_nothing(tmp_path: Path) -> None:
    program = """
import signal
# A test run in the background inherits an ignored SIGINT.
signal.signal(signal.SIGINT, signal.default_int_handler)
hooks["book"] = lambda: (hooks.clear(), os.kill(os.getpid(), signal.SIGINT))
try:
    with connect("data", app=app, in_process=True) as client:
        book(client, "R1")
        signal.pause()
except KeyboardInterrupt:
    with connect("data", app=app, in_process=True) as client:
        print(client.lookup(key="R1").outcome(60).value, booked(client))
"""
    ended = run_script(tmp_path, program)
    assert ended.stdout == "R1 ['R1']\n"
    assert ended.stderr == ""
