"""Marks outside a deployment's data, which show that an older copy of it has been put back.

After each sync, the log writes the number of its last record into a file in the user's state
folder. The mark may lag behind the data, but is never ahead of it, so a log that is behind its mark
has lost commits. Each pair of a deployment and a data location has its own mark, so that a copy
which runs elsewhere cannot make the original look outdated.

A mark is only a witness: raytx also runs where it can neither read nor write one.
"""

import hashlib
import os
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from raytx.storage.sqlite.high_water_mark import HighWaterMark, create_mark, read_mark
from raytx.storage.system import state_folder

# Every test run leaves a mark, so only those that were written most recently are kept.
MARKS_MAX = 1_000
# A user without a home directory gets a RuntimeError, and a damaged mark a ValueError.
_UNUSABLE: Final = (OSError, RuntimeError, ValueError)


class LogProgress(NamedTuple):
    """How far a log has got. After a loss that it has noticed, it is ahead of all earlier marks."""

    loss_epoch: int
    last_record: int


def location_name(data: str) -> str:
    """Name a data location, given its `Place.data`."""
    return hashlib.blake2b(os.fsencode(data), digest_size=8).hexdigest()


def marked_progress(deployment: str, location: str) -> LogProgress:
    """Return how far a deployment is known to have got at a location."""
    with suppress(*_UNUSABLE):
        loss_epoch, last_record = read_mark(_path_of(deployment, location))
        return LogProgress(int(loss_epoch), last_record)
    return LogProgress(loss_epoch=0, last_record=0)


def drop_mark(deployment: str, location: str) -> None:
    with suppress(*_UNUSABLE):
        _path_of(deployment, location).unlink()


class OutsideMark:
    """A new mark, which replaces that of the log's previous owner; used by one thread."""

    def __init__(self, deployment: str, location: str, progress: LogProgress) -> None:
        self._mark: HighWaterMark | None = None
        with suppress(*_UNUSABLE):
            self._mark = HighWaterMark(_create(_path_of(deployment, location), progress))

    def write(self, last_record: int) -> None:
        """Note a record that is durable."""
        if self._mark is not None and last_record > self._mark.sequence:
            with suppress(OSError):
                self._mark.write(last_record)

    def close(self) -> None:
        if self._mark is not None:
            self._mark.close()
            self._mark = None


def _path_of(deployment: str, location: str) -> Path:
    return state_folder() / "marks" / f"{deployment}-{location}"


def _create(path: Path, progress: LogProgress) -> Path:
    for folder in (path.parent.parent, path.parent):
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not path.exists():
        _delete_oldest(path.parent)
    # A previous owner that still runs goes on writing to the file that this one replaces.
    draft = path.with_suffix(f".{os.getpid()}")
    # The loss epoch never changes while a log is open, so it takes the place of a database's uuid.
    create_mark(draft, f"{progress.loss_epoch:032d}", sequence=progress.last_record)
    return draft.replace(path)


def _delete_oldest(folder: Path) -> None:
    marks = list(folder.iterdir())
    if len(marks) < MARKS_MAX:
        return
    # Another process may be deleting them too.
    with suppress(FileNotFoundError):
        marks.sort(key=lambda mark: mark.stat().st_mtime)
        for mark in marks[: len(marks) // 2]:
            mark.unlink()
