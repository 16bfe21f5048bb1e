"""No data directory is created on an unsafe file system; only one machine opens a database."""

from __future__ import annotations

import fcntl
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from raytx.deploy.supervisor.deployment import start_deployment
from raytx.doctor import Health
from raytx.doctor.machine import file_system as check_of_doctor
from raytx.errors import DefiniteError
from raytx.storage.data_directory import DataDirectory
from raytx.storage.owner_lock import locked_elsewhere
from raytx.storage.processes import ProcessId
from raytx.storage.sqlite import disk, file_system
from raytx.storage.sqlite.database import OwnedDatabase, create_database, open_reader
from raytx.storage.sqlite.disk import RealFiles
from raytx.storage.sqlite.file_system import (
    check_directory,
    check_nodes,
    file_system_of,
    is_same_machine,
    is_unsafe,
    this_machine,
)

MOUNTS = [
    ("/", "ext4"),
    ("/srv/two words", "nfs4"),
    ("/srv/bound", "ext4"),
    ("/mnt/c", "9p"),
    ("/srv/s3", "fuse.s3fs"),
    ("/mnt/host", "fakeowner"),
    ("/mnt/host/volume", "xfs"),
    ("/scratch", "tmpfs"),
    ("/hidden", "cifs"),
    ("/hidden", "btrfs"),
]


@pytest.mark.parametrize(
    ("place", "kind"),
    [
        ("/", "ext4"),
        ("/srv/two words/data", "nfs4"),
        ("/srv/two", "ext4"),
        ("/srv/bound/x", "ext4"),
        ("/mnt/c/Users", "9p"),
        ("/mnt/cold", "ext4"),
        ("/srv/s3/data", "fuse.s3fs"),
        ("/mnt/host/data", "fakeowner"),
        ("/mnt/host/volume/data", "xfs"),
        ("/scratch/x", "tmpfs"),
        ("/hidden/x", "btrfs"),
    ],
)
def test_the_mount_of_a_path_is_found(place: str, kind: str, monkeypatch) -> None:
    mounts = [SimpleNamespace(mountpoint=point, fstype=kind) for point, kind in MOUNTS]
    monkeypatch.setattr("psutil.disk_partitions", lambda **_: mounts)
    assert file_system_of(Path(place)) == kind


@pytest.mark.parametrize(
    "kind",
    [
        "nfs",
        "nfs4",
        "cifs",
        "smb3",
        "smb2",
        "9p",
        "v9fs",
        "virtiofs",
        "glusterfs",
        "fuse.glusterfs",
        "gpfs",
        "beegfs",
        "lustre",
        "ceph",
        "fuse.ceph-fuse",
        "fuse.sshfs",
        "fuse.s3fs",
        "fuse.rclone",
        "fuse.gcsfuse",
        "fuse",
        "grpcfuse",
        "fuse.grpcfuse",
        "osxfs",
        "fuse.osxfs",
        "fakeowner",
        "vboxsf",
        "fuse.vmhgfs-fuse",
        "drvfs",
        "afs",
    ],
)
def test_unsafe_file_systems_are_recognized(kind: str) -> None:
    assert is_unsafe(kind)


@pytest.mark.parametrize(
    "kind",
    [
        "",
        "ext4",
        "xfs",
        "btrfs",
        "zfs",
        "f2fs",
        "tmpfs",
        "overlay",
        "bcachefs",
        "fuseblk",
        "fuse.fuse-overlayfs",
        "ext3",
    ],
)
def test_safe_file_systems_are_recognized(kind: str) -> None:
    assert not is_unsafe(kind)


def test_the_file_system_of_this_machine_is_identified(tmp_path: Path) -> None:
    there = file_system_of(tmp_path)
    assert there
    assert file_system_of(tmp_path / "not" / "yet") == there
    assert file_system_of(Path("/proc/self")) == "proc"
    (tmp_path / "link").symlink_to("/proc")
    assert file_system_of(tmp_path / "link" / "self") == "proc"


@pytest.fixture
def on_nfs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_system, "file_system_of", lambda _path: "nfs4")
    disk._network.cache_clear()
    yield
    disk._network.cache_clear()


@pytest.mark.usefixtures("on_nfs")
def test_on_an_unsafe_file_system_new_directories_are_refused_and_old_ones_warn(
    tmp_path: Path,
) -> None:
    with pytest.raises(
        DefiniteError, match=r"E_DATA_DIR.*nfs4.*choose a directory on a local disk"
    ):
        check_directory(tmp_path / "data", is_new=True)
    (reported,) = check_directory(tmp_path / "data", is_new=False)
    assert "nfs4" in reported
    assert "from this machine only" in reported


