"""Clients without Ray find a deployment, survive its restarts, and keep an embedded one alive."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from child_processes import ChildProcess
from polling import WAIT_S
from raytx import IndefiniteError, connect
from raytx.client import connecting
from raytx.client.client import Client
from raytx.definitions.settings import Settings
from raytx.deploy import gateway_client
from raytx.deploy.connection.attachment import Deployment, attach, attach_or_start
from raytx.deploy.gateway_client import GatewayTransport
from raytx.deploy.start_stop import refuse_embedded
from raytx.errors import DefiniteError
from raytx.rpc.gateway import Gateway
from raytx.storage.place import DeploymentRecord
from system.deploy.small_deployment import SmallDeployment, in_a_process

STOCK = [{"sku": "MUG", "quantity": 1}]
BOOKS: dict[str, Any] = {"stock": STOCK, "accounts": [{"account": "ann", "amount_minor": 1}]}


@pytest.fixture
def deploy(tmp_path: Path) -> Iterator[Callable[..., SmallDeployment]]:
    running: list[SmallDeployment] = []

    def make(shards: int = 1, **more: Any) -> SmallDeployment:
        while running:
            running.pop().stop()
        running.append(SmallDeployment(tmp_path / "data", shards, **more))
        return running[-1]

    yield make
    for deployment in running:
        deployment.stop()


def committed(client: Client, *keys: str) -> bool:
    return all(
        client.submit("open_books", BOOKS, key=key).outcome(WAIT_S).committed for key in keys
    )


@pytest.mark.parametrize("transport", ["direct", "ray"])
def test_a_client_needs_no_ray(deploy: Callable[..., SmallDeployment], transport: str) -> None:
    settings = Settings(shards=2, transport=transport).model_dump(mode="json")
    deployment = deploy(2, settings=settings)
    with connect(deployment.directory.path) as client:
        assert committed(client, *(f"k{number}" for number in range(20)))
        assert not client.deployment.owned
    assert all(shard.submitted for shard in deployment.ways.shards.values())


@pytest.mark.parametrize(("before", "after"), [(1, 1), (1, 3), (4, 2), (2, 1), (3, 3)])
def test_pending_submits_are_sent_once_the_deployment_is_up_again(
    deploy: Callable[..., SmallDeployment], tmp_path: Path, before: int, after: int
) -> None:
    with in_a_process(tmp_path / "data", before) as process:
        client = connect(tmp_path / "data")
        assert committed(client, "first")
        waiting = [client.submit("open_books", BOOKS, key=f"wait-{number}") for number in range(30)]
        process.kill()
    again = deploy(after, answers_all=True)
    assert all(handle.outcome(WAIT_S).committed for handle in waiting)
    assert committed(client, "later")
    assert client.deployment.run == again.record.run
    assert client.deployment.settings.shards == after
    client.close()
    assert {key for shard in again.ways.shards.values() for key in shard.submitted} >= {
        *(f"wait-{number}" for number in range(30)),
        "later",
    }


def test_an_outage_is_logged_but_a_restart_is_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    attempts = threading.Semaphore(0)
    running = GatewayTransport._running

    def counted(transport: GatewayTransport) -> DeploymentRecord:
        attempts.release()
        return running(transport)

    monkeypatch.setattr(GatewayTransport, "_running", counted)
    monkeypatch.setattr(gateway_client, "ABSENT_S", 0.0)
    deployment = SmallDeployment(tmp_path / "data")
    # The log also has the lines of this process's other clients.
    outage = f"no deployment runs on {tmp_path / 'data'}"
    with connect(tmp_path / "data") as client:
        deployment.begin_restart()
        handle = client.submit("open_books", BOOKS, key="wait")
        assert all(attempts.acquire(timeout=WAIT_S) for _ in range(5))
        deployment.end_restart()
        assert handle.outcome(WAIT_S).committed
        assert outage not in caplog.text
        deployment.stop()
        client.submit("open_books", BOOKS, key="never")
        while attempts.acquire(blocking=False):
            pass
        assert all(attempts.acquire(timeout=WAIT_S) for _ in range(5))
        assert outage in caplog.text
        with pytest.raises(IndefiniteError, match="may not have been accepted"):
            client.close(timeout_s=0)


@pytest.mark.parametrize("keeper", [True, False], ids=["brought up", "embedded"])
def test_connecting_during_a_restart_waits_until_it_is_over(
    deploy: Callable[..., SmallDeployment], monkeypatch: pytest.MonkeyPatch, keeper: bool
) -> None:
    deployment = deploy(keeper=keeper)
    found = []
    awaited_exits = []
    monkeypatch.setattr(Deployment, "wait_for_end", lambda _: awaited_exits.append(True))

    def restarts_after_it_was_found(*args: Any, **named: Any) -> Deployment:
        if found:
            deployment.end_restart()
        found.append(attach_or_start(*args, **named))
        if len(found) == 1:
            deployment.begin_restart()
        return found[-1]

    monkeypatch.setattr(connecting, "attach_or_start", restarts_after_it_was_found)
    with connect(deployment.directory.path) as client:
        assert committed(client, "after the restart")
        assert not awaited_exits
    assert len(found) == 2


def test_a_deployment_that_does_not_answer_is_reported_at_once(
    deploy: Callable[..., SmallDeployment],
) -> None:
    deployment = deploy()
    deployment.gateway.close()
    with pytest.raises(IndefiniteError, match="does not answer"):
        connect(deployment.directory.path)
    deployment.end_restart()


def test_a_program_exits_although_its_deployment_is_gone(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("raytx.client.outbox.ABSENT_S", 0.01)
    monkeypatch.setattr("raytx.client.outbox.HAND_OVER_S", 2 * WAIT_S)
    deployment = SmallDeployment(tmp_path / "data")
    client = connect(tmp_path / "data")
    deployment.stop()
    handle = client.submit("open_books", BOOKS, key="never")
    closer = threading.Thread(target=client._close_and_log, daemon=True)
    closer.start()
    closer.join(WAIT_S)
    assert not closer.is_alive()
    with pytest.raises(IndefiniteError, match="closed"):
        handle.outcome(1)


@pytest.mark.parametrize("keeper", [True, False], ids=["brought up", "embedded"])
@pytest.mark.parametrize("iterations", range(12))
def test_close_returns_at_any_point_of_a_reconnection(
    deploy: Callable[..., SmallDeployment], keeper: bool, iterations: int
) -> None:
    deployment = deploy()
    client = connect(deployment.directory.path)
    client.deployment.wait_for_end = lambda: None  # type: ignore[method-assign]  # of this process
    connection: Any = client._connection
    loop, submitted, reached, closing = connection._loop, *(threading.Event() for _ in range(3))

    def iterate(left: int) -> None:
        submitted.wait()
        if left:
            loop.call_soon(iterate, left - 1)
        else:
            reached.set()
            closing.wait()

    def run(work: Any) -> Any:
        future = asyncio.run_coroutine_threadsafe(work, loop)
        closing.set()
        return future.result()

    connection.run = run
    loop.call_soon_threadsafe(iterate, iterations)
    again = deploy(keeper=keeper)
    handle = client.submit("open_books", BOOKS)
    submitted.set()
    assert reached.wait(WAIT_S)
    closer = threading.Thread(target=client._close_and_log, args=[0], daemon=True)
    closer.start()
    closer.join(WAIT_S)
    assert (closer.is_alive(), asyncio.all_tasks(loop), handle.done()) == (False, set(), True)
    # This request also makes the gateway accept every connection before it stops.
    assert None not in gateway_client.ask(again.gateway.address, [("users", 0)], 20)


def test_close_returns_even_if_a_task_ignores_its_cancellation(
    deploy: Callable[..., SmallDeployment], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raytx.client.connection.CANCEL_S_MAX", 0.01, raising=False)
    client = connect(deploy().directory.path)
    connection: Any = client._connection

    async def stubborn() -> None:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Future()
        await asyncio.Future()

    async def start() -> asyncio.Task[None]:
        return asyncio.create_task(stubborn())

    task = connection.run(start())
    closer = threading.Thread(target=client.close, daemon=True)
    closer.start()
    closer.join(WAIT_S)
    assert closer.is_alive() is False
    assert task.cancelling() == 1


def test_an_embedded_deployment_runs_until_its_last_user_has_left(
    deploy: Callable[..., SmallDeployment],
) -> None:
    deployment = deploy(keeper=False)
    first = connect(deployment.directory.path)
    second = connect(deployment.directory.path)
    # Like the console, this client does not keep the deployment alive.
    looking = Client(attach(deployment.directory.path))
    first.close()
    assert committed(second, "goes on")
    assert not deployment.unused.is_set()
    second.deployment.wait_for_end = lambda: None  # type: ignore[method-assign]  # of this process
    second.close()
    assert deployment.unused.wait(10)
    looking.close()


def test_an_embedded_deployment_waits_for_its_users_to_reconnect(tmp_path: Path, deploy) -> None:
    deployment = deploy(keeper=False)
    script = "import raytx, sys; c = raytx.connect('data'); print(flush=True); sys.stdin.read()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with ChildProcess([sys.executable, "-c", script], cwd=tmp_path, **pipes) as slow:
        try:
            slow.stdout.readline()
            slow.send_signal(signal.SIGSTOP)
            deployment.begin_restart()
            deployment.end_restart()
            with connect(deployment.directory.path) as brief:
                brief.deployment.wait_for_end = lambda: None
            assert not deployment.unused.is_set()
        finally:
            slow.kill()
    assert deployment.unused.wait(WAIT_S)


@pytest.mark.parametrize("for_any_host", [False, True])
def test_a_new_gateway_waits_although_no_earlier_user_is_found_here(monkeypatch, for_any_host):
    monkeypatch.setattr("raytx.rpc.server._node_ip", lambda: "127.0.0.1")
    unused = threading.Event()
    pids = [2**22 + 1]
    gateway = Gateway(Mock, Mock(), Mock(), unused.set, for_any_host=for_any_host, returning=pids)
    with contextlib.closing(gateway):
        assert unused.is_set() is False
        assert gateway.users() == (pids if for_any_host else [])


async def test_no_client_can_join_an_embedded_deployment_that_is_stopping(
    deploy: Callable[..., SmallDeployment],
) -> None:
    """The last user waits for the shutdown, which a new user could delay indefinitely."""
    deployment = deploy(keeper=False)

    def user() -> GatewayTransport:
        return GatewayTransport(
            deployment.directory, deployment.record, lambda _: None, lambda _: None, stays=True
        )

    last = user()
    late = user()
    await last.enter()
    assert msgspec.msgpack.decode(await (await last.session()).call("leave", 1)) is True
    with pytest.raises(IndefiniteError, match="is about to stop"):
        await late.enter()
    assert deployment.unused.is_set()
    last.close()
    late.close()
    while left := asyncio.all_tasks() - {asyncio.current_task()}:
        await asyncio.wait(left)
    # Connections close in the event loop's next iteration.
    await asyncio.sleep(0)


def test_users_of_an_embedded_deployment_are_notified_when_its_process_is_killed(
    tmp_path: Path,
) -> None:
    with in_a_process(tmp_path / "data") as process:
        client = connect(tmp_path / "data")
        handle = client.submit("open_books", BOOKS, key="wait")
        process.kill()
        process.wait()
        with pytest.raises(IndefiniteError, match="has stopped"):
            handle.outcome(WAIT_S)
        with pytest.raises(IndefiniteError, match="has stopped"):
            client.submit("open_books", BOOKS, key="again")
        client.close()


def test_a_version_mismatch_is_reported(deploy: Callable[..., SmallDeployment]) -> None:
    deployment = deploy(protocol=99)
    with pytest.raises(DefiniteError, match=r"E_CONFIG: another version.*protocol 99"):
        connect(deployment.directory.path)


def test_connecting_fails_if_no_deployment_is_running(tmp_path: Path) -> None:
    with pytest.raises(IndefiniteError, match="no deployment runs"):
        attach(tmp_path / "data")
    with pytest.raises(DefiniteError, match="no deployment has ever run"):
        connect(tmp_path / "data")


def test_down_lists_no_program_until_one_uses_the_embedded_deployment(deploy) -> None:
    deployment = deploy()
    record = msgspec.structs.replace(deployment.record, keeper=False)
    with pytest.raises(DefiniteError, match=r"stop those programs$"):
        refuse_embedded(deployment.directory, record)
