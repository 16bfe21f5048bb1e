"""Back up a data directory, with the deployment up or down.

The copy is made beside its final place and renamed when it is complete, so an interrupted backup
never has the name of one.
"""

from __future__ import annotations

import errno
import os
import shutil
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from raytx.orchestrator.deploy.code_copy import FOLDER
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.storage.data_directory import DataDirectory
from raytx.orchestrator.storage.place import stopped
from raytx.orchestrator.storage.sqlite.disk import REAL_FILES
from raytx.orchestrator.storage.sqlite.file_system import danger_of, unsafe_file_system
from raytx.orchestrator.storage.sqlite.snapshots import Snapshot, take_snapshots
from raytx.orchestrator.storage.sqlite.tables import SqliteSql
from raytx.orchestrator.storage.tables import StoreError
from raytx.orchestrator.transaction_log.queries import counts_of

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raytx.orchestrator.storage.place import DeploymentRecord, Manifest

# Called with the database that is being copied, the bytes copied so far, and their total.
Progress = Callable[[str, int, int], None]

# A backup stops when the deployment's disk has less room than this.
ROOM_BYTES: Final = 64 << 20
# In a complete backup: what it is a backup of, and when it was taken.
MARKER: Final = "backup.json"
_UNFINISHED: Final = ".unfinished-"
# The number of the next sample of `raytx load`; everything else is created at the next start.
_SMALL_FILES: Final = ("next_sample",)


class Backup(msgspec.Struct, frozen=True):
    """A complete backup; also the content of its `backup.json`.

    Attributes:
        source: the data directory that was copied.
        taken_ms: the moment that all databases show, Unix ms.
        transactions: how many its log has.
        open: how many of them had not ended; `raytx up` on the backup finishes them.
        bytes: length of the databases.
        seconds: how long the backup took.
    """

    source: str
    taken_ms: int
    transactions: int
    open: int
    bytes: int
    seconds: float


def back_up(directory: DataDirectory, target: Path, progress: Progress) -> Backup:
    """Copy a data directory as it is at one moment.

    Args:
        directory: the data directory; a deployment may run on it, and is not delayed.
        target: the backup; a new or empty directory on a disk of this machine.
        progress: called from time to time; see `Progress`.

    Raises:
        DefiniteError: E_DATA_DIR: the target cannot be used, or its disk is full; E_STORE_REFUSED:
            a database cannot be read. Nothing is left of the backup.
    """
    began_s = time.monotonic()
    target = _checked(directory, target)
    with _draft_of(target) as draft, ExitStack() as stack:
        # Before the log: otherwise it could count outcomes as sent that the copy has yet to decide
        if directory.webhooks_path.is_file():
            shutil.copy(directory.webhooks_path, draft)
        moment = _take_moment(directory, draft)
        for snapshot in moment.snapshots:
            stack.callback(snapshot.close)
        copy = DataDirectory(draft)
        # First, so that a part of a backup is refused: it names databases that are not there yet.
        copy.write_manifest(moment.manifest)
        copied = _copy_databases(directory, draft, moment.snapshots, progress)
        if moment.record is not None:
            copy.write_record(stopped(moment.record))
        for name in _SMALL_FILES:
            if (directory.path / name).is_file():
                shutil.copy(directory.path / name, draft / name)
        counts = _counts(copy.log_path)
        backup = Backup(
            source=str(directory.path),
            taken_ms=moment.taken_ms,
            transactions=sum(counts.values()),
            open=sum(counts.values()) - counts["committed"] - counts["aborted"],
            bytes=copied,
            seconds=round(time.monotonic() - began_s, 2),
        )
        _write_marker(draft / MARKER, backup)
        _sync(draft)
        draft.rename(target)
        REAL_FILES.sync_directory(target.parent)
    return backup


def unfinished_backups(folder: Path) -> list[Path]:
    """What killed backups have left in a folder."""
    return [
        path
        for path in sorted(folder.glob(f"*{_UNFINISHED}*"))
        if path.is_dir() and not DataDirectory(path).is_taken()
    ]


class _Moment(msgspec.Struct):
    """What a data directory has at one moment.

    Attributes:
        taken_ms: when, Unix ms.
        manifest: names its databases.
        record: of its deployment.
        snapshots: of its databases, the smallest first, so that each is released soon.
    """

    taken_ms: int
    manifest: Manifest
    record: DeploymentRecord | None
    snapshots: list[Snapshot]


def _checked(directory: DataDirectory, target: Path) -> Path:
    """Return the target's real path, or refuse it."""
    target = target.expanduser().resolve()
    source = directory.path.resolve()
    if source in (target, *target.parents):
        raise _refused(target, f"it lies inside the data directory {source}: name another place")
    if target.exists() and not target.is_dir():
        raise _refused(target, "it is a file: name a new directory")
    try:
        if target.is_dir() and any(target.iterdir()):
            raise _refused(target, "it is not empty: name a new directory")
    except OSError as error:
        raise _refused(target, f"it cannot be read ({error.strerror})") from None
    if target.is_mount():
        raise _refused(target, "a file system is mounted there: name a new directory inside it")
    if not target.parent.is_dir():
        raise _refused(target, f"there is no directory {target.parent}: create it first")
    if kind := unsafe_file_system(target):
        raise _refused(
            target,
            f"it lies on {kind}, {danger_of(kind)}: name a directory on a disk of this machine, "
            "and copy the complete backup from there",
        )
    return target


