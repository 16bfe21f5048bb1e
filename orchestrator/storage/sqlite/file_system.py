"""Finds a path's file system, and whether SQLite's write-ahead log is safe on it.

The log has an index in shared memory, guarded by file locks, and every process that opens the
database must see the same index and locks. On a network file system, each machine has its own index
(https://sqlite.org/wal.html, "Disadvantages"). Some file systems do not keep the index and locks
coherent even on one machine. These include folders that a virtual machine or Docker Desktop shares
with its host, and most file systems in user space (FUSE).
"""

import contextlib
import ctypes
import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from raytx.orchestrator.errors import DefiniteError, ErrorCode, config_error
from raytx.orchestrator.storage.system import HAS_PROC, boot_id, mounted_file_systems

# Magic numbers from statfs(2), needed because some mounts have an uninformative type name.
_BY_MAGIC: Final = {
    0x6969: "nfs",
    0xFF534D42: "cifs",
    0xFE534D42: "smb2",
    0x517B: "smb",
    0x564C: "ncp",
    0x5346414F: "afs",
    0x6B414653: "kafs",
    0x73757245: "coda",
    0x00C36400: "ceph",
    0x0BD00BD0: "lustre",
    0x47504653: "gpfs",
    0x19830326: "beegfs",
    0xAAD7AAEA: "panfs",
    0x20030528: "orangefs",
    0x01021997: "9p",
    0x786F4256: "vboxsf",
    0xBACBACBC: "vmhgfs",
    0x7C7C6673: "prl_fs",
}
UNSAFE: Final = frozenset(
    {
        *_BY_MAGIC.values(),
        # Other network file systems.
        *("nfs3", "nfs4", "smb3", "smbfs", "ncpfs", "openafs", "glusterfs", "mmfs", "fhgfs"),
        *("pvfs2", "wekafs", "davfs", "afpfs", "webdav", "macfuse", "osxfuse"),
        # Folders that a virtual machine or Docker Desktop shares with its host.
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
_ESCAPED: Final = re.compile(r"\\([0-7]{3})")
_OPTIONAL_FIELDS: Final = 6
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
    """Return the file system type of a path or its nearest existing parent; "" if unknown."""
    place = _nearest(path.absolute())
    mount = None
    if not HAS_PROC:
        mounts = (Mount(number, *mount) for number, mount in enumerate(mounted_file_systems(), 1))
        return mount.kind if (mount := mount_of(place, mounts)) else ""
    with contextlib.suppress(OSError):
        text = Path("/proc/self/mountinfo").read_text(encoding="utf-8", errors="surrogateescape")
        mount = mount_of(place, parse_mounts(text), _mount_number(place))
    kind = mount.kind if mount else ""
    if kind in LOCAL_IN_USER_SPACE or is_unsafe(kind):
        return kind
    return _BY_MAGIC.get(_magic(place), kind)


class Mount(NamedTuple):
    """A line of /proc/self/mountinfo, see proc_pid_mountinfo(5)."""

    number: int
    mount_point: str
    kind: str
    source: str


def parse_mounts(text: str) -> list[Mount]:
    """Parse the text of a mountinfo file; lines of another form are left out."""
    mounts = []
    for line in text.splitlines():
        words = line.split(" ")
        with contextlib.suppress(ValueError, IndexError):
            end = words.index("-", _OPTIONAL_FIELDS)
            mount = Mount(
                number=int(words[0]),
                mount_point=_unescape(words[4]),
                kind=words[end + 1],
                source=_unescape(words[end + 2]),
            )
            mounts.append(mount)
    return mounts


def mount_of(place: Path, mounts: Iterable[Mount], number: int = 0) -> Mount | None:
    """Return the mount of a resolved path: by its `number` if known, otherwise by mount point.

    `mounts` must be in mountinfo order, in which a later mount hides an earlier mount at the same
    mount point.
    """
    mounts = list(mounts)
    by_number = {mount.number: mount for mount in mounts}
    if number in by_number:
        return by_number[number]
    above = {str(path) for path in (place, *place.parents)}
    found = [mount for mount in mounts if mount.mount_point in above]
    return max(reversed(found), key=lambda mount: len(mount.mount_point), default=None)


def this_machine() -> str:
    """Identify this machine for `is_same_machine`, by boot id and by a permanent identity."""
    name = os.uname().nodename
    with contextlib.suppress(OSError):
        name = f"{Path('/etc/machine-id').read_text(encoding='ascii').strip()}/{name}"
    return f"{boot_id()} {name}"


def is_same_machine(one: str, other: str) -> bool:
    return any(a == b for a, b in zip(one.split(" ", 1), other.split(" ", 1), strict=False))


def _nearest(path: Path) -> Path:
    """Return the resolved path, or its nearest readable parent directory."""
    for place in (path, *path.parents):
        with contextlib.suppress(OSError):
            return place.resolve(strict=True)
    return Path("/")


def _unescape(text: str) -> str:
    return _ESCAPED.sub(lambda found: chr(int(found[1], 8)), text)


def _mount_number(place: Path) -> int:
    """Return the kernel's id of a path's mount, or 0. The id is correct even for hidden mounts."""
    fd = os.open(place, os.O_PATH | os.O_CLOEXEC)
    try:
        lines = Path(f"/proc/self/fdinfo/{fd}").read_text(encoding="ascii").splitlines()
    finally:
        os.close(fd)
    return next((int(line.split()[1]) for line in lines if line.startswith("mnt_id:")), 0)


def _magic(place: Path) -> int:
    """Return the file system's magic number, the first word that statfs(2) fills in."""
    found = ctypes.create_string_buffer(512)
    with contextlib.suppress(AttributeError, OSError):
        if ctypes.CDLL(None).statfs(os.fsencode(place), found) == 0:
            return int(ctypes.c_ulong.from_buffer(found).value & 0xFFFFFFFF)
    return 0
