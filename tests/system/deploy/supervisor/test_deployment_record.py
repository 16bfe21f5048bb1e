from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from raytx import App
from raytx.definitions.settings import Settings
from raytx.deploy.launch import Supervision, new_record
from raytx.deploy.processes.leftovers import clean_up
from raytx.deploy.start_stop import bring_down
from raytx.deploy.supervisor.deployment import HostedDeployment, ServingDeployment, start_deployment
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, unreachable_error
from raytx.storage.data_directory import DataDirectory


def test_a_switch_is_withdrawn_once_the_disk_has_room_again(tmp_path, monkeypatch):
    place = DataDirectory(tmp_path)
    record = new_record(place, "", App([], []), "a:app", Settings(), supervision=Supervision())
    deployment = ServingDeployment(SimpleNamespace(place=place, record=record, settings=Settings()))
    deployment.announce_switch(is_switching=True)

    def fail_once(_record):
        monkeypatch.undo()
        raise DefiniteError(ErrorCode.DATA_DIR, "the disk is full")

    monkeypatch.setattr(place, "write_record", fail_once)
    deployment.announce_switch(is_switching=False)
    assert not place.record().is_switching


def test_a_deployment_stops_its_actors_on_a_full_disk(tmp_path, monkeypatch):
    place = DataDirectory(tmp_path)
    ray = Mock()
    record = new_record(place, "", App([], []), "a:app", Settings(), supervision=Supervision())
    place.write_record = Mock(side_effect=DefiniteError(ErrorCode.DATA_DIR, "the disk is full"))
    for name in ("kill_run", "leave"):
        monkeypatch.setattr(f"{HostedDeployment.__module__}.{name}", getattr(ray, name))
    launcher = SimpleNamespace(place=place, record=record, settings=Settings())
    HostedDeployment(launcher, place.lock(), Supervision()).stop()
    assert [name for name, _, _ in ray.mock_calls] == ["kill_run", "leave"]


def killed_on_a_cluster(tmp_path):
    place = DataDirectory(tmp_path / "data")
    place.prepare()
    record = new_record(place, "", App([], []), "a:app", Settings(), supervision=Supervision())
    dead = replace(record.owner, started=0)
    place.write_record(replace(record, state="serving", owner=dead, address="127.0.0.1:1"))
    return place


def test_a_failed_start_does_not_forget_the_actors_of_a_killed_supervisor(tmp_path, monkeypatch):
    place = killed_on_a_cluster(tmp_path)
    record = place.record()
    join = Mock(side_effect=unreachable_error("no answer"))
    monkeypatch.setattr(f"{HostedDeployment.__module__}.join", join)
    with pytest.raises(IndefiniteError, match="no answer"):
        start_deployment(place.path, "raytx.actors.shop:app", address="127.0.0.1:1")
    assert getattr(clean_up(place), "namespace", None) == record.namespace


def test_down_removes_the_actors_of_a_killed_supervisor_on_a_full_disk(tmp_path, monkeypatch):
    place = killed_on_a_cluster(tmp_path)
    remove = Mock()
    place.write_record = Mock(side_effect=DefiniteError(ErrorCode.DATA_DIR, "the disk is full"))
    monkeypatch.setattr("raytx.deploy.processes.ray_head.remove_actors", remove)
    assert bring_down(place)
    remove.assert_called_once_with(place.record())


def test_down_explains_a_lock_that_it_cannot_open(tmp_path):
    (tmp_path / "lock").mkdir()
    with pytest.raises(DefiniteError, match="E_DATA_DIR: "):
        bring_down(DataDirectory(tmp_path))


def test_a_failed_down_leaves_the_actors_for_the_next_one(tmp_path, monkeypatch):
    place = killed_on_a_cluster(tmp_path)
    record = place.record()
    remove = Mock(side_effect=[unreachable_error("no answer"), None])
    monkeypatch.setattr("raytx.deploy.processes.ray_head.remove_actors", remove)
    with pytest.raises(IndefiniteError, match="no answer") as failed:
        bring_down(place)
    assert bring_down(place)
    remove.assert_called_with(record)
    assert not bring_down(place)
    assert "--cluster-is-gone" in failed.value.message


def test_down_forgets_the_actors_of_a_cluster_that_is_gone(tmp_path, monkeypatch):
    place = killed_on_a_cluster(tmp_path)
    remove = Mock()
    monkeypatch.setattr("raytx.deploy.processes.ray_head.remove_actors", remove)
    assert bring_down(place, cluster_is_gone=True)
    assert (place.record().state, remove.called) == ("stopped", False)
