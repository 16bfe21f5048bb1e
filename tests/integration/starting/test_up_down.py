"""The command `raytx` as a user runs it, killed in every way; nothing is left behind.

The tests share one data directory. Each continues from the state that the previous test left, and
starts a deployment if none is running.
"""

from __future__ import annotations

import contextlib
import ipaddress
import json
import shutil
import signal
import socket
import stat
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import psutil
import pytest

from child_processes import ChildProcess
from integration.lifecycle_commands import LifecycleCommands
from polling import WAIT_S, until
from raytx import connect
from raytx.actors.shop import app as shop
from raytx.deploy.connection.attachment import attach
from raytx.deploy.loopback import is_loopback
from raytx.deploy.processes.leftovers import processes_of_head
from raytx.deploy.processes.ray_logs import session_of
from raytx.orchestrator.transaction_log.reader import LogReader, wait_until_finished
from raytx.storage.processes import is_alive, wait_for_exit
from raytx.telemetry.prometheus import TARGETS
from signals import send_signal

pytestmark = pytest.mark.needs_ray
BOOKS = {
    "stock": [{"sku": "A1", "quantity": 10_000_000}],
    "accounts": [{"account": "alice", "amount_minor": 10_000_000_000}],
}
ORDER = {
    "order_id": "o-1",
    "customer": "alice",
    "lines": [{"sku": "A1", "quantity": 2, "unit_price_minor": 250}],
    "amount_minor": 500,
    "card_token": "tok_canary",
    "email": "alice@example.com",
    "address": {"name": "Alice", "street": "1 High Street", "city": "Leeds", "country": "GB"},
}


def hostile(address: str) -> dict[str, str]:
    """Return environment variables that point Ray at another, unreachable cluster."""
    return {
        "RAY_REDIS_ADDRESS": address,
        "RAY_ADDRESS": address,
        "RAY_NAMESPACE": "theirs",
        "RAY_TMPDIR": "/nowhere",
        "RAY_RUNTIME_ENV_HOOK": "their.hook",
        "RAY_OVERRIDE_RESOURCES": '{"CPU": 0}',
        "RAY_memory_monitor_refresh_ms": "250",
        "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "1",
        "http_proxy": f"http://{address}",
        "HTTPS_PROXY": f"http://{address}",
    }


@pytest.fixture(scope="module")
def raytx(tmp_path_factory):
    """The command on one data directory, in a shell with variables for another cluster."""
    found = LifecycleCommands(tmp_path_factory.mktemp("up") / "data")
    with socket.socket() as bound, pytest.MonkeyPatch.context() as shell:
        bound.bind(("127.0.0.1", 0))
        for name, value in hostile(f"127.0.0.1:{bound.getsockname()[1]}").items():
            shell.setenv(name, value)
        yield found
        subprocess.run(found.command("down"), capture_output=True, timeout=WAIT_S, check=False)


@pytest.fixture
def record(raytx):
    """The record of the running deployment."""
    if raytx.directory.running() is None:
        raytx.up()
        raytx("submit", "-", "--flow", "open_books", given=json.dumps(BOOKS))
    return raytx.directory.running()


def gone(processes):
    return until(lambda: [process for process in processes if is_alive(process)], []) == []


def read_proc(process, name):
    """Read a /proc file, or return nothing if its short-lived process has already exited."""
    try:
        return Path(f"/proc/{process.pid}/{name}").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return b""


def test_up_status_submit_and_cancel_work_together(raytx):
    told = raytx.up()
    assert told["data"] == str(raytx.data)
    assert told["app"] == "raytx.actors.shop:app"
    assert told["shards"] == 1
    status = raytx.json("status")
    assert status["deployment"]["namespace"] == told["namespace"]
    assert status["healthy"]
    assert [
        (actor["name"], actor["role"], actor["state"], actor["restarts"])
        for actor in status["actors"]
    ] == [
        ("log", "log", "serving", 0),
        *((f"service-{name}", name, "serving", 0) for name in told["services"]),
        ("shard-0", "orchestrator", "serving", 0),
    ]
    assert (
        raytx.json("submit", "-", "--flow", "open_books", given=json.dumps(BOOKS))["committed"] == 1
    )
    outcomes = raytx.json(
        "submit",
        "-",
        expect=1,
        given=json.dumps([ORDER, {**ORDER, "order_id": "o-2", "customer": "bob"}]),
    )
    assert outcomes["committed"] == 1
    assert outcomes["aborted"] == 1
    transaction = outcomes["outcomes"][0]["transaction"]
    assert wait_until_finished(raytx.directory, WAIT_S)
    (refused,) = raytx.json("cancel", transaction, expect=1)["transactions"]
    assert refused["done"] == "refused"
    assert refused["code"] == "E_TOO_LATE"
    assert refused["state"] == "committed"
    raytx("up", expect=2)
    assert raytx.json("audit")["units_sold"] == 2


