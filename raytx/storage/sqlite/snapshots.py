"""Takes snapshots of several live databases, so that all snapshots show the same moment.

A reader of SQLite's write-ahead log sees one snapshot, and never blocks a writer. However,
snapshots opened one after the other show different moments. A later snapshot may include the
consequences of a commit that an earlier snapshot lacks. Each snapshot is therefore compared with
its database again, and renewed if the database has committed since. Once a pass finds every
snapshot current, they all show the moment at which that pass began.
"""

import sqlite3
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.sqlite.database import open_reader, refuse_damaged, unusable
from raytx.storage.sqlite.disk import REAL_FILES, Files
from raytx.storage.sqlite.disk_failure import name_cause
from raytx.storage.sqlite.high_water_mark import create_mark, mark_path
from raytx.storage.sqlite.tables import store_error

# A pass takes microseconds per database, much less than a commit, so a few passes usually suffice.
ALIGN_S_MAX: Final = 10.0
# Sync after copying this many pages, because one long sync would delay the owners' syncs.
_PAGES: Final = 256
_SEQUENCE: Final = "SELECT value FROM meta WHERE name = 'sequence'"


class QuerySnapshot:
    """A renewable snapshot of a database; raises E_STORE_REFUSED if it cannot be read."""

    def __init__(self, path: Path, files: Files = REAL_FILES) -> None:
        self.path = path
        self._files = files
        self._identity = files.identity(path)
        with ExitStack() as undo:
            self._snapshot = open_reader(path, files)
            undo.callback(self._snapshot.close)
            # This connection stays outside a transaction, so it always sees the newest commit.
            self._newest = open_reader(path, files)
            self._newest.execute("COMMIT")
            with refuse_damaged(path):
                self._sequence = _sequence(self._snapshot)
            undo.pop_all()

    @property
    def connection(self) -> sqlite3.Connection:
        """The connection whose open transaction is the snapshot."""
        return self._snapshot

    @property
    def size(self) -> int:
        """The size in bytes that a copy will have."""
        (pages,) = self._snapshot.execute("PRAGMA page_count").fetchone()
        (page_bytes,) = self._snapshot.execute("PRAGMA page_size").fetchone()
        return int(pages * page_bytes)

    def is_current(self) -> bool:
        """Whether the database has not committed anything since the snapshot."""
        return _sequence(self._newest) == self._sequence

    def renew(self) -> None:
        self._snapshot.execute("COMMIT")
        self._snapshot.execute("BEGIN")
        self._sequence = _sequence(self._snapshot)

    def check_file(self) -> None:
        """Raise E_STORE_REFUSED if the file has been replaced."""
        if self._files.identity(self.path) != self._identity:
            raise unusable(self.path, "the file was just replaced")

    def copy(self, target: Path, progress: Callable[[int], None]) -> None:
        """Copy the snapshot into a new database with its own mark; the caller syncs the directory.

        `progress` gets the bytes copied so far, and may raise to cancel.

        Raises:
            StoreError, OSError: the target's disk is full or fails.
        """
        file = self._files.open(target, create=True)
        copy = self._files.connect(target, "rw")
        size = self.size

        def copied(_status: int, left: int, pages: int) -> None:
            file.sync()
            progress(size * (pages - left) // max(pages, 1))

        try:
            # An interrupted copy is deleted anyway, so it needs no journal.
            copy.execute("PRAGMA journal_mode = OFF")
            copy.execute("PRAGMA synchronous = OFF")
            self._snapshot.backup(copy, pages=_PAGES, progress=copied)
            (uuid,) = copy.execute("SELECT value FROM meta WHERE name = 'uuid'").fetchone()
        except sqlite3.Error as error:
            name_cause(self._files, target, error)
            raise store_error(error) from error
        finally:
            copy.close()
            file.close()
        create_mark(mark_path(target), uuid, self._files, self._sequence)

    def close(self) -> None:
        self._snapshot.close()
        self._newest.close()


def take_snapshots(paths: Sequence[Path], files: Files = REAL_FILES) -> list[QuerySnapshot]:
    """Take snapshots of databases that all show the same moment.

    Raises:
        DefiniteError: E_STORE_REFUSED if a database cannot be read; E_OVERLOADED if the databases
            are written so often that no common moment was found.
    """
    with ExitStack() as undo:
        snapshots = []
        for path in paths:
            snapshots.append(QuerySnapshot(path, files))
            undo.callback(snapshots[-1].close)
        try:
            _align(snapshots)
        except sqlite3.Error as error:
            raise store_error(error) from error
        for snapshot in snapshots:
            snapshot.check_file()
        undo.pop_all()
    return snapshots


def _align(snapshots: Sequence[QuerySnapshot]) -> None:
    end_s = time.monotonic() + ALIGN_S_MAX
    while stale := [snapshot for snapshot in snapshots if not snapshot.is_current()]:
        if time.monotonic() > end_s:
            raise DefiniteError(
                ErrorCode.OVERLOADED,
                f"the databases were written continuously for {ALIGN_S_MAX:.0f} s: try again when "
                "there is less load, or stop the deployment first",
            )
        for snapshot in stale:
            snapshot.renew()


def _sequence(connection: sqlite3.Connection) -> int:
    (sequence,) = connection.execute(_SEQUENCE).fetchone()
    return int(sequence)
