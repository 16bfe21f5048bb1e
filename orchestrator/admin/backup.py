"""Back up a deployment into a new data directory, while it is up or down."""

from __future__ import annotations

import errno
import shutil
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from raytx.orchestrator.admin.copy import loaded
from raytx.orchestrator.admin.new_directory import checked_target, draft_of
from raytx.orchestrator.deploy.code_copy import FOLDER
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.storage.data_directory import DataDirectory
from raytx.orchestrator.storage.place import NEXT_SAMPLE, Place, stopped
from raytx.orchestrator.storage.sqlite.disk import REAL_FILES
from raytx.orchestrator.storage.sqlite.snapshots import Snapshot, take_snapshots
from raytx.orchestrator.storage.sqlite.tables import SqliteSql
from raytx.orchestrator.transaction_log.queries import counts_of

if TYPE_CHECKING:
    from raytx.orchestrator.storage.place import DeploymentRecord, Manifest

# Called with the database that is being copied, the bytes copied so far, and their total.
Progress = Callable[[str, int, int], None]

# A backup stops when the deployment's disk has less room than this.
ROOM_BYTES: Final = 64 << 20
# In a complete backup: what it is a backup of, and when it was taken.
MARKER: Final = "backup.json"


class Backup(msgspec.Struct, frozen=True):
    """A complete backup; also the content of its `backup.json`.

    Attributes:
        source: the place that was copied.
        taken_ms: the moment that all databases show, Unix ms.
        transactions: how many its log has.
        open: how many of them had not ended; `raytx up` on the backup finishes them.
        bytes: length of the databases.
        seconds: how long the backup took.
        left_out: the app's data that it does not contain.
    """

    source: str
    taken_ms: int
    transactions: int
    open: int
    bytes: int
    seconds: float
    left_out: list[str] = []


def back_up(place: Place, target: Path, progress: Progress, left_out: Sequence[str] = ()) -> Backup:
    """Copy a deployment as it is at one moment.

    Args:
        place: a deployment may run on it, and is not delayed.
        target: the backup; a new or empty directory on a disk of this machine.
        progress: called from time to time; see `Progress`.
        left_out: see `Backup`.

    Raises:
        DefiniteError: E_DATA_DIR: the target cannot be used, or its disk is full; E_STORE_REFUSED:
            a database cannot be read. Nothing is left of the backup.
    """
    began_s = time.monotonic()
    with draft_of(checked_target(place.path, target, "backup"), "backup") as draft:
        copy = DataDirectory(draft)
        if isinstance(place, DataDirectory):
            taken_ms, copied = _copy_files(place, copy, progress)
        else:
            taken_ms = time.time_ns() // 1_000_000
            with loaded(place, copy, lambda kind: progress(kind, 0, 0)):
                copied = sum(path.stat().st_size for path in draft.glob("*/*.sqlite"))
        counts = _counts(copy.log_path)
        backup = Backup(
            source=place.data,
            taken_ms=taken_ms,
            transactions=sum(counts.values()),
            open=sum(counts.values()) - counts["committed"] - counts["aborted"],
            bytes=copied,
            seconds=round(time.monotonic() - began_s, 2),
            left_out=list(left_out),
        )
        _write_marker(draft / MARKER, backup)
    return backup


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


def _copy_files(
    directory: DataDirectory, copy: DataDirectory, progress: Progress
) -> tuple[int, int]:
    """Copy a data directory page by page; returns the moment that it shows, and the bytes."""
    # Before the log: otherwise it could count outcomes as sent that the copy has yet to decide
    if directory.webhooks_path.is_file():
        shutil.copy(directory.webhooks_path, copy.path)
    moment = _take_moment(directory, copy.path)
    with ExitStack() as stack:
        for snapshot in moment.snapshots:
            stack.callback(snapshot.close)
        # First, so that a part of a backup is refused: it names databases that are not there yet.
        copy.write_manifest(moment.manifest)
        copied = _copy_databases(directory, copy.path, moment.snapshots, progress)
    if moment.record is not None:
        copy.write_record(stopped(moment.record))
    if (directory.path / NEXT_SAMPLE).is_file():
        shutil.copy(directory.path / NEXT_SAMPLE, copy.path)
    return moment.taken_ms, copied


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
            # A run that began to serve meanwhile has stored the definitions of its sagas
            return _Moment(taken_ms, manifest, now_record, snapshots)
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