def test_the_head_is_private_and_ignores_its_environment(record):
    head = Path(record.temp_dir)
    (session,) = head.glob("session_2*")
    assert {
        stat.S_IMODE(path.stat().st_mode)
        for path in (head, session, session / "sockets", session / "logs")
    } == {0o700}
    processes = [one for found in processes_of_head(head) if (one := read_proc(found, "environ"))]
    assert len(processes) > 3
    assert not any(b"RAY_REDIS_ADDRESS" in one or b"their.hook" in one for one in processes)


def test_the_ray_head_has_no_memory_monitor_and_copies_no_files_under_uv(record):
    log = (session_of(Path(record.temp_dir)) / "logs/raylet.out").read_text()
    assert "MemoryMonitor disabled" in log
    # Ray reads this variable on import, so it must be set when the supervisor starts.
    assert b"RAY_ENABLE_UV_RUN_RUNTIME_ENV=0" in read_proc(record.owner, "environ").split(b"\0")


def hosts_of(pid):
    """Return the addresses of a process's listening and connected sockets."""
    ends = [end for one in psutil.Process(pid).net_connections() for end in (one.laddr, one.raddr)]
    return {ipaddress.ip_address(end.ip.removeprefix("::ffff:")) for end in ends if end}


def test_no_process_depends_on_the_address_of_the_machine(raytx, record):
    assert is_loopback(record.address.rpartition(":")[0])
    (agents,) = json.loads((raytx.data / TARGETS).read_text())
    assert {is_loopback(one.rpartition(":")[0]) for one in agents["targets"]} == {True}
    actors = {actor["name"]: actor["pid"] for actor in raytx.json("status")["actors"]}
    for name, pid in (record.servers | actors | {"supervisor": record.owner.pid}).items():
        assert {one.is_loopback for one in hosts_of(pid)} == {True}, name


def shard_pid(deployment):
    return next(actor["pid"] for actor in deployment.statuses() if actor["name"] == "shard-0")


def test_an_actor_that_dies_is_restarted_by_the_fork_server(raytx, record):
    deployment = attach(raytx.data)
    end_s = time.monotonic() + WAIT_S
    # Kill the actor often enough to use up the workers that Ray started in advance.
    for _ in range(3):
        killed = shard_pid(deployment)
        send_signal(killed, signal.SIGKILL)
        while (pid := shard_pid(deployment)) in (None, killed):
            assert time.monotonic() < end_s
            time.sleep(0.05)
        assert "fork_server" in " ".join(psutil.Process(pid).parent().cmdline())


def test_a_ray_head_is_restarted_if_one_of_its_server_processes_dies(raytx, record, occurred):
    raylet = next(p for p in record.processes if read_proc(p, "comm").strip() == b"raylet")
    send_signal(raylet.pid, signal.SIGKILL)
    until(lambda: raytx.directory.record().run != record.run)
    # This waits until the deployment serves
    status = raytx.json("status")
    assert status["healthy"]
    assert status["deployment"]["pid"] == record.owner.pid
    assert gone(record.processes)
    assert "crashed (raylet exited)" in str(status["advice"])
    assert (raytx.data / "logs/ray/raylet.out").exists()
    occurred("head_crash")


def test_a_ray_head_is_restarted_if_its_temporary_files_are_deleted(raytx, record):
    shutil.rmtree(record.temp_dir, ignore_errors=True)
    until(lambda: raytx.directory.record().run != record.run)
    assert "temporary directory" in str(raytx.json("status")["advice"])
    assert gone(record.processes)


def test_every_order_gets_its_outcome_after_the_supervisor_is_killed(raytx, record):
    with connect(raytx.data) as client:
        orders = [{**ORDER, "order_id": f"crash-{number}"} for number in range(600)]
        submit = partial(client.submit, "place_order", deadline_ms=600_000)
        handles = [*map(submit, orders[:500])]
        handles[0].outcome(WAIT_S)
        send_signal(record.owner, signal.SIGKILL)
        assert gone(record.processes)
        handles += map(submit, orders[500:])
        assert all(handle.outcome(WAIT_S).committed for handle in handles)
    assert "the supervisor was killed by signal 9" in str(raytx.json("status")["advice"])


DRIVER = """
import itertools, json, os, sys, threading
from raytx import connect
data, acknowledged, order = sys.argv[1], open(sys.argv[2], "w"), json.loads(sys.argv[3])
room = threading.Semaphore(500)
def told(handle):
    outcome = handle.outcome(0)
    acknowledged.write(f"{handle.key} {outcome.transaction} {outcome.status}\\n")
    acknowledged.flush()
    room.release()
with connect(data) as client:
    for n in itertools.count():
        room.acquire()
        name = f"{os.getpid()}-{n}"
        handle = client.submit("place_order", {**order, "order_id": name}, key=name)
        handle.add_done_callback(told)
"""


