"""What the log's and the services' tables share on SQLite: turns, snapshots, the port's errors."""

# ruff: noqa: D102 - the port explains the methods

from __future__ import annotations

import sqlite3
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ClassVar

from raytx.orchestrator.errors import DefiniteError
from raytx.orchestrator.storage.contents import chunks_of, meta_of
from raytx.orchestrator.storage.sqlite.database import (
    OwnedDatabase,
    open_reader,
    refuse_damaged,
    refused,
)
from raytx.orchestrator.storage.sqlite.disk import REAL_FILES
from raytx.orchestrator.storage.sqlite.disk_failure import lacks_index
from raytx.orchestrator.storage.sqlite.disk_full import RESERVED_BYTES, is_full, name_cause
from raytx.orchestrator.storage.tables import (
    Columns,
    Snapshot,
    Sql,
    StoreError,
    StoreFullError,
    SupersededError,
    Tables,
)
from raytx.orchestrator.telemetry.metrics import database_bytes

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    from raytx.orchestrator.storage.sqlite.disk import Files
    from raytx.orchestrator.storage.sqlite.migrations import Migration

SET_META = "INSERT OR REPLACE INTO meta VALUES (?, ?)"
# Numbers of values in a statement: with few different ones, prepared statements are used again.
_CHUNKS = tuple((width, f" ({','.join('?' * width)})") for width in (256, 16, 1))


