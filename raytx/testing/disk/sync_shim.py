"""Delays, counts and tracks the syncs of real processes, with a library that they preload.

SIGKILL loses nothing that a process has written, so a kill alone cannot reveal a missing sync. The
library therefore notes which part of each SQLite write-ahead log has not been synced, and
`lose_unsynced` discards that part, as a power failure would.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from raytx.errors import config_error

_SOURCE = Path(__file__).with_suffix(".c")
_RECORD = "SYNC_SHIM_RECORD"


class Sync(NamedTuple):
    """One call of fsync or fdatasync; `at_ms` is its start in Unix ms."""

    at_ms: int
    path: str


def can_build() -> bool:
    return sys.platform == "linux" and shutil.which("cc") is not None


def count_recorded() -> int | None:
    """Count the syncs of all processes that share this one's record; None if it has no record."""
    record = os.environ.get(_RECORD)
    return Path(record).read_bytes().count(b"\n") if record else None


class SyncShim:
    """The library, built in `directory`, which must be empty and outlive the processes.

    Raises E_CONFIG if the library cannot be built.
    """

    def __init__(self, directory: Path) -> None:
        if not can_build():
            raise config_error(
                "slow syncs and lost writes need Linux and a C compiler: install gcc or clang"
            )
        self.directory = directory = directory.resolve()
        self._library = directory / "sync_shim.so"
        self._notes = directory / "unsynced"
        self._record = directory / "syncs"
        command = ["cc", "-O2", "-shared", "-fPIC", "-o", str(self._library), str(_SOURCE), "-ldl"]
        built = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - a fixed command
        if built.returncode:
            raise config_error(f"cannot build {_SOURCE.name}: {built.stderr.strip()[-500:]}")
        self._notes.mkdir()
        self._record.touch()
        # A PostgreSQL server that root has started runs as another user.
        for path, mode in ((directory, 0o711), (self._library, 0o755), (self._record, 0o622)):
            path.chmod(mode)

    def environment(
        self, *, delay_ms: float = 0, records: bool = False, tracks: bool = False
    ) -> dict[str, str]:
        """Return the variables that make a process and its children load the library.

        Args:
            delay_ms: the time that is added to each sync.
            records: whether `syncs` lists the syncs.
            tracks: whether `lose_unsynced` can discard the unsynced writes.
        """
        return {
            "LD_PRELOAD": f"{self._library} {os.environ.get('LD_PRELOAD', '')}".strip(),
            "SYNC_SHIM_DELAY_US": str(round(delay_ms * 1_000)),
            _RECORD: str(self._record) if records else "",
            "SYNC_SHIM_NOTES": str(self._notes) if tracks else "",
        }

    def is_loaded_by(self, pid: int) -> bool:
        return str(self._library) in Path(f"/proc/{pid}/maps").read_text(errors="replace")

    def syncs(self) -> list[Sync]:
        lines = (line.partition(" ") for line in self._record.read_text().splitlines())
        return [Sync(int(at_ms), path) for at_ms, _, path in lines]

    def lose_unsynced(self, database: Path) -> bool:
        """Discard the unsynced end of a database's write-ahead log; return whether it had one.

        The database's owner must be stopped or dead, and must never run again.
        """
        wal = database.with_name(database.name + "-wal")
        try:
            note = self._notes / str(wal.stat().st_ino)
            synced_bytes = int(note.readlink().name)
        except FileNotFoundError:
            return False
        os.truncate(wal, synced_bytes)
        note.unlink()
        # The log's index is shared memory, which no power failure leaves intact.
        database.with_name(database.name + "-shm").unlink(missing_ok=True)
        return True


@contextmanager
def temporary_shim() -> Iterator[SyncShim]:
    with TemporaryDirectory(prefix="raytx-syncs-") as directory:
        yield SyncShim(Path(directory))
