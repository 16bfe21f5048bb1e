"""`raytx dev` deletes and overwrites only what it has made."""

import sys

import pytest

from child_processes import ChildProcess
from polling import WAIT_S
from raytx import DefiniteError, Settings, connect
from raytx.actors.shop import app
from raytx.cli.dev.app_process import start_afresh
from raytx.cli.dev.folder import DevFolder


def run_app(folder, *, as_dev):
    connect(folder.path, app=app, in_process=True, settings=Settings(fail_fast=as_dev)).close()


def test_the_users_files_in_the_folder_are_kept(tmp_path):
    (tmp_path / ".gitignore").write_text("mine\n")
    folder = DevFolder(tmp_path)
    with folder.claim():
        (tmp_path / "uploads").mkdir()
        for name in "uploads/photo.png", "customers.json":
            (tmp_path / name).touch()
        before = set(tmp_path.rglob("*"))
        run_app(folder, as_dev=True)
        start_afresh(folder, app)
    assert set(tmp_path.rglob("*")) == before | {tmp_path / "lock"}
    assert (tmp_path / ".gitignore").read_text() == "mine\n"


def test_data_that_has_run_outside_development_is_kept(tmp_path):
    folder = DevFolder(tmp_path)
    with folder.claim():
        run_app(folder, as_dev=True)
    run_app(folder, as_dev=False)
    for _ in range(2):
        with folder.claim():
            with pytest.raises(DefiniteError, match="may have real orders"):
                start_afresh(folder, app)
            assert folder.place.exists()
            run_app(folder, as_dev=True)


def test_the_folder_of_a_start_that_has_failed_is_used(tmp_path):
    data = tmp_path / "data"
    words = ["up", "--in-process", "--data", str(data), "--app", "missing:app"]
    with ChildProcess([sys.executable, "-m", "raytx.cli.main", *words], cwd=tmp_path) as up:
        assert up.wait(WAIT_S) == 2
    assert (data / "lock").exists()
    folder = DevFolder(data)
    with folder.claim():
        run_app(folder, as_dev=True)


def test_a_users_folder_with_code_and_logs_is_refused(tmp_path):
    (tmp_path / ".gitignore").touch()
    (tmp_path / "code").mkdir()
    (tmp_path / "logs").mkdir()
    with pytest.raises(DefiniteError, match="did not create"), DevFolder(tmp_path).claim():
        pass
