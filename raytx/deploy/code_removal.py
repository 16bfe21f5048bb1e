"""Removes a copy of the app's code, but keeps the files that others have written into it.

They come from subprocesses and compiled code, which `write_guard` cannot see, and from deployments
that ran without that guard.
"""

import hashlib
import os
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from raytx.app_code.import_path import CODE_MANIFEST
from raytx.app_code.write_guard import BYTECODE, own_writes
from raytx.telemetry.event_log import log_event

DRAFT = ".draft-"
# How long a watcher gets to notice that a folder has left, before the files in it are deleted.
_NOTICE_S = 0.1
# The subfolder of the data directory that receives such files. raytx never empties it.
RESCUED: Final = "rescued"


@contextmanager
def workshop_for(folder: Path) -> Iterator[Path]:
    """Yield a private temporary folder from which entries can be renamed into `folder`.

    It is inside `folder` only if no usual place for temporary files is on the same file system.
    """
    workshop = Path(tempfile.mkdtemp(prefix=DRAFT, dir=folder))
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")  # noqa: PTH111 - it never raises
    for outside in (tempfile.gettempdir(), cache):
        with suppress(OSError):
            workshop = workshop.rename(Path(outside, f".raytx{workshop.name}"))
            break
    try:
        yield workshop
    finally:
        shutil.rmtree(workshop, ignore_errors=True)


def remove_folder(path: Path) -> None:
    with suppress(OSError), workshop_for(path.parent) as workshop:
        path.rename(workshop / "removed")
        time.sleep(_NOTICE_S)
    shutil.rmtree(path, ignore_errors=True)


def remove_own_files(copy: Path, sha256_by_place: Mapping[str, str]) -> None:
    """Remove a copy, but move each file to `RESCUED` that has not got the content of these hashes.

    If the files cannot be moved, the copy stays.
    """
    with own_writes(), suppress(OSError):
        if all(is_own for _, is_own in _files_in(copy, copy, sha256_by_place)):
            remove_folder(copy)
            return
        parent = copy.parents[1] / RESCUED
        parent.mkdir(mode=0o700, exist_ok=True)
        rescued = copy.replace(tempfile.mkdtemp(prefix=f"{copy.name}-", dir=parent))
        message = (
            f"files were written into release {copy.name}, which has been removed. They are now in "
            f"{rescued}: move them to a safe place, and make the app write outside its code"
        )
        log_event("files_rescued", level="WARNING", message=message)
        for path, is_own in list(_files_in(rescued, rescued, sha256_by_place)):
            if is_own:
                path.unlink()
        for folder, _, _ in os.walk(rescued, topdown=False):
            with suppress(OSError):
                Path(folder).rmdir()


def _files_in(
    folder: Path, copy: Path, sha256_by_place: Mapping[str, str]
) -> Iterator[tuple[Path, bool]]:
    """Yield each file below a folder, and whether it is raytx's. Anything unreadable is not."""
    for path in folder.iterdir():
        try:
            if path.is_dir() and not path.is_symlink():
                yield from _files_in(path, copy, sha256_by_place)
            else:
                yield path, _is_own(path, path.relative_to(copy), sha256_by_place)
        except PermissionError:
            yield path, False


def _is_own(path: Path, place: Path, sha256_by_place: Mapping[str, str]) -> bool:
    # A link has no content, and bytecode is only a cache.
    if path.is_symlink() or BYTECODE in place.parts or str(place) == CODE_MANIFEST:
        return True
    if str(place) not in sha256_by_place or not path.is_file():
        return False
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest() == sha256_by_place[str(place)]
