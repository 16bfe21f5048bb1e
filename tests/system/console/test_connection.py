"""The console's connection follows a deployment that is reloaded, goes down and comes up."""

from __future__ import annotations

from contextlib import closing

import msgspec
import pytest

from polling import until
from raytx.admin.operator import Operator
from raytx.console import connection as module
from raytx.console.connection import ConnectionState, ConsoleConnection
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError
from raytx.storage.data_directory import DataDirectory
from system.deploy.small_deployment import SmallDeployment

PAUSE = {"flow": "added_later", "who": "ann", "reason": "a test"}


@pytest.fixture
def link(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "SAMPLE_S", 0.01)
    monkeypatch.setattr(module, "RETRY_S", 0.01)
    directory = DataDirectory(tmp_path)
    directory.prepare()
    with closing(ConsoleConnection(directory)) as found:
        found.start()
        yield found
    found._sampler.join()


def reaches(link, state: ConnectionState) -> None:
    until(lambda: link.status.state, state)


def samples_again(link) -> None:
    before = link.latest()
    until(lambda: link.latest() not in (None, before))


def test_the_console_follows_a_reload_a_stop_and_a_new_start(link, tmp_path, monkeypatch):
    monkeypatch.setattr(Operator, "retry", lambda self, ids, who: [self._client.deployment.run])
    with pytest.raises(DefiniteError, match="nothing was done"):
        link.request("retry", {})
    for _ in range(2):
        deployment = SmallDeployment(tmp_path)
        try:
            reaches(link, ConnectionState.ATTACHED)
            samples_again(link)
            assert [one.name for one in link.latest().statuses] == ["log", "shard-0"]
            deployment.begin_restart()
            reaches(link, ConnectionState.STARTING)
            with pytest.raises(DefiniteError, match="nothing was done: the deployment is starting"):
                link.request("retry", {})
            deployment.end_restart()
            reaches(link, ConnectionState.ATTACHED)
            samples_again(link)
            answer = link.request("retry", {"transactions": [], "who": "ann"})
            assert answer == [deployment.record.run]
        finally:
            deployment.stop()
        reaches(link, ConnectionState.DOWN)


def test_a_saga_that_was_deployed_after_the_app_was_imported_can_be_paused(link, tmp_path):
    deployment = SmallDeployment(tmp_path, input_shapes={"added_later": {}})
    try:
        reaches(link, ConnectionState.ATTACHED)
        with pytest.raises(DefiniteError, match="never_added"):
            link.request("pause", PAUSE | {"flow": "never_added"})
        # The name is accepted, and the call fails only because this deployment has no log.
        with pytest.raises(IndefiniteError, match="log did not answer"):
            link.request("pause", PAUSE)
    finally:
        deployment.stop()


def test_sampling_continues_while_the_database_is_unavailable(link, tmp_path, monkeypatch):
    def unavailable(_):
        raise IndefiniteError(ErrorCode.UNREACHABLE, "no database")

    deployment = SmallDeployment(tmp_path)
    try:
        reaches(link, ConnectionState.ATTACHED)
        monkeypatch.setattr(DataDirectory, "is_shared", True)
        monkeypatch.setattr(DataDirectory, "running", unavailable)
        for _ in range(2):
            samples_again(link)
        assert link.status.state is ConnectionState.ATTACHED
    finally:
        deployment.stop()


def test_a_failed_connection_to_the_deployment_is_reported_and_retried(link, tmp_path):
    deployment = SmallDeployment(tmp_path, protocol=0)
    try:
        reaches(link, ConnectionState.LOST)
        assert link.status.reason.startswith("E_CONFIG: another version")
    finally:
        deployment.stop()
    reaches(link, ConnectionState.DOWN)


def test_a_record_that_cannot_be_read_is_reported(link, tmp_path):
    (tmp_path / "deployment.json").write_bytes(msgspec.json.encode({"schema": 1}))
    reaches(link, ConnectionState.LOST)
    assert "deployment.json" in link.status.reason
