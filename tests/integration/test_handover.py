"""`raytx reload` hands a running deployment over to new code, and takes it back."""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from integration.releases import (
    STOPS_AT_IMPORT,
    STOPS_IN_MIGRATION,
    WAIT_S_MAX,
    Releases,
    callers,
    finish,
    pids_of,
    release_of,
    until,
)
from raytx import connect
from raytx.orchestrator.deploy.reload_requests import wanted_code

pytestmark = pytest.mark.slow

NAPS = "    return (await tx", "    await tx.sleep(timedelta(seconds=0.5))\n    return (await tx"
FAILS_IN_ACTOR = "assert not in_new_actor(), 'not here'"
MIGRATION_FAILS_IN_ACTOR = STOPS_IN_MIGRATION.replace('stop_at("migration")', "1 / 0")


@pytest.fixture
def releases(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Releases]:
    monkeypatch.setattr(sys, "path", sys.path[:])
    is_postgres = getattr(request, "param", "") == "postgres"
    data = request.getfixturevalue("postgres_url") if is_postgres else tmp_path / "data"
    found = Releases(tmp_path, data, f"counters_{uuid.uuid4().hex[:8]}")
    found.write(1)
    found.up("--shards", "1")
    try:
        yield found
        assert found.raytx("audit")["ok"]
    finally:
        found.raytx("down")


@pytest.mark.parametrize("releases", ["sqlite", "postgres"], indirect=True)
def test_callers_are_served_through_a_reload_and_a_rollback(releases: Releases) -> None:
    first = releases.place.running()
    with connect(releases.data) as client, callers(client):
        before = pids_of(client)
        releases.write(2, STOPS_AT_IMPORT)
        with releases.stopped_at("import") as reload:
            assert release_of(client) == 1
        assert finish(reload)["reloaded"]
        assert release_of(client) == 2
        second, after = releases.place.running(), pids_of(client)
        assert (second.owner, second.servers) == (first.owner, first.servers)
        assert [name for name in after if after[name] == before[name]] == ["log"]
        until(lambda: [name for name in before if psutil.pid_exists(before[name])] == ["log"])

        # Each actor that restarts finds the run of the reload.
        for pid in after.values():
            os.kill(pid, signal.SIGKILL)
        assert release_of(client) == 2

        assert releases.raytx("reload", "--previous")["reloaded"]
        assert release_of(client) == 1
    status = releases.raytx("status")
    assert status["healthy"]
    assert any("rolled back" in one["what"] for one in status["advice"])


def test_transactions_that_the_new_code_would_change_are_waited_for(releases: Releases) -> None:
    releases.write(2, "", NAPS)
    releases.raytx("reload")
    with connect(releases.data) as client:
        done = threading.Event()

        def keep_one_open() -> list[int]:
            handles = []
            while not done.wait(0.1):
                handles.append(client.submit("alone", {}))
            return [one.outcome(WAIT_S_MAX).value for one in handles]

        with ThreadPoolExecutor(1) as pool:
            values = pool.submit(keep_one_open)
            try:
                releases.write(3)
                assert releases.raytx("reload")["reloaded"]
            finally:
                done.set()
        assert set(values.result()) <= {2, 3}
        assert releases.raytx("list", "--parked")["transactions"] == []
        assert release_of(client) == 3


def test_code_that_fails_to_start_leaves_the_old_release(releases: Releases) -> None:
    with connect(releases.data) as client, callers(client):
        before = pids_of(client)
        releases.write(2, FAILS_IN_ACTOR)
        refusal = json.dumps(releases.raytx("reload", expect=2))
        assert "the old code keeps running" in refusal
        assert "not here" in refusal
        assert pids_of(client) == before

    with connect(releases.data) as client:
        releases.write(3, MIGRATION_FAILS_IN_ACTOR)
        refusal = json.dumps(releases.raytx("reload", expect=2))
        assert "the old code is running again" in refusal
        assert "ZeroDivisionError" in refusal
        assert release_of(client) == 1
    assert "no copy of an earlier" in json.dumps(releases.raytx("reload", "--previous", expect=2))


def test_a_service_that_migrates_pauses_alone(releases: Releases) -> None:
    with connect(releases.data) as client:
        assert release_of(client) == 1
        releases.write(2, STOPS_IN_MIGRATION)
        with releases.stopped_at("migration") as reload:
            held = client.submit("both", {})
            asked = client.query("left", "count", {"key": "probe"}, timeout_s=WAIT_S_MAX)
            assert client.submit("alone", {}).outcome(WAIT_S_MAX).value == 2
            # The submit has not begun, so its deadline is not running.
            assert releases.raytx("list", "--saga", "both", "--state", "open")["transactions"] == []
        assert finish(reload)["reloaded"]
        assert held.outcome(WAIT_S_MAX).value == [2, 2, 2]
        assert asked.answer() == {"release": 2, "count": 1}


def test_a_kill_during_a_reload_leaves_one_whole_release(releases: Releases) -> None:
    with connect(releases.data) as client, callers(client):
        releases.write(2, STOPS_AT_IMPORT)
        with releases.stopped_at("import") as reload:
            os.kill(releases.place.running().servers["gcs_server"], signal.SIGKILL)
            assert "has interrupted this one" in json.dumps(finish(reload, 2))
        assert release_of(client) == 1

        with releases.stopped_at("import") as reload:
            reload.kill()
            reload.communicate()
            os.kill(pids_of(client)["log"], signal.SIGKILL)
        until(lambda: not wanted_code(releases.place.path))
        assert release_of(client) == 2

        releases.write(3, STOPS_IN_MIGRATION)
        with releases.stopped_at("migration") as reload:
            os.kill(releases.place.running().servers["gcs_server"], signal.SIGKILL)
        assert finish(reload)["reloaded"]
        assert release_of(client) == 3
