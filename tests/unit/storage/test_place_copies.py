import shutil

from raytx import App
from raytx.definitions.settings import Settings
from raytx.deploy.launch import Supervision, new_record
from raytx.storage.data_directory import DataDirectory
from raytx.storage.processes import this_process


def test_a_copied_directory_does_not_name_the_processes_of_the_original(tmp_path):
    place = DataDirectory(tmp_path / "data")
    place.prepare()
    guarded = Supervision(guardian=this_process())
    place.write_record(new_record(place, "", App([], []), "a:app", Settings(), supervision=guarded))
    copy = DataDirectory(shutil.copytree(place.path, tmp_path / "copy"))
    assert copy.running() is None
    assert copy.record().state == "stopped"
    assert copy.record().app == "a:app"
    (tmp_path / "link").symlink_to(place.path)
    assert DataDirectory(tmp_path / "link").running()
    moved = DataDirectory(place.path.rename(tmp_path / "moved"))
    assert moved.running()
    place.prepare()
    assert moved.running()
