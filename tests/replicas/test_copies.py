"""A dump or a snapshot names the original's deployment, and must never lead a process to it."""

import signal
import subprocess
import sys
from contextlib import ExitStack
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from child_processes import ChildProcess
from polling import WAIT_S
from raytx import connect
from raytx.deploy import record as records
from raytx.deploy import remote_control
from raytx.deploy.processes.leftovers import clean_up
from raytx.deploy.replicas.election import Ballot
from raytx.deploy.start_stop import bring_down
from raytx.errors import DefiniteError, IndefiniteError
from raytx.storage.engines import place_at
from raytx.storage.place import UNCONFIRMED
from raytx.storage.postgres import lease
from raytx.storage.postgres.reader_pool import _close_idle
from raytx.storage.processes import identify
from raytx.testing.postgres_server import PostgresServer, find_programs
from raytx.wire.address import ActorAddress
from signals import send_signal

# libpq's variables decide which server this names.
URL = "postgresql://postgres@/postgres"
GATEWAY = ActorAddress("original", b"token", host="127.0.0.1", port=1)


class Environments(ExitStack):
    """Production and staging, which spell the URL alike and share a machine and a user."""

    def start(self, monkeypatch):
        self._monkeypatch = monkeypatch
        self.production = self.enter_context(PostgresServer(fsync="off"))
        self.enter(self.production)
        return self

    def enter(self, server):
        self._monkeypatch.setenv("PGHOST", str(server.directory))
        _close_idle()
        return place_at(URL)

    def enter_copy(self, kind):
        staging = self.enter_context(PostgresServer(empty=kind == "snapshot", fsync="off"))
        if kind == "snapshot":
            staging.copy(self.production)
            staging.start()
        else:
            dump = _run("pg_dump", "--schema", "raytx", self.production.url)
            _run("psql", "-q", staging.url, input=dump)
        return self.enter(staging)

    def restart(self):
        self.production.stop()
        self.production.start()


def _run(program, *words, **options):
    command = [find_programs() / program, *words]
    return subprocess.run(command, check=True, capture_output=True, **options).stdout


