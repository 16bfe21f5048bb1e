"""`raytx reload` hands a running deployment over to new code, and takes it back."""

from __future__ import annotations

import json
import os
import shutil
import signal
import sys
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from integration.releases import (
    STOPS_AT_IMPORT,
    STOPS_IN_MIGRATION,
    Releases,
    callers,
    finish,
    pids_of,
    release_of,
)
from needs import on_postgres
from polling import WAIT_S, until
from raytx import connect
from raytx.deploy.reloads.reload_requests import wanted_code
from samples import sample
from signals import send_signal

pytestmark = pytest.mark.needs_ray

NAPS = "    return (await tx", "    await tx.sleep(timedelta(seconds=0.5))\n    return (await tx"
FAILS_IN_ACTOR = "assert not in_new_actor(), 'not here'"
MIGRATION_FAILS_IN_ACTOR = STOPS_IN_MIGRATION.replace('stop_at("migration")', "1 / 0")


@contextmanager
def first_release(folder: Path, data: Path | str) -> Iterator[Releases]:
    found = Releases(folder, data, f"counters_{uuid.uuid4().hex[:8]}")
    found.write(1)
    found.up("--shards", "1")
    try:
        yield found
        assert found.raytx("audit")["ok"]
    finally:
        found.raytx("down")


@pytest.fixture(autouse=True)
def _path_restored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", sys.path[:])


@pytest.fixture
def releases(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Releases]:
    is_postgres = getattr(request, "param", "") == "postgres"
    data = request.getfixturevalue("postgres_url") if is_postgres else tmp_path / "data"
    with first_release(tmp_path, data) as found:
        yield found


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Releases]:
    """One deployment for the tests that end with release 1 running, and without a migration."""
    folder = tmp_path_factory.mktemp("shared")
    with first_release(folder, folder / "data") as found:
        yield found


@pytest.mark.parametrize(
    "releases", [*sample([], long=["sqlite"]), on_postgres("postgres")], indirect=True
)
def test_callers_are_served_through_a_reload_and_a_rollback(releases: Releases) -> None:
    first = releases.place.running()
    with connect(releases.data) as client, callers(client):
        before = pids_of(client)
        releases.write(2, STOPS_AT_IMPORT)
        with releases.stopped_at("import") as reload:
            assert release_of(client) == 1
        assert finish(reload)["reloaded"]
        assert release_of(client) == 2
        second = releases.place.running()
        after = pids_of(client)
        assert second.owner == first.owner
        assert second.servers == first.servers
        assert [name for name in after if after[name] == before[name]] == ["log"]
        until(lambda: [name for name in before if psutil.pid_exists(before[name])] == ["log"])

        # Each actor that restarts finds the run of the reload.
        for pid in after.values():
            send_signal(pid, signal.SIGKILL)
        assert release_of(client) == 2

        assert releases.raytx("reload", "--previous")["reloaded"]
        assert release_of(client) == 1
    status = releases.raytx("status")
    assert status["healthy"]
    assert any("rolled back" in one["what"] for one in status["advice"])


def test_a_service_that_migrates_pauses_alone(releases: Releases) -> None:
    assert "no copy of an earlier" in json.dumps(releases.raytx("reload", "--previous", expect=2))
    with connect(releases.data) as client:
        assert release_of(client) == 1
        releases.write(2, STOPS_IN_MIGRATION)
        with releases.stopped_at("migration") as reload:
            held = client.submit("both", {})
            asked = client.query("left", "count", {"key": "probe"}, timeout_s=WAIT_S)
            assert client.submit("alone", {}).outcome(WAIT_S).value == 2
            # The submit has not begun, so its deadline is not running.
            assert releases.raytx("list", "--flow", "both", "--state", "open")["transactions"] == []
        assert finish(reload)["reloaded"]
        assert held.outcome(WAIT_S).value == [2, 2, 2]
        assert asked.answer() == {"release": 2, "count": 1}


def test_a_kill_during_a_reload_leaves_one_whole_release(releases: Releases) -> None:
    with connect(releases.data) as client, callers(client):
        releases.write(2, STOPS_AT_IMPORT)
        with releases.stopped_at("import") as reload:
            send_signal(releases.place.running().servers["gcs_server"], signal.SIGKILL)
            assert "has interrupted this one" in json.dumps(finish(reload, 2))
        assert release_of(client) == 1

        with releases.stopped_at("import") as reload:
            send_signal(reload, signal.SIGKILL)
            reload.communicate()
            send_signal(pids_of(client)["log"], signal.SIGKILL)
        until(lambda: not wanted_code(releases.place.path))
        assert release_of(client) == 2

        releases.write(3, STOPS_IN_MIGRATION)
        with releases.stopped_at("migration") as reload:
            send_signal(releases.place.running().servers["gcs_server"], signal.SIGKILL)
        assert finish(reload)["reloaded"]
        assert release_of(client) == 3