@pytest.mark.usefixtures("on_nfs")
def test_a_refused_new_directory_is_not_created(tmp_path: Path) -> None:
    """Otherwise the directory would keep the lock file of the refused process."""
    directory = DataDirectory(tmp_path / "data")
    with pytest.raises(DefiniteError, match=r"E_DATA_DIR.*nfs4"):
        directory.prepare()
    assert not directory.path.exists()


def test_an_unknown_fuse_file_system_is_reported_as_unknown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_system, "file_system_of", lambda _path: "fuse.newfs")
    with pytest.raises(
        DefiniteError,
        match=r"E_DATA_DIR.*fuse\.newfs.*unknown to raytx.*choose a directory on a local disk",
    ):
        check_directory(tmp_path / "data", is_new=True)
    (warning,) = check_directory(tmp_path / "data", is_new=False)
    assert "unknown to raytx" in warning


def test_a_local_disk_is_fine(tmp_path: Path) -> None:
    assert check_directory(tmp_path, is_new=True) == []
    # The disk is local to each machine, so the other machines do not have this directory.
    check_nodes(tmp_path, "store", ["a", "b"])


@pytest.mark.usefixtures("on_nfs")
def test_a_refused_deployment_creates_no_files(tmp_path: Path) -> None:
    with pytest.raises(DefiniteError, match=r"E_DATA_DIR.*nfs4"):
        start_deployment(tmp_path / "data", "raytx.actors.shop:app")
    assert not (tmp_path / "data").exists()


@pytest.mark.usefixtures("on_nfs")
def test_the_storage_resource_must_be_on_exactly_one_machine(tmp_path: Path) -> None:
    check_nodes(tmp_path, "store", ["a", "a"])
    check_nodes(tmp_path, "store", [])
    with pytest.raises(
        DefiniteError, match=r"E_CONFIG.*store_resource: a, b have the resource 'store'.*nfs4"
    ):
        check_nodes(tmp_path, "store", ["b", "a", "b"])


def database(path: Path, run: str) -> OwnedDatabase:
    return OwnedDatabase(path, "shop", run, reserved_bytes=0)


@pytest.mark.usefixtures("on_nfs")
def test_a_second_machine_does_not_open_a_database_within_a_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "shop.sqlite"
    create_database(path, "CREATE TABLE items (name TEXT);", "shop")
    database(path, "run 1").close()
    # The same machine can open the database again.
    database(path, "run 1").close()
    here = this_machine()
    monkeypatch.setattr(
        "raytx.storage.sqlite.database.this_machine", lambda: "other-boot other-id/other"
    )
    with pytest.raises(
        DefiniteError, match=r"E_STORE_REFUSED.*nfs4.*another machine has opened it"
    ):
        database(path, "run 1")
    # The database may move to another machine while the deployment is down.
    database(path, "run 2").close()
    monkeypatch.setattr("raytx.storage.sqlite.database.this_machine", lambda: here)
    with pytest.raises(DefiniteError, match="another machine"):
        database(path, "run 2")


def test_a_machine_keeps_its_identity_after_a_reboot() -> None:
    assert is_same_machine("boot-1 id/host", "boot-2 id/host")
    assert is_same_machine("boot-1 id/container-1", "boot-1 id/container-2")
    assert not is_same_machine("boot-1 id/host", "boot-2 id/copied-image")
    assert not is_same_machine("", this_machine())


def test_a_database_that_another_machine_has_open_is_not_read_from_here(
    tmp_path: Path, on_nfs: Any
) -> None:
    path = tmp_path / "shop.sqlite"
    create_database(path, "CREATE TABLE items (name TEXT);", "shop")
    lock = tmp_path / "shop.sqlite.lock"
    lock.write_bytes(msgspec.json.encode(ProcessId("another boot", "pid:[1]", pid=77, started=5)))
    # The holder was killed, or its machine restarted.
    open_reader(path).close()
    with lock.open("rb") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        assert locked_elsewhere(lock) == ProcessId("another boot", "pid:[1]", pid=77, started=5)
        with pytest.raises(
            DefiniteError, match=r"E_STORE_REFUSED.*process 77 on another machine has it open"
        ):
            open_reader(path)
    owned = database(path, "run")
    # Reading also works if the owner is on this machine.
    open_reader(path).close()
    owned.close()
    assert RealFiles().locked_elsewhere(tmp_path / "missing.lock") == ""


def test_the_preflight_check_reports_the_same_file_system_problems() -> None:
    class Reading:
        def file_system(self) -> str:
            return "virtiofs"

    found = check_of_doctor(Reading())  # type: ignore[arg-type]
    assert found.health is Health.BAD
    assert "virtiofs" in found.found
    assert "a local disk" in found.do
