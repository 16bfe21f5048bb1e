"""Finds a path's file system, and whether SQLite's write-ahead log is safe on it.

The log has an index in shared memory, guarded by file locks, and every process that opens the
database must see the same index and locks. On a network file system, each machine has its own index
(https://sqlite.org/wal.html, "Disadvantages"). Some file systems do not keep the index and locks
coherent even on one machine. These include folders that a virtual machine or Docker Desktop shares
with its host, and most file systems in user space (FUSE).
"""

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import psutil

from raytx.errors import DefiniteError, ErrorCode, config_error
from raytx.storage.system import boot_id

UNSAFE: Final = frozenset(
    {
        # Network file systems.
        *("nfs", "nfs3", "nfs4", "cifs", "smb", "smb2", "smb3", "smbfs", "ncp", "ncpfs"),
        *("afs", "kafs", "openafs", "coda", "ceph", "lustre", "glusterfs", "gpfs", "mmfs"),
        *("beegfs", "fhgfs", "panfs", "orangefs", "pvfs2", "wekafs", "davfs", "afpfs", "webdav"),
        *("macfuse", "osxfuse"),
        # Folders that a virtual machine or Docker Desktop shares with its host.
        *("9p", "vboxsf", "vmhgfs", "prl_fs"),
        *("v9fs", "virtiofs", "drvfs", "grpcfuse", "osxfs", "fakeowner"),
        # FUSE file systems that are backed by a server.
        *("fuse", "fuse.ceph-fuse", "fuse.gcsfuse", "fuse.glusterfs", "fuse.rclone", "fuse.s3fs"),
        *("fuse.sshfs", "fuse.grpcfuse", "fuse.osxfs", "fuse.vmhgfs-fuse"),
    }
)
LOCAL_IN_USER_SPACE: Final = frozenset(
    {
        "fuse.fuse-overlayfs",
        "fuse.gocryptfs",
        "fuse.encfs",
        "fuse.securefs",
        "fuse.bindfs",
        "fuse.ntfs-3g",
        "fuse.exfat",
    }
)
REMEDY: Final = (
    "choose a directory on a local disk (in a container, use a volume rather than a folder of "
    "the host)"
)


def check_directory(path: Path, *, is_new: bool) -> list[str]:
    """Refuse a new data directory on an unsafe file system, but only warn about an existing one."""
    kind = unsafe_file_system(path)
    if not kind:
        return []
    problem = f"data directory {path}: it is on {kind}, {danger_of(kind)}"
    if is_new:
        raise DefiniteError(ErrorCode.DATA_DIR, f"{problem}: {REMEDY}")
    remedy = "stop the deployment, copy the whole directory to a local disk, and start it"
    return [f"{problem}. Use it from this machine only, and move it soon: {remedy} there"]


def check_nodes(path: Path, resource: str, machines: Iterable[str]) -> None:
    """Raise E_CONFIG if several `machines` would open the same databases over the network."""
    names = sorted(set(machines))
    kind = unsafe_file_system(path)
    if kind and len(names) > 1:
        raise config_error(
            f"store_resource: {', '.join(names)} have the resource {resource!r}, and {path} is on "
            f"{kind}. SQLite databases must not be opened by several machines: give the resource "
            "to one node"
        )


def unsafe_file_system(path: Path) -> str:
    """Return the type of a path's file system if that is unsafe, otherwise ""."""
    kind = file_system_of(path)
    return kind if is_unsafe(kind) else ""


def is_unsafe(kind: str) -> bool:
    return kind in UNSAFE or (kind.startswith("fuse.") and kind not in LOCAL_IN_USER_SPACE)


def danger_of(kind: str) -> str:
    """Return why a file system is unsafe, as a clause to append to the file system's name."""
    if kind in UNSAFE:
        return "where SQLite's write-ahead log can lose and damage data"
    return (
        "a file system in user space that is unknown to raytx and is treated as unsafe, because "
        "SQLite's write-ahead log can lose and damage data on most such file systems"
    )


def file_system_of(path: Path) -> str:
    """Return the file system type of a path, which need not exist; "" if unknown."""
    place = Path(os.path.realpath(path))
    try:
        mounts = psutil.disk_partitions(all=True)
    except OSError:  # a sandbox may hide /proc
        return ""
    # A later mount hides an earlier one at the same mount point.
    kinds = {mount.mountpoint: mount.fstype for mount in mounts}
    return next((kinds[str(one)] for one in (place, *place.parents) if str(one) in kinds), "")


def this_machine() -> str:
    """Identify this machine for `is_same_machine`, by boot id and by a permanent identity."""
    name = os.uname().nodename
    with contextlib.suppress(OSError):
        name = f"{Path('/etc/machine-id').read_text(encoding='ascii').strip()}/{name}"
    return f"{boot_id()} {name}"


def is_same_machine(one: str, other: str) -> bool:
    return any(a == b for a, b in zip(one.split(" ", 1), other.split(" ", 1), strict=False))