@pytest.fixture
def environments(postgres_installed, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(records, "UNCONFIRMED_S_MAX", 0)
    with Environments() as made:
        yield made.start(monkeypatch)


@pytest.fixture
def supervisor():
    with ChildProcess([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        yield process
        send_signal(process, signal.SIGKILL)


@pytest.mark.parametrize("kind", ["dump", "snapshot"])
@pytest.mark.parametrize("has_replicas", [True, False])
def test_nothing_in_a_copy_leads_to_the_original(
    environments, contender, supervisor, kind, has_replicas
):
    owner = identify(supervisor.pid)
    original = contender(url=URL, process=owner).lead(
        on_cluster=has_replicas,
        own_head=False,
        gateway=GATEWAY,
        address="127.0.0.1:2",
        processes=[owner],
        # Replicas have no guardian.
        guardian=None if has_replicas else owner,
        surroundings=place_at(URL).surroundings(),
    )
    copy = environments.enter_copy(kind)
    for found in filter(None, (copy.running(), copy.record())):
        assert found.gateway is None
        assert found.address == ""
        assert found.namespace == ""
        assert found.processes == []
        assert found.guardian is None
    with pytest.raises(IndefiniteError, match="no deployment runs"):
        connect(URL, start=False)
    with (
        patch.object(remote_control, "LEASE_S", 0),
        patch("psutil.process_iter", return_value=[Mock(info={"name": "raylet"})]),
        patch("raytx.deploy.processes.ray_head.join") as join,
    ):
        bring_down(copy)
    assert (supervisor.poll(), join.called, copy.running()) == (None, False, None)
    assert environments.enter(environments.production).running() == original.record


@pytest.mark.parametrize("has_replicas", [True, False])
def test_a_copy_on_the_originals_machine_needs_a_directory_of_its_own(
    environments, contender, has_replicas
):
    place = place_at(URL)
    contender(url=URL, process=lease.this_process()).lead(
        on_cluster=has_replicas, surroundings=place.surroundings()
    )
    place.prepare()
    written = (place.path / "deployment.json").read_bytes()
    copy = environments.enter_copy("dump")
    with patch.object(remote_control, "LEASE_S", 0):
        bring_down(copy)
    with pytest.raises(DefiniteError, match="set XDG_STATE_HOME"):
        copy.prepare()
    assert (place.path / "deployment.json").read_bytes() == written


def test_a_copy_with_a_directory_of_its_own_can_start_after_down(
    environments, contender, monkeypatch, tmp_path
):
    contender(url=URL, process=lease.this_process()).lead(surroundings=place_at(URL).surroundings())
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "staging"))
    monkeypatch.setattr(remote_control, "LEASE_S", 0)
    copy = environments.enter_copy("dump")
    assert bring_down(copy)
    copy.prepare()
    assert copy.running() is None


@pytest.mark.parametrize("is_of_old_release", [True, False])
def test_a_copy_that_is_down_does_not_fall_back_on_the_originals_record(
    environments, contender, supervisor, monkeypatch, is_of_old_release
):
    surroundings = None if is_of_old_release else place_at(URL).surroundings()
    contender(url=URL, process=identify(supervisor.pid)).lead(
        on_cluster=False, surroundings=surroundings
    )
    with monkeypatch.context() as staging:
        staging.setenv("PGHOST", "/nonexistent")
        _close_idle()
        with pytest.raises(IndefiniteError):
            bring_down(place_at(URL))
    assert supervisor.poll() is None


def test_other_variables_for_the_same_server_find_the_deployment(
    environments, contender, monkeypatch
):
    place = place_at(URL)
    active = contender(url=URL, process=lease.this_process())
    active.lead(on_cluster=False, surroundings=place.surroundings())
    environments.production.stop()
    assert place.running() == active.record
    monkeypatch.setenv("PGPORT", "5432")
    with pytest.raises(IndefiniteError):
        place.running()
    environments.production.start()
    active.write()
    assert place.running() == active.record


@pytest.mark.parametrize("survivor", ["supervisor", "log"])
def test_the_original_confirms_its_record_after_a_restart(environments, contender, survivor):
    active = contender(url=URL).lead(gateway=GATEWAY)
    environments.restart()
    assert active.place.running().state == UNCONFIRMED
    if survivor == "log":
        active.place.open_log(active.record.run).close()
    else:
        active.write()
    assert active.place.running() == active.record


def test_a_log_that_a_command_opens_confirms_nothing(environments, contender):
    contender(url=URL).lead(gateway=GATEWAY)
    copy = environments.enter_copy("snapshot")
    copy.end_run(())
    assert copy.running().state == UNCONFIRMED


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_standby_outlives_a_restart_that_the_active_replica_does_not(
    environments, contender, monkeypatch, is_stopped
):
    active = contender(url=URL).lead()
    standby = contender(url=URL)
    standby.look()
    environments.restart()
    assert standby.look() is Ballot.HELD
    monkeypatch.setattr(lease, "LEASE_S", 0)
    if is_stopped:
        monkeypatch.setattr(remote_control, "LEASE_S", 0)
        bring_down(place_at(active.place.data))
    assert standby.look() is (Ballot.STOPPED if is_stopped else Ballot.ELECTED)


def test_a_killed_supervisor_is_cleaned_up_after_a_restart_of_the_server(environments, contender):
    with ChildProcess([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as left:
        dead = replace(lease.this_process(), started=0)
        killed = contender(url=URL, process=dead).lead(
            on_cluster=False,
            processes=[identify(left.pid)],
            surroundings=place_at(URL).surroundings(),
        )
        environments.restart()
        assert clean_up(place_at(URL)) == killed.record
        assert left.wait(WAIT_S) < 0
