"""`raytx dev --fresh` rolls back no vote whose order may have committed."""

import shutil

import pytest

from raytx import DefiniteError
from raytx.actors.runtime.databases.access import DatabaseAccess
from raytx.cli.dev.app_process import start_afresh
from raytx.cli.dev.folder import NOTES, DevFolder
from raytx.errors import unreachable_error


def afresh(path, app):
    (path / NOTES).write_text("{}")
    folder = DevFolder(path)
    folder.note_other_runs = lambda: None
    start_afresh(folder, app)


def test_a_commit_that_fails_once_is_not_rolled_back(rig, ops, monkeypatch):
    with ops.stalled("west"):
        ops.kill()
    finish = DatabaseAccess.finish

    def fail_once(*_, **__):
        monkeypatch.setattr(DatabaseAccess, "finish", finish)
        raise unreachable_error("the connection was lost")

    monkeypatch.setattr(DatabaseAccess, "finish", fail_once)
    with pytest.raises(DefiniteError, match="has deleted nothing"):
        afresh(rig.data, rig.app)
    afresh(rig.data, rig.app)
    assert rig.balances() == [90, 110]


def test_a_copy_of_the_folder_leaves_the_originals_votes_alone(rig, ops, tmp_path_factory):
    assert rig.client
    rig.stop()
    copy = shutil.copytree(rig.data, tmp_path_factory.mktemp("copy") / "data")
    with ops.stalled("east", "west"):
        ops.kill()
    with pytest.raises(DefiniteError, match="has deleted nothing"):
        afresh(copy, rig.app)
    afresh(rig.data, rig.app)
    assert rig.balances() == [90, 110]
