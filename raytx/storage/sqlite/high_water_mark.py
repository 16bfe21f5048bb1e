"""The high-water mark: a database's number of synced commits, stored in a separate file.

A copy of the database that is older than its mark is refused.

The mark file has two checksummed slots in separate sectors. The slots are overwritten alternately,
so a torn write damages one slot and leaves the older value intact. The mark is written after each
sync of the database, and is not synced itself. It may therefore lag behind the database, but is
never ahead.
"""

import struct
import zlib
from contextlib import closing
from pathlib import Path

from raytx.storage.sqlite.disk import REAL_FILES, DataFile, Files

_MAGIC = b"raytx-m1"
_SLOT = struct.Struct("<8s32sQI")
_SLOT_STRIDE = 4096
_FILE_BYTES = 2 * _SLOT_STRIDE


class HighWaterMark:
    """An existing mark file, open for its only writer; raises the errors of `read_mark`."""

    def __init__(self, path: Path, files: Files = REAL_FILES) -> None:
        self._file = files.open(path)
        try:
            self.uuid, self.sequence, self._newest = _newest_slot(self._file)
        except BaseException:
            self._file.close()
            raise

    def write(self, sequence: int) -> None:
        other = self._newest ^ 1
        self._file.write(_encode(self.uuid, sequence), other * _SLOT_STRIDE)
        self._newest = other
        self.sequence = sequence

    def sync(self) -> None:
        self._file.sync()

    def close(self) -> None:
        self._file.close()


def mark_path(database: Path) -> Path:
    return database.with_name(database.name + ".mark")


def read_mark(path: Path, files: Files = REAL_FILES) -> tuple[str, int]:
    """The database's uuid and number of commits, from its mark file.

    Raises OSError if the mark file is missing or unreadable, and ValueError if neither slot is
    valid.
    """
    with closing(files.open(path)) as file:
        uuid, sequence, _ = _newest_slot(file)
    return uuid, sequence


def create_mark(path: Path, uuid: str, files: Files = REAL_FILES, sequence: int = 0) -> None:
    """Create and sync a mark with the given commit count; the caller syncs the directory."""
    with closing(files.open(path, create=True)) as file:
        file.write(_encode(uuid, sequence).ljust(_SLOT_STRIDE, b"\0") * 2, 0)
        file.sync()


def renew_mark(path: Path, files: Files) -> None:
    """Copy the mark into a new file after a disk failure; the caller syncs the directory.

    After an error, either the old or the new file is in place, and both have the same value.
    """
    uuid, sequence = read_mark(path, files)
    draft = path.with_name(path.name + ".new")
    create_mark(draft, uuid, files, sequence)
    files.rename(draft, path)


def _encode(uuid: str, sequence: int) -> bytes:
    # The slot ends in a checksum of 4 bytes, which covers everything before it.
    head = _SLOT.pack(_MAGIC, uuid.encode(), sequence, 0)[:-4]
    return head + zlib.crc32(head).to_bytes(4, "little")


def _newest_slot(file: DataFile) -> tuple[str, int, int]:
    content = file.read(_FILE_BYTES, 0)
    found = []
    for index in (0, 1):
        slot = content[index * _SLOT_STRIDE :][: _SLOT.size]
        if len(slot) == _SLOT.size:
            magic, uuid, sequence, crc = _SLOT.unpack(slot)
            if magic == _MAGIC and zlib.crc32(slot[:-4]) == crc:
                found.append((sequence, uuid.decode(), index))
    if not found:
        raise ValueError("neither slot of the mark is valid")
    sequence, uuid, index = max(found)
    return uuid, sequence, index