@contextlib.contextmanager
def acknowledging(raytx, path, count):
    """Run a driver with 500 orders in flight; yields once it has received `count` outcomes."""
    driver = subprocess.Popen(
        [sys.executable, "-c", DRIVER, str(raytx.data), str(path), json.dumps(ORDER)]
    )
    try:
        end_s = time.monotonic() + WAIT_S
        while not path.exists() or path.read_text().count("\n") < count:
            assert driver.poll() is None
            assert time.monotonic() < end_s
            time.sleep(0.01)
        yield driver
    finally:
        send_signal(driver, signal.SIGKILL)
        driver.wait()


def told_in(path):
    return [
        line.split() for line in path.read_text().splitlines(keepends=True) if line.endswith("\n")
    ]


def test_up_recovers_after_everything_is_killed_under_load(raytx, record, tmp_path, occurred):
    acknowledged = tmp_path / "acknowledged"
    with acknowledging(raytx, acknowledged, 300) as driver:
        for process in [record.guardian, record.owner, *record.processes, driver]:
            with contextlib.suppress(ProcessLookupError):
                send_signal(process, signal.SIGKILL)
    told = told_in(acknowledged)
    assert len(told) >= 300
    # A killed process keeps its lock until it has exited.
    assert wait_for_exit(record.owner, WAIT_S)
    raytx("status", expect=3)
    again = raytx.up()
    assert again["run"] != record.run
    assert not Path(record.temp_dir).exists()
    assert wait_until_finished(raytx.directory, WAIT_S)
    with contextlib.closing(LogReader(raytx.directory.read_log())) as log:
        for key, transaction, status in told:
            found = log.by_key(key)
            assert found.begun.transaction == transaction
            assert found.state.name == status
    audit = raytx.json("audit")
    assert (audit["ok"], audit["open"]) == (True, 0)
    record = raytx.directory.record()
    # Kill only the supervisor. `raytx down` must stop the processes that it leaves behind.
    send_signal(record.owner, signal.SIGKILL)
    assert raytx.json("down")["stopped"]
    assert gone([record.guardian, *record.processes])
    assert not Path(record.temp_dir).exists()
    assert not raytx.json("down")["stopped"]
    assert raytx.json("audit")["committed"] == audit["committed"]
    occurred("everything_killed")


def test_down_under_load_keeps_acknowledged_orders_and_leaves_no_process(
    raytx, record, tmp_path, occurred
):
    acknowledged = tmp_path / "acknowledged"
    with acknowledging(raytx, acknowledged, 100) as driver:
        raytx("down")
        assert gone([record.guardian, record.owner, *record.processes])
        # An order is still open, so there was load until the end
        assert driver.poll() is None
    assert not Path(record.temp_dir).exists()
    assert not raytx.directory.token_path.exists()
    raytx("status", expect=3)
    told = told_in(acknowledged)
    assert len(told) >= 100
    with contextlib.closing(LogReader(raytx.directory.read_log())) as log:
        for key, transaction, status in told:
            found = log.by_key(key)
            assert found.begun.transaction == transaction
            decisions = {"COMMITTED": "COMMIT", "ABORTED": "ABORT"}
            assert found.decided.decision.name == decisions[status]
    transaction = next(one for _, one, status in told if status == "COMMITTED")
    shown = raytx("show", transaction, "--json")
    assert json.loads(shown)["state"] == "COMMITTED"
    assert "tok_canary" not in shown
    assert raytx.json("audit")["ok"]
    occurred("stop_under_load")


def test_up_in_the_foreground_finds_an_app_in_the_working_directory(raytx, tmp_path, monkeypatch):
    (tmp_path / "myshop.py").write_text("from raytx.actors.shop import app\n")
    monkeypatch.chdir(tmp_path)
    command = raytx.command("up", "--foreground", "--no-dashboard", "--app", "myshop:app", "--json")
    with ChildProcess(
        command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ) as process:
        told = json.loads(process.stdout.readline())
        assert told["app"] == "myshop:app"
        monkeypatch.chdir("/")
        assert raytx.json("status")["healthy"]
        record = raytx.directory.record()
        send_signal(process, signal.SIGTERM)
        assert process.wait(WAIT_S) == 0
    assert gone([record.owner, *record.processes])
    assert raytx.json("audit")["ok"]


def test_a_lost_database_is_refused_and_no_process_remains(tmp_path, occurred):
    raytx = LifecycleCommands(tmp_path / "data")
    raytx.directory.prepare()
    raytx.directory.create_stores(shop.by_service)
    raytx.directory.service_path("payment").unlink()
    done = subprocess.run(
        raytx.command("up"), capture_output=True, text=True, timeout=WAIT_S, check=False
    )
    assert done.returncode == 2
    assert "error E_STORE_REFUSED: " in done.stderr
    assert raytx.directory.running() is None
    occurred("disk_lost")
