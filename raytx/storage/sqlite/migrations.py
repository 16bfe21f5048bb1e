"""Upgrade a database of an earlier release to this program's schema.

Migrations run in the transaction in which the owner takes over the database. A new database gets
the first schema and then every migration, so new and migrated databases cannot differ. The stored
schema number rises by one with every migration.
"""

import sqlite3
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from raytx.errors import DefiniteError, ErrorCode
from raytx.storage.sqlite.disk_failure import is_full, is_io_error

Migration = Callable[["sqlite3.Connection"], None]
"""Brings a database from one schema to the next, in an open transaction that it must not end."""

FIRST_SCHEMA = 1


class MigrationError(Exception):
    """A migration failed, and would fail again."""


def schema_after(migrations: tuple[Migration, ...]) -> int:
    return FIRST_SCHEMA + len(migrations)


def statements(*sql: str) -> Migration:
    """Build a migration from single SQL statements.

    The statements run one by one, because `executescript` would end the open transaction.
    """

    def apply(connection: sqlite3.Connection) -> None:
        for statement in sql:
            connection.execute(statement)

    return apply


def no_table_changes(_connection: sqlite3.Connection) -> None:
    """A migration whose only effect is that earlier releases refuse the database."""


def up_to(schema: int | None, migrations: tuple[Migration, ...]) -> tuple[Migration, ...]:
    """Return the migrations that lead to a schema, or all of them for None."""
    return migrations if schema is None else migrations[: schema - FIRST_SCHEMA]


@dataclass(frozen=True)
class Deferrable:
    """A migration whose tables no command uses that only fences a database."""

    apply: Migration

    def __call__(self, connection: sqlite3.Connection) -> None:
        self.apply(connection)


def can_open_as_is(found: int, migrations: tuple[Migration, ...]) -> bool:
    """Whether a command that only fences a database can do without its missing migrations."""
    missing = migrations[found - FIRST_SCHEMA :]
    return all(one is no_table_changes or isinstance(one, Deferrable) for one in missing)


def migrate(connection: sqlite3.Connection, found: int, migrations: tuple[Migration, ...]) -> int:
    """Apply the migrations after schema `found` in the open transaction; return the new schema.

    After a `MigrationError`, a rollback undoes all the migrations. Disk errors are raised
    unchanged, because the migration can then be retried.
    """
    for number, apply in enumerate(migrations[found - FIRST_SCHEMA :], found + 1):
        try:
            apply(connection)
        except Exception as error:
            if is_io_error(error) or is_full(error):
                raise
            raise MigrationError(
                f"it cannot be migrated to schema {number}: {type(error).__name__}: {error}"
            ) from error
    return max(found, schema_after(migrations))


def refuse_newer(path: Path, schema: int, migrations: tuple[Migration, ...]) -> None:
    """Raise E_STORE_REFUSED for a database that a newer program has written or migrated."""
    known = schema_after(migrations)
    if schema > known:
        raise incompatible(
            path,
            f"its schema {schema} is newer than this program; upgrade raytx (this release "
            f"supports schema {known}, and data cannot be downgraded)",
        )


def check_readable(
    path: Path, schema: object, migrations: tuple[Migration, ...], oldest: int
) -> None:
    """Raise E_STORE_REFUSED unless this schema can be read without migrating it."""
    if type(schema) is not int:
        raise incompatible(path, f"it is damaged: its meta value 'schema' is {schema!r}")
    refuse_newer(path, schema, migrations)
    if schema < oldest:
        raise incompatible(
            path,
            f"its schema {schema} is older than this program's {schema_after(migrations)}: the "
            "next start brings it up to date without losing data",
        )


def incompatible(path: Path, reason: str) -> DefiniteError:
    """Build the E_STORE_REFUSED error for an intact file whose schema this program cannot use."""
    return DefiniteError(ErrorCode.STORE_REFUSED, f"{path}: {reason}")