class SqliteSql(Sql):
    """Reads through one connection."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self.connection = connection

    def rows(self, query: str, values: Sequence[Any] = ()) -> list[Columns]:
        try:
            return self.connection.execute(query, values).fetchall()
        except sqlite3.Error as error:
            raise store_error(error) from error

    def rows_in(self, query: str, values: Sequence[str] | Sequence[bytes]) -> list[Columns]:
        found, start = [], 0
        for width, marks in _CHUNKS:
            while len(values) - start >= width:
                found += self.rows(query + marks, values[start : start + width])
                start += width
        return found


class SqliteTables(Tables):
    """A database file, open for its owner.

    Args:
        path: an existing database.
        kind: what it must be for.
        run: the deployment's run.
        expected_uuid: refuse a database with another uuid; "" = accept any.
        files: the disk.
        reserved_bytes: see `OwnedDatabase`.

    Raises:
        DefiniteError: E_STORE_REFUSED, naming the file and the reason.
        StoreError: the disk is full or fails; open it again.
    """

    _MIGRATIONS: ClassVar[tuple[Migration, ...]]
    # The statement for each list of a turn's changes
    _STATEMENTS: ClassVar[Mapping[str, str]]

    def __init__(
        self,
        path: Path,
        kind: str,
        run: str,
        *,
        expected_uuid: str = "",
        files: Files = REAL_FILES,
        reserved_bytes: int = RESERVED_BYTES,
    ) -> None:
        self.name, self._path, self._files = str(path), path, files
        try:
            self.database = database = OwnedDatabase(
                path,
                kind,
                run,
                expected_uuid=expected_uuid,
                files=files,
                reserved_bytes=reserved_bytes,
                migrations=self._MIGRATIONS,
            )
        except (sqlite3.Error, OSError) as error:
            raise (
                StoreFullError(str(error)) if lacks_index(error) else store_error(error)
            ) from error
        self.uuid, self.epoch, self.restarts = database.uuid, database.epoch, database.restarts
        self.commit_ms = database.commit_ms
        self.sql: Sql = SqliteSql(database.connection)

    def begin(self) -> None:
        try:
            self.database.begin()
        except DefiniteError as error:
            raise SupersededError(str(error)) from error
        except (sqlite3.Error, OSError) as error:
            raise self._failure(error) from error

    def commit(self) -> None:
        try:
            self.database.commit()
        except (sqlite3.Error, OSError) as error:
            raise self._failure(error) from error

    def rollback(self) -> None:
        try:
            self.database.rollback()
        except sqlite3.Error as error:
            raise self._failure(error) from error

    def meta(self, name: str, default: Any = None) -> Any:
        rows = self.sql.rows("SELECT value FROM meta WHERE name = ?", (name,))
        return rows[0][0] if rows else default

    def damaged(self, reason: str) -> DefiniteError:
        return refused(self._path, reason)

    def close(self) -> None:
        try:
            self.database.close()
        except (sqlite3.Error, OSError) as error:
            raise store_error(error) from error

    def has_room(self, now_ms: int) -> bool:
        try:
            return self.database.has_room(now_ms)
        except (sqlite3.Error, OSError) as error:
            raise store_error(error) from error

    def make_room(self, error: StoreFullError) -> bool:
        return self.database.make_room(error.__cause__ or error)

    @property
    def sequence(self) -> int:
        return self.database.sequence

    @property
    def size_bytes(self) -> int:
        return database_bytes(self._path)

    def load(self, kind: str, snapshot: Snapshot) -> None:
        """Fill a new database with the content of another store of its kind."""
        for table, rows in chunks_of(kind, snapshot):
            marks = ", ".join("?" * len(rows[0]))
            self._commit_rows(f"INSERT INTO {table.name} ({table.columns}) VALUES ({marks})", rows)  # noqa: S608 - constants
        self._commit_rows(SET_META, list(meta_of(snapshot).items()))

    def _commit_rows(self, statement: str, rows: Sequence[Columns]) -> None:
        self.begin()
        self._execute(statement, rows)
        self.commit()

    def _write(self, changes: object) -> None:
        for name, statement in self._STATEMENTS.items():
            if rows := getattr(changes, name):
                self._execute(statement, rows)

    def _execute(self, statement: str, rows: Sequence[Columns]) -> None:
        try:
            self.database.connection.executemany(statement, rows)
        except sqlite3.Error as error:
            raise self._failure(error) from error

    def _failure(self, error: Exception) -> StoreError:
        name_cause(self._files, self._path, error)
        return store_error(error)

    @contextmanager
    def _checking(self) -> Iterator[None]:
        """Refuse, and close, a database whose content cannot be read within this block."""
        try:
            with refuse_damaged(self._path):
                yield
        except BaseException:
            self.close()
            raise


class SqliteSnapshot(SqliteSql, Snapshot):
    """One snapshot of a database file; it takes no lock.

    Args:
        path: the database.
        files: the disk.

    Raises:
        DefiniteError: E_STORE_REFUSED where it is missing or cannot be read.
    """

    def __init__(self, path: Path, files: Files = REAL_FILES) -> None:
        self._path, self._files = path, files
        self._open()

    def stream(self, query: str, values: Sequence[Any] = ()) -> Iterator[Columns]:
        try:
            # Not `yield from`: it would close the cursor, perhaps after its connection
            for row in self.connection.execute(query, values):  # noqa: UP028
                yield row
        except sqlite3.Error as error:
            raise store_error(error) from error

    def renew(self) -> None:
        # After a disk error a copy replaces the file
        if self._files.identity(self._path) != self._identity:
            self.close()
            self._open()
            return
        self.rows("COMMIT")
        self.rows("BEGIN")
        self._read_meta()

    def damaged(self, reason: str) -> DefiniteError:
        return refused(self._path, reason)

    def close(self) -> None:
        self.connection.close()

    def _open(self) -> None:
        self.connection = open_reader(self._path, self._files)
        try:
            self._identity = self._files.identity(self._path)
            with refuse_damaged(self._path):
                self._read_meta()
            self._check()
        except BaseException:
            self.close()
            raise

    def _read_meta(self) -> None:
        self.meta = dict(self.rows("SELECT name, value FROM meta"))

    def _check(self) -> None:
        """Refuse a database of another kind or schema."""


def store_error(error: Exception) -> StoreError:
    """The port's error for one of SQLite or of the operating system."""
    return StoreFullError(str(error)) if is_full(error) else StoreError(str(error))
