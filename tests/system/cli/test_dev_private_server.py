"""The server of `raytx dev` never loses its data in silence, and signals no stranger."""

import os
import shutil

import pytest

from child_processes import ChildProcess
from raytx import DefiniteError
from raytx.cli.dev.private_server import PrivateServer, stop_server

pytestmark = pytest.mark.usefixtures("postgres_installed")


@pytest.fixture
def started(tmp_path):
    folders = set()

    def start(name):
        data = tmp_path / name
        folders.add(data)
        data.mkdir(exist_ok=True)
        server = PrivateServer(data)
        server.ensure_running()
        return server

    yield start
    for folder in folders:
        stop_server(folder, deletes=True)


def test_a_pid_file_of_a_stranger_or_of_another_server_is_not_trusted(started, tmp_path):
    original = started("original")
    copy = started("copy")
    lock = (original._data / "postmaster.pid").read_text()
    owner = original._data.stat().st_uid
    with ChildProcess(["sleep", "600"], cwd="/", user=owner) as stranger:
        for text in lock, f"{stranger.pid}\n{lock.partition(chr(10))[2]}", "":
            copy.stop()
            file = copy._data / "postmaster.pid"
            file.write_text(text)
            os.chown(file, owner, -1)
            copy.stop()
            assert started("copy").sql("SELECT 1") == original.sql("SELECT 1") == 1
        assert stranger.poll() is None
        stranger.kill()


def test_lost_or_unusable_files_are_reported_with_the_way_out(started):
    server = started("data")
    server.stop()
    (server._data / "PG_VERSION").write_text("9.6\n")
    with pytest.raises(DefiniteError, match=r"incompatible.*--fresh"):
        started("data")
    shutil.rmtree(server._data)
    with pytest.raises(DefiniteError, match=r"no longer in.*--fresh"):
        started("data")
