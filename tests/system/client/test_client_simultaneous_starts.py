"""Programs that start on one data directory at the same time share one deployment.

Lock, record and gateway are real. Supervisors are threads here, and processes in
tests/integration/starting/test_programs_with_ray.py.
"""

from __future__ import annotations

import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from child_processes import ChildProcess
from polling import WAIT_S
from raytx import DefiniteError, connect
from raytx.client.client import Client
from raytx.deploy.connection import attachment
from raytx.storage.data_directory import DataDirectory
from raytx.storage.place import DeploymentRecord, Place, starting_again
from raytx.storage.processes import identify
from system.deploy.small_deployment import APP, SmallDeployment

BOOKS = {"accounts": [{"account": "ann", "amount_minor": 1}]}


class Supervisors:
    """Replaces `bring_up`: each start gets the lock or is refused, and stops with its last user.

    Attributes:
        started: the deployments that got the lock.
        before, after: called before a start, and when it has succeeded.
    """

    def __init__(self) -> None:
        self.started: list[SmallDeployment] = []
        self.before: Callable[[], object] = lambda: None
        self.after: Callable[[], object] = lambda: None
        self._threads: list[threading.Thread] = []

    def bring_up(self, place: Place, app: str, *_: Any, **_more: Any) -> tuple[Any, Any]:
        self.before()
        deployment = SmallDeployment(place.path, keeper=False, app=app)
        self.started.append(deployment)
        thread = threading.Thread(target=lambda: deployment.unused.wait() and deployment.stop())
        self._threads.append(thread)
        thread.start()
        self.after()
        return deployment.record, SimpleNamespace(wait=thread.join)

    def wait_for_end(self) -> None:
        for thread in self._threads:
            thread.join()


@pytest.fixture
def supervisors(monkeypatch: pytest.MonkeyPatch) -> Iterator[Supervisors]:
    made = Supervisors()
    monkeypatch.setattr(attachment, "bring_up", made.bring_up)
    monkeypatch.setattr(attachment.Deployment, "wait_for_end", made.wait_for_end)
    yield made
    for deployment in made.started:
        deployment.unused.set()
    made.wait_for_end()


def places_an_order(client: Client) -> bool:
    return client.submit("open_books", BOOKS).outcome(WAIT_S).committed


def last_record(data: Path) -> DeploymentRecord:
    """Run a deployment, stop it, and return the record that it had while serving."""
    deployment = SmallDeployment(data)
    deployment.stop()
    return deployment.record


@pytest.mark.parametrize(
    ("before", "apps"),
    [
        ("nothing", [APP] * 2),
        ("nothing", [APP] * 4),
        ("nothing", [APP, "raytx.actors.shop:app"]),
        ("stopped", [None] * 3),
        ("killed", [APP, None]),
    ],
    ids=["two", "four", "two names of one app", "an old directory", "after a crash"],
)
def test_one_program_starts_the_deployment_and_all_use_it(
    supervisors: Supervisors, tmp_path: Path, before: str, apps: list[str | None]
) -> None:
    if before != "nothing":
        record = last_record(tmp_path)
    if before == "killed":
        with ChildProcess(["/bin/cat"], stdin=subprocess.PIPE) as owner:
            record = msgspec.structs.replace(record, owner=identify(owner.pid))
        DataDirectory(tmp_path).write_record(record)
    # Every program first sees that no deployment is running.
    all_there = threading.Barrier(len(apps), timeout=WAIT_S)
    supervisors.before = all_there.wait
    with ThreadPoolExecutor(len(apps)) as programs:
        clients = list(programs.map(lambda app: connect(tmp_path, app=app), apps))
    (deployment,) = supervisors.started
    assert {client.deployment.run for client in clients} == {deployment.record.run}
    assert sum(client.deployment.owned for client in clients) == 1
    # The program that started the deployment leaves first.
    for client in sorted(clients, key=lambda client: not client.deployment.owned):
        assert places_an_order(client)
        client.close()
    assert deployment.directory.running() is None


def test_a_program_that_loses_the_race_to_raytx_up_uses_that_deployment(
    supervisors: Supervisors, tmp_path: Path
) -> None:
    with ExitStack() as stack:
        supervisors.before = lambda: stack.callback(SmallDeployment(tmp_path).stop)
        with connect(tmp_path, app=APP) as client:
            assert places_an_order(client)
        assert (client.deployment.owned, client.deployment.serves()) == (False, True)


def test_a_program_that_loses_the_race_to_another_app_gets_an_error_naming_that_app(
    supervisors: Supervisors, tmp_path: Path
) -> None:
    with ExitStack() as stack:
        supervisors.before = lambda: stack.callback(SmallDeployment(tmp_path).stop)
        with pytest.raises(
            DefiniteError, match=f"E_CONFIG: app: .* runs '{APP}', not .*two_banks:app"
        ):
            connect(tmp_path, app="two_banks:app")


@pytest.mark.parametrize("has_record", [False, True], ids=["with the lock", "with a record"])
def test_a_program_starts_the_deployment_itself_if_the_winner_dies_while_starting(
    supervisors: Supervisors, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_record: bool
) -> None:
    directory = DataDirectory(tmp_path)
    record = starting_again(last_record(tmp_path))
    lock = directory.lock()
    with ChildProcess(["/bin/cat"], stdin=subprocess.PIPE, pass_fds=[lock._fd]) as winner:
        lock.release()
        if has_record:
            directory.write_record(msgspec.structs.replace(record, owner=identify(winner.pid)))

        def dies(_seconds: float) -> None:
            winner.kill()
            winner.wait()

        clock = SimpleNamespace(monotonic=time.monotonic, sleep=dies)
        monkeypatch.setattr("raytx.deploy.record.time", clock)
        monkeypatch.setattr("raytx.deploy.record.time", clock)
        with connect(tmp_path, app=APP) as client:
            assert client.deployment.owned
            assert places_an_order(client)


def test_a_program_restarts_its_deployment_if_another_program_stops_it_first(
    supervisors: Supervisors, tmp_path: Path
) -> None:
    def comes_and_goes() -> None:
        supervisors.after = lambda: None
        connect(tmp_path, app=APP).close()

    supervisors.after = comes_and_goes
    with connect(tmp_path, app=APP) as client:
        assert places_an_order(client)
    assert len(supervisors.started) == 2
