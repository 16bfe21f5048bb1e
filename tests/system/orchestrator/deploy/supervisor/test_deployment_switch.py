from types import SimpleNamespace

from raytx import App
from raytx.orchestrator.definitions.settings import Settings
from raytx.orchestrator.deploy.launch import Supervision, new_record
from raytx.orchestrator.deploy.supervisor.deployment import ServingDeployment
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.storage.data_directory import DataDirectory


def test_a_switch_is_withdrawn_once_the_disk_has_room_again(tmp_path, monkeypatch):
    place = DataDirectory(tmp_path)
    record = new_record(place, "", App([], []), "a:app", Settings(), supervision=Supervision())
    deployment = ServingDeployment(SimpleNamespace(place=place, record=record))
    deployment.announce_switch(is_switching=True)

    def fail_once(_record):
        monkeypatch.undo()
        raise DefiniteError(ErrorCode.DATA_DIR, "the disk is full")

    monkeypatch.setattr(place, "write_record", fail_once)
    deployment.announce_switch(is_switching=False)
    assert not place.record().is_switching
