"""Builds and deletes folders without showing their files to a tool that watches the project.

A data directory is often inside the project, where `uvicorn --reload` restarts the server whenever
a .py file appears or disappears. A watcher sees no file when a whole folder is moved in or out.
"""

import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

DRAFT = ".draft-"
# How long a watcher gets to notice that a folder has left, before the files in it are deleted.
_NOTICE_S = 0.1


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
