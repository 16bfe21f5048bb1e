"""A private, temporary copy of a service's state, which may be larger than memory."""

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.sqlite.database import scratch_database
from raytx.storage.tables import Columns, StoreSnapshot

_SETUP = """
PRAGMA journal_mode = OFF; PRAGMA temp_store = FILE; PRAGMA cache_size = -8192;
CREATE TABLE state (key TEXT PRIMARY KEY, value BLOB NOT NULL, crc INTEGER) WITHOUT ROWID;
BEGIN"""


class ScratchStore(StoreSnapshot):
    """A store with an empty table `state`, to which the caller may add tables of its own.

    SQLite keeps the store in a file without a name, so nothing remains if the process is killed.
    Methods raise E_DATA_DIR if the temporary directory is full or fails.
    """

    def __init__(self) -> None:
        self.meta = {}
        self._connection = scratch_database()
        self._connection.executescript(_SETUP)

    def rows(self, query: str, values: Sequence[Any] = ()) -> list[Columns]:
        return list(self.stream(query, values))

    def rows_in(self, query: str, values: Sequence[str] | Sequence[bytes]) -> list[Columns]:
        return [row for value in values for row in self.stream(f"{query} (?)", (value,))]

    def stream(self, query: str, values: Sequence[Any] = ()) -> Iterator[Columns]:
        try:
            # Avoid `yield from`, which would close the cursor, possibly after its connection is
            # closed.
            for row in self._connection.execute(query, values):  # noqa: UP028
                yield row
        except sqlite3.OperationalError as error:
            raise self.damaged(str(error)) from error

    def write(self, statement: str, rows: Iterable[Columns]) -> None:
        """Run a statement for each row; `rows` may read other tables of this store."""
        try:
            self._connection.executemany(statement, rows)
        except sqlite3.OperationalError as error:
            raise self.damaged(str(error)) from error

    def renew(self) -> None:
        """Do nothing, because nobody else writes to this store."""

    def damaged(self, reason: str) -> DefiniteError:
        return DefiniteError(
            ErrorCode.DATA_DIR,
            f"a temporary copy of the state cannot be written ({reason}): make room, or set "
            "SQLITE_TMPDIR to a directory on a larger disk",
        )

    def close(self) -> None:
        self._connection.close()