@contextmanager
def _draft_of(target: Path) -> Iterator[Path]:
    """Create the directory that becomes the backup; it is removed where that fails."""
    draft = None
    try:
        draft = Path(tempfile.mkdtemp(prefix=f"{target.name}{_UNFINISHED}", dir=target.parent))
        # Tells a backup that runs from one that was killed.
        lock = DataDirectory(draft).lock()
        try:
            yield draft
        finally:
            lock.release()
    except StoreError as error:
        raise _refused(target, f"the databases cannot be copied: {error}") from error
    except OSError as error:
        reason = error.strerror or str(error)
        if error.errno in (errno.ENOTEMPTY, errno.EEXIST):
            reason = "another program has written there meanwhile"
        place = target.parent if draft is None else "it"
        raise _refused(target, f"{place} cannot be written: {reason}") from error
    finally:
        if draft is not None:
            shutil.rmtree(draft, ignore_errors=True)


def _take_moment(directory: DataDirectory, draft: Path) -> _Moment:
    """Take snapshots of all databases, and copy the code that was deployed at that moment."""
    while True:
        manifest, record = _deployed(directory)
        if manifest is None:
            raise DefiniteError(
                ErrorCode.DATA_DIR, f"{directory.path}: no deployment ever ran there"
            )
        code = record.code if record else ""
        if code and not (draft / FOLDER / code).exists():
            shutil.copytree(directory.path / FOLDER / code, draft / FOLDER / code, symlinks=True)
        paths = [directory.log_path, *map(directory.service_path, manifest.services)]
        snapshots = take_snapshots(paths)
        taken_ms = time.time_ns() // 1_000_000
        now_manifest, now_record = _deployed(directory)
        # Otherwise a service was added, or other code deployed, since the first look.
        if (now_manifest, now_record.code if now_record else "") == (manifest, code):
            snapshots.sort(key=lambda snapshot: snapshot.size)
            return _Moment(taken_ms, manifest, record, snapshots)
        for snapshot in snapshots:
            snapshot.close()


def _deployed(directory: DataDirectory) -> tuple[Manifest | None, DeploymentRecord | None]:
    return directory.manifest(), directory.record()


def _copy_databases(
    directory: DataDirectory, draft: Path, snapshots: list[Snapshot], progress: Progress
) -> int:
    """Copy all databases; returns their length in bytes."""
    sizes = [snapshot.size for snapshot in snapshots]
    total, done = sum(sizes), 0
    _check_room(directory, draft, total)
    for snapshot, size in zip(snapshots, sizes, strict=True):
        place = draft / snapshot.path.relative_to(directory.path)
        place.parent.mkdir(mode=0o700, exist_ok=True)

        def copied(count: int, name: str = place.stem, before: int = done) -> None:
            _check_room(directory, draft, 0)
            progress(name, before + count, total)

        snapshot.copy(place, copied)
        snapshot.close()
        done += size
    return total


def _check_room(directory: DataDirectory, draft: Path, needed: int) -> None:
    """Stop before the deployment's disk is full: it would refuse new transactions.

    Its write-ahead logs grow while their databases are copied, and need room to be applied.
    """
    logs = sum(path.stat().st_size for path in directory.path.glob("*/*.sqlite-wal"))
    shared = draft.stat().st_dev == directory.path.stat().st_dev
    own = ROOM_BYTES + logs
    needs = {draft: needed + own} if shared else {draft: needed, directory.path: own}
    for path, bytes_needed in needs.items():
        free = REAL_FILES.free_bytes(path)
        if free < bytes_needed:
            raise OSError(
                errno.ENOSPC,
                f"the disk of {path.parent} has {free >> 20} MiB free, and {bytes_needed >> 20} "
                "MiB are needed: make room, or name a directory on another disk",
            )


def _counts(log_path: Path) -> dict[str, int]:
    connection = REAL_FILES.connect(log_path, "rw")
    try:
        return counts_of(SqliteSql(connection))
    finally:
        connection.close()


def _write_marker(path: Path, backup: Backup) -> None:
    file = REAL_FILES.open(path, create=True)
    try:
        file.write(msgspec.json.format(msgspec.json.encode(backup), indent=2) + b"\n", 0)
    finally:
        file.close()


def _sync(draft: Path) -> None:
    """Make all files of a directory durable, and their names."""
    for folder, _, names in os.walk(draft):
        for name in names:
            path = Path(folder, name)
            if not path.is_symlink():
                fd = os.open(path, os.O_RDONLY)
                try:
                    os.fsync(fd)
                finally:
                    os.close(fd)
        REAL_FILES.sync_directory(Path(folder))


def _refused(target: Path, reason: str) -> DefiniteError:
    return DefiniteError(ErrorCode.DATA_DIR, f"backup {target}: {reason}")
