# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

import json
import os
import stat
import sys
import sysconfig

import msgspec
import pytest

from raytx.app_code.import_path import import_path
from raytx.definitions.settings import FaultSettings, Settings
from raytx.deploy.processes.leftovers import clean_up
from raytx.errors import DefiniteError
from raytx.storage import data_directory
from raytx.storage.data_directory import DataDirectory
from raytx.storage.place import stopped
from raytx.storage.processes import ProcessId, this_process
from raytx.storage.sqlite.schema import create_store
from unit.storage.data_directory_fixtures import (
    code_of,
    directory,  # noqa: F401 - a fixture
    record_of,
)


def test_prepare_makes_a_private_directory(directory):
    assert stat.S_IMODE(directory.path.stat().st_mode) == 0o700
    assert [path.name for path in directory.path.iterdir()] == [".gitignore"]


def test_a_file_is_refused_as_a_data_directory(tmp_path):
    path = tmp_path / "file"
    path.touch()
    code, message = code_of(DataDirectory(path).prepare)
    assert code == "E_DATA_DIR"
    assert str(path) in message


@pytest.mark.parametrize("path", ["/proc/raytx-data", "/dev/null/data"])
def test_an_unwritable_location_is_refused(path):
    assert code_of(DataDirectory(path).prepare)[0] == "E_DATA_DIR"


def test_only_one_deployment_can_use_a_directory_at_a_time(directory, occurred):
    lock = directory.lock()
    code, message = code_of(directory.lock)
    assert code == "E_DATA_DIR_IN_USE"
    assert f"process {os.getpid()}" in message
    assert "or end the program that started it" in message
    lock.release()
    directory.lock().release()
    occurred("competing_deployments")


def test_databases_are_created_once(directory):
    first = directory.create_stores(["payment", "shipping"])
    reported = []
    assert directory.create_stores(["payment", "shipping"], reported.append) == first
    assert reported == []
    assert set(first.services) == {"payment", "shipping"}
    marker = directory.path / "created.json"
    assert json.loads(marker.read_bytes())["log"] == first.log
    assert stat.S_IMODE(marker.stat().st_mode) == 0o600


def test_a_new_service_gets_its_database_later(directory):
    first = directory.create_stores(["payment"])
    second = directory.create_stores(["payment", "gifts"])
    assert second.services["payment"] == first.services["payment"]
    assert directory.service_path("gifts").is_file()
    assert set(directory.create_stores(["gifts"]).services) == {"payment", "gifts"}


def test_an_interrupted_creation_is_resumed(directory, monkeypatch):
    def fail_at_shipping(path, service, schema):
        if service == "shipping":
            raise OSError(28, "No space left on device")
        return create_store(path, service, schema=schema)

    monkeypatch.setattr(data_directory, "create_store", fail_at_shipping)
    assert code_of(directory.create_stores, ["payment", "shipping"]) == (
        "E_DATA_DIR",
        f"data directory {directory.path}: No space left on device",
    )
    assert directory.manifest() is None
    monkeypatch.undo()
    before = create_store(directory.service_path("payment"), "payment")
    assert directory.create_stores(["payment", "shipping"]).services["payment"] == before


@pytest.mark.parametrize("lost", ["log", "payment"])
def test_a_missing_database_is_never_created_again(directory, lost):
    directory.create_stores(["payment"])
    path = directory.log_path if lost == "log" else directory.service_path(lost)
    for each in path.parent.glob(f"{path.name}*"):
        each.unlink()
    code, message = code_of(directory.create_stores, ["payment"])
    assert code == "E_STORE_REFUSED"
    assert str(path) in message
    assert not path.exists()


def test_a_substituted_database_is_refused(directory):
    directory.create_stores(["payment"])
    path = directory.service_path("payment")
    for each in path.parent.glob(f"{path.name}*"):
        each.unlink()
    create_store(path, "payment")
    assert code_of(directory.create_stores, ["payment"])[0] == "E_STORE_REFUSED"


def test_the_deployment_record_is_private_and_durable(directory):
    record = record_of(processes=[this_process()])
    directory.write_record(record)
    assert directory.record() == record
    assert {path.name for path in directory.path.iterdir()} == {".gitignore", "deployment.json"}
    assert stat.S_IMODE((directory.path / "deployment.json").stat().st_mode) == 0o600


def test_settings_of_the_last_start_are_kept_except_for_simulated_failures(directory):
    assert directory.settings() == {}
    last = Settings(shards=3, retention_ms=9_000, faults={"payment": FaultSettings(decline=0.5)})
    directory.write_record(record_of(settings=last.model_dump(mode="json") | {"gone_since": 1}))
    assert Settings(**directory.settings()) == Settings(shards=3, retention_ms=9_000)


@pytest.mark.parametrize("content", [b"", b"{}", b"\xff", b"[1]", b'{"schema": "x"}'])
def test_an_unreadable_record_is_refused(directory, content):
    (directory.path / "deployment.json").write_bytes(content)
    code, message = code_of(directory.record)
    assert code == "E_DATA_DIR"
    assert "deployment.json" in message


def test_a_record_of_a_newer_program_is_refused(directory):
    (directory.path / "deployment.json").write_bytes(b'{"schema": 99, "of": "another shape"}')
    assert code_of(directory.record) == (
        "E_DATA_DIR",
        (
            f"data directory {directory.path}: deployment.json has schema 99, which is newer than "
            "this program; upgrade raytx"
        ),
    )


def test_a_deployment_is_running_if_its_owner_is_alive(directory):
    assert directory.running() is None
    directory.write_record(record_of())
    assert directory.running() is not None
    directory.write_record(stopped(record_of()))
    assert directory.running() is None
    # The pid is the same, but it belongs to a different process.
    reused = msgspec.structs.replace(this_process(), started=1)
    directory.write_record(record_of(owner=reused))
    assert directory.running() is None
    directory.write_record(
        record_of(owner=msgspec.structs.replace(this_process(), boot="another boot"))
    )
    assert directory.running() is None


def test_clean_up_removes_only_the_directory_of_a_head(directory, tmp_path):
    precious = tmp_path / "precious"
    precious.mkdir()
    directory.write_record(
        record_of(
            owner=ProcessId("another boot", namespace="", pid=1, started=1),
            own_head=True,
            temp_dir=str(precious),
        )
    )
    clean_up(directory)
    assert precious.is_dir()


def test_the_import_path_omits_installed_packages(monkeypatch, tmp_path):
    package = tmp_path / "lib" / "site-packages"
    package.mkdir(parents=True)
    monkeypatch.setattr(
        sys,
        "path",
        ["", str(tmp_path), str(tmp_path / "absent"), str(package), sysconfig.get_path("stdlib")],
    )
    monkeypatch.chdir(tmp_path)
    assert import_path() == [str(tmp_path)]


def test_a_lock_stays_held_while_it_is_handed_to_another_process(directory):
    lock = directory.lock()
    fd = lock.pass_on()
    assert os.get_inheritable(fd)
    lock.release()
    with pytest.raises(DefiniteError, match="already running on"):
        directory.lock()
    taken_over = directory.lock(fd)
    assert not os.get_inheritable(fd)
    taken_over.release()
    directory.lock().release()
