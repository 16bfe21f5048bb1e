"""Readers of the log's and the services' databases. Each reads one snapshot without locking."""

import sqlite3
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from raytx.errors import DefiniteError
from raytx.storage.migrations.sqlite_steps import (
    LOG_MIGRATIONS,
    READABLE_LOG_SCHEMA,
    STORE_MIGRATIONS,
)
from raytx.storage.sqlite.database import open_reader, refuse_damaged, refused
from raytx.storage.sqlite.disk import REAL_FILES, Files
from raytx.storage.sqlite.migrations import FIRST_SCHEMA, check_readable
from raytx.storage.sqlite.tables import LONG_REQUESTS, WHOLE_LEDGER_COLUMNS, SqliteSql, store_error
from raytx.storage.tables import ADDED_TABLES, ADDED_TO_SERVICES, LOG_KIND, Columns, StoreSnapshot


class SqliteSnapshot(SqliteSql, StoreSnapshot):
    """A lock-free snapshot of a database file; raises E_STORE_REFUSED if the file is unreadable.

    If `opened` is given, it is a connection from `open_reader`, whose snapshot is used.
    """

    def __init__(
        self, path: Path, files: Files = REAL_FILES, *, opened: sqlite3.Connection | None = None
    ) -> None:
        self._path = path
        self._files = files
        self._open(opened)

    def rows(self, query: str, values: Sequence[Any] = ()) -> list[Columns]:
        return super().rows(self._with_missing(query), values)

    def stream(self, query: str, values: Sequence[Any] = ()) -> Iterator[Columns]:
        try:
            # Avoid `yield from`, which would close the cursor, possibly after its connection is
            # closed.
            for row in self.connection.execute(self._with_missing(query), values):  # noqa: UP028
                yield row
        except sqlite3.Error as error:
            raise store_error(error) from error

    def renew(self) -> None:
        # After a disk error, the file may have been replaced by a copy.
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

    def _open(self, opened: sqlite3.Connection | None = None) -> None:
        self.connection = opened or open_reader(self._path, self._files)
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
        tables = {name for (name,) in self.rows("SELECT name FROM sqlite_master")}
        own = ADDED_TO_SERVICES if "ledger" in tables else ADDED_TABLES.keys() - ADDED_TO_SERVICES
        self._note_missing(own - tables)
        if LONG_REQUESTS in tables:
            self.ledger_columns = WHOLE_LEDGER_COLUMNS

    def _check(self) -> None:
        """Refuse a database of another kind or schema."""


class SqliteLogSnapshot(SqliteSnapshot):
    def __init__(
        self,
        path: Path,
        files: Files = REAL_FILES,
        *,
        oldest: int = READABLE_LOG_SCHEMA,
        opened: sqlite3.Connection | None = None,
    ) -> None:
        self._oldest = oldest
        super().__init__(path, files, opened=opened)

    def _check(self) -> None:
        if self.meta.get("kind") != LOG_KIND:
            raise self.damaged(
                f"the database is not a transaction log but {self.meta.get('kind')!r}"
            )
        check_readable(self._path, self.meta.get("schema"), LOG_MIGRATIONS, self._oldest)


class SqliteServiceSnapshot(SqliteSnapshot):
    def _check(self) -> None:
        # Older schemas are readable, because migrations have only added indexes and tables.
        check_readable(self._path, self.meta.get("schema"), STORE_MIGRATIONS, FIRST_SCHEMA)
        self.connection.text_factory = _text


def _text(stored: bytes) -> str:
    """Decode text even if corruption has made it invalid UTF-8.

    The checksum reports the damage later.
    """
    return stored.decode("utf-8", "backslashreplace")