def test_releases_in_folders_of_their_own_outlive_the_first(tmp_path: Path) -> None:
    def publish(number: int) -> Path:
        folder = tmp_path / f"08:{number}"
        folder.mkdir()
        current.unlink(missing_ok=True)
        current.symlink_to(folder)
        releases.write(number)
        return folder

    def running() -> int:
        return releases.raytx("query", "left", "count", "{}", "--timeout", "120")["release"]

    current = tmp_path / "current"
    releases = Releases(current, tmp_path / "a:b ${HOME} 'é%41?#", "counters")
    releases.environment = os.environ | {"PWD": str(current)}
    first = publish(1)
    releases.up("--shards", "1")
    try:
        second = publish(2)
        shutil.rmtree(first)
        elsewhere = Releases(tmp_path, releases.data, "counters")
        assert elsewhere.raytx("reload")["folders"] == [str(second)]
        releases.write(3)
        assert running() == 2
        before = releases.place.running()
        send_signal(before.servers["gcs_server"], signal.SIGKILL)
        until(lambda: releases.place.running().run != before.run)
        assert running() == 2
        assert elsewhere.raytx("reload")["reloaded"]
        assert running() == 3
    finally:
        releases.raytx("down")


def test_transactions_that_the_new_code_would_change_are_waited_for(shared: Releases) -> None:
    shared.write(2, "", NAPS)
    shared.raytx("reload")
    with connect(shared.data) as client:
        done = threading.Event()

        def keep_one_open() -> list[int]:
            handles = []
            while not done.wait(0.1):
                handles.append(client.submit("alone", {"key": "nap"}))
            return [one.outcome(WAIT_S).value for one in handles]

        with ThreadPoolExecutor(1) as pool:
            values = pool.submit(keep_one_open)
            try:
                shared.write(1)
                assert shared.raytx("reload")["reloaded"]
            finally:
                done.set()
        assert set(values.result()) <= {2, 1}
        assert shared.raytx("list", "--parked")["transactions"] == []
        assert release_of(client) == 1


def test_code_that_fails_to_start_leaves_the_old_release(shared: Releases) -> None:
    previous = shared.raytx("status")["code"]["previous"]
    with connect(shared.data) as client, callers(client):
        before = pids_of(client)
        shared.write(2, FAILS_IN_ACTOR)
        refusal = json.dumps(shared.raytx("reload", expect=2))
        assert "the old code keeps running" in refusal
        assert "not here" in refusal
        assert pids_of(client) == before

    with connect(shared.data) as client:
        shared.write(3, MIGRATION_FAILS_IN_ACTOR)
        refusal = json.dumps(shared.raytx("reload", expect=2))
        assert "the old code is running again" in refusal
        assert "ZeroDivisionError" in refusal
        assert release_of(client) == 1
    assert shared.raytx("status")["code"]["previous"] == previous


def test_a_reload_waits_for_one_that_goes_on_after_an_interrupt(shared: Releases) -> None:
    good = shared.place.running().code
    shared.write(2, STOPS_AT_IMPORT)
    with shared.stopped_at("import") as first:
        wrong = wanted_code(shared.place.path)
        send_signal(first, signal.SIGTERM)
        assert f"the deploy of release {wrong} goes on" in first.communicate()[1]
        assert shared.raytx("status")["code"]["deploying"] == wrong
        shared.write(1)
        second = shared.start("reload")
        assert "waiting for the reload" in second.stderr.readline()
    assert finish(second)["reloaded"]
    code = shared.raytx("status")["code"]
    assert code["digest"] == good
    assert code["previous"] == wrong
    assert code["deploying"] is None


def test_an_entry_that_is_written_during_a_reload_cannot_break_its_migration(
    shared: Releases,
) -> None:
    migration = "def cut(key, value): return {key[2]: value}\nCounter.state_migrations = [cut]"
    shared.write(2, STOPS_AT_IMPORT + migration, ('key: str = "k"', "key: str"))
    one_way, _, *required = shared.raytx("reload", "--check")["warnings"]
    assert "cannot be taken back" in one_way
    assert all("new required field 'key'" in text for text in required)
    assert len(required) == 4
    with connect(shared.data) as client:
        with shared.stopped_at("import") as reload:
            assert client.submit("alone", {"key": "k"}).outcome(WAIT_S).committed
        refusal = finish(reload, 2)["error"]["message"]
        assert refusal.startswith("the old code keeps running: service 'right'")
        assert release_of(client) == 1


def test_status_names_a_release_with_a_typo_until_it_is_rolled_back(shared: Releases) -> None:
    def failing() -> list[dict]:
        return [one for one in shared.raytx("status")["advice"] if "aborted" in one["what"]]

    shared.write(2, "", ("entry)).release", "entry)).relaese"))
    broken = shared.raytx("reload")["release"]
    with connect(shared.data) as client:
        assert release_of(client) == 2
        assert client.submit("alone", {"key": "typo"}).outcome(WAIT_S).code == "E_FLOW_FAILED"
    (advice,) = failing()
    assert all(word in advice["what"] for word in ("of alone", broken, "relaese"))
    assert "`raytx reload --previous`" in advice["do"]
    shared.raytx("reload", "--previous")
    assert failing() == []
