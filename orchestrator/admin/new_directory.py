"""A new data directory, for a backup or a copy.

It is made beside its final place and renamed when it is complete, so an interrupted one never has
that name.
"""

from __future__ import annotations

import errno
import os
import shutil
import tempfile
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.storage.data_directory import DataDirectory
from raytx.orchestrator.storage.sqlite.disk import REAL_FILES
from raytx.orchestrator.storage.sqlite.file_system import danger_of, unsafe_file_system
from raytx.orchestrator.storage.tables import StoreError

if TYPE_CHECKING:
    from collections.abc import Iterator


_UNFINISHED: Final = ".unfinished-"


def checked_target(source: Path, target: Path, what: str) -> Path:
    """Return the target's real path, or refuse it; `what` is "backup" or "copy"."""
    target = target.expanduser().resolve()
    source = source.resolve()
    if source in (target, *target.parents):
        raise _refused(
            what, target, f"it lies inside the data directory {source}: name another place"
        )
    if target.exists() and not target.is_dir():
        raise _refused(what, target, "it is a file: name a new directory")
    try:
        if target.is_dir() and any(target.iterdir()):
            raise _refused(what, target, "it is not empty: name a new directory")
    except OSError as error:
        raise _refused(what, target, f"it cannot be read ({error.strerror})") from None
    if target.is_mount():
        raise _refused(
            what, target, "a file system is mounted there: name a new directory inside it"
        )
    if not target.parent.is_dir():
        raise _refused(what, target, f"there is no directory {target.parent}: create it first")
    if kind := unsafe_file_system(target):
        raise _refused(
            what,
            target,
            f"it lies on {kind}, {danger_of(kind)}: name a directory on a disk of this machine, "
            f"and copy the complete {what} from there",
        )
    return target


@contextmanager
def draft_of(target: Path, what: str) -> Iterator[Path]:
    """Create the directory that becomes the target after the block; else it is removed."""
    draft = None
    try:
        draft = Path(tempfile.mkdtemp(prefix=f"{target.name}{_UNFINISHED}", dir=target.parent))
        # Tells a backup that runs from one that was killed.
        lock = DataDirectory(draft).lock()
        try:
            yield draft
            _sync(draft)
            draft.rename(target)
            REAL_FILES.sync_directory(target.parent)
        finally:
            lock.release()
    except StoreError as error:
        raise _refused(what, target, f"the databases cannot be copied: {error}") from error
    except OSError as error:
        reason = error.strerror or str(error)
        if error.errno in (errno.ENOTEMPTY, errno.EEXIST):
            reason = "another program has written there meanwhile"
        place = target.parent if draft is None else "it"
        raise _refused(what, target, f"{place} cannot be written: {reason}") from error
    finally:
        if draft is not None:
            shutil.rmtree(draft, ignore_errors=True)


def unfinished_backups(folder: Path) -> list[Path]:
    """What killed backups and copies have left in a folder."""
    return [
        path
        for path in sorted(folder.glob(f"*{_UNFINISHED}*"))
        if path.is_dir() and not DataDirectory(path).is_taken()
    ]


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


def _refused(what: str, target: Path, reason: str) -> DefiniteError:
    return DefiniteError(ErrorCode.DATA_DIR, f"{what} {target}: {reason}")
