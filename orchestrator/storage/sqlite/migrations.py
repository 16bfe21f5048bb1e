"""Bring a database that an older program wrote to this program's schema.

That happens within the transaction in which the owner takes the database over. A new database is
created as its first schema with every migration after it, so it cannot differ from a migrated one.
The schema's number is stored in the database and rises by one with every migration.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.storage.sqlite.disk_failure import is_full, is_io_error

if TYPE_CHECKING:
    import sqlite3
    from pathlib import Path

Migration = Callable[["sqlite3.Connection"], None]
"""Brings a database from one schema to the next, in an open transaction that it must not end."""

FIRST_SCHEMA = 1


class MigrationError(Exception):
    """A migration failed for a reason that remains when it is repeated."""


def schema_after(migrations: tuple[Migration, ...]) -> int:
    """The schema's number after all of these migrations."""
    return FIRST_SCHEMA + len(migrations)


def statements(*sql: str) -> Migration:
    """A migration of SQL statements, one each, since `executescript` would end the transaction."""

    def apply(connection: sqlite3.Connection) -> None:
        for one in sql:
            connection.execute(one)

    return apply


def migrate(connection: sqlite3.Connection, found: int, migrations: tuple[Migration, ...]) -> int:
    """Apply the missing migrations inside the open transaction; its commit stores all or none.

    Args:
        connection: with an open transaction.
        found: the database's schema.
        migrations: of its kind, from the first: it leads from schema 1 to 2.

    Returns:
        The new schema.

    Raises:
        MigrationError: a migration failed; a rollback of the transaction undoes all of them.
        sqlite3.Error, OSError: the disk is full or fails; it can be tried again.
    """
    for number, apply in enumerate(migrations[found - FIRST_SCHEMA :], found + 1):
        try:
            apply(connection)
        except Exception as error:
            if is_io_error(error) or is_full(error):
                raise
            raise MigrationError(
                f"it cannot be brought to schema {number}: {type(error).__name__}: {error}"
            ) from error
    return schema_after(migrations)


def refuse_newer(path: Path, schema: int, migrations: tuple[Migration, ...]) -> None:
    """Refuse a database that a newer program has written or migrated.

    Raises:
        DefiniteError: E_STORE_REFUSED.
    """
    known = schema_after(migrations)
    if schema > known:
        raise incompatible(
            path,
            f"its schema {schema} is newer than this program; upgrade (this one knows schema "
            f"{known}, and there is no way back)",
        )


def check_readable(
    connection: sqlite3.Connection,
    path: Path,
    migrations: tuple[Migration, ...],
    *,
    oldest: int | None = None,
) -> None:
    """Refuse, and close, a connection to a schema that this program cannot read.

    A reader never migrates a database.

    Args:
        connection: to the database.
        path: of the database.
        migrations: of its kind.
        oldest: the oldest schema that can be read like the newest one; None = only the newest.

    Raises:
        DefiniteError: E_STORE_REFUSED.
    """
    row = connection.execute("SELECT value FROM meta WHERE name = 'schema'").fetchone()
    schema = row[0] if row else None
    try:
        if type(schema) is not int:
            raise incompatible(path, f"it is damaged: its meta value 'schema' is {schema!r}")
        refuse_newer(path, schema, migrations)
        if schema < (schema_after(migrations) if oldest is None else oldest):
            raise incompatible(
                path,
                f"its schema {schema} is older than this program's {schema_after(migrations)}: "
                "`raytx up` brings it up to date, and nothing is lost by that",
            )
    except DefiniteError:
        connection.close()
        raise


def incompatible(path: Path, reason: str) -> DefiniteError:
    """E_STORE_REFUSED for an intact file whose schema this program cannot use."""
    return DefiniteError(ErrorCode.STORE_REFUSED, f"{path}: {reason}")
