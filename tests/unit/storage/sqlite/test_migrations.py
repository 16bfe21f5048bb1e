"""An older program's database is migrated in one transaction; a newer program's is refused."""

from __future__ import annotations

import errno
import hashlib
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.runtime.stored_state.store_reader import StoreReader
from raytx.errors import DefiniteError
from raytx.orchestrator.transaction_log.reader import LogReader, TransactionQuery
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.migrations.sqlite_steps import LOG_MIGRATIONS, STORE_MIGRATIONS
from raytx.storage.sqlite.database import OwnedDatabase, create_database, open_reader
from raytx.storage.sqlite.migrations import Migration, check_readable, schema_after, statements
from raytx.storage.sqlite.readers import SqliteLogSnapshot, SqliteServiceSnapshot
from raytx.storage.sqlite.schema import LOG_SCHEMA, SCHEMA_SQL, create_log, create_store
from raytx.storage.sqlite.tables import SqliteLogTables, SqliteServiceTables
from raytx.storage.tables import LOG_KIND, service_kind
from raytx.testing.disk.simulated_disk import Crashed, SimulatedDisk
from unit.orchestrator.transaction_log.log_bench import Log
from unit.storage.disk_bench import ended, put

FIRST = "CREATE TABLE items (name TEXT PRIMARY KEY, price INTEGER NOT NULL);"


def in_cents(connection: sqlite3.Connection) -> None:
    """A migration in Python, which rewrites rows."""
    for name, price in connection.execute("SELECT name, price FROM items").fetchall():
        connection.execute("UPDATE items SET price = ? WHERE name = ?", (price * 100, name))


def broken(connection: sqlite3.Connection) -> None:
    connection.execute("DELETE FROM items")
    raise ValueError("a price is no number")


SECOND: tuple[Migration, ...] = (
    statements(
        "ALTER TABLE items ADD COLUMN shelf TEXT NOT NULL DEFAULT 'A'",
        "CREATE INDEX items_shelf ON items (shelf)",
    ),
)
THIRD: tuple[Migration, ...] = (*SECOND, in_cents)
NEXT_LOG = (
    *LOG_MIGRATIONS,
    statements("CREATE TABLE notes (txn TEXT PRIMARY KEY, text TEXT NOT NULL)"),
)
NEXT_STORE = (
    *STORE_MIGRATIONS,
    statements("ALTER TABLE ledger ADD COLUMN note TEXT NOT NULL DEFAULT ''"),
)


@pytest.fixture
def old(tmp_path: Path) -> Path:
    """A database that the first program has written."""
    path = tmp_path / "shop.sqlite"
    create_database(path, FIRST, "shop")
    with closing(OwnedDatabase(path, "shop", "run")) as database:
        database.begin()
        database.connection.execute("INSERT INTO items VALUES ('pen', 3), ('ink', 7)")
        database.commit()
    return path


def tables(connection: sqlite3.Connection) -> list[tuple[str, str]]:
    return connection.execute("SELECT name, sql FROM sqlite_master ORDER BY name").fetchall()


def items(path: Path) -> list[tuple[object, ...]]:
    with closing(open_reader(path)) as reader:
        return reader.execute("SELECT * FROM items ORDER BY name").fetchall()


def schema_of(path: Path) -> int:
    with closing(open_reader(path)) as reader:
        return reader.execute("SELECT value FROM meta WHERE name = 'schema'").fetchone()[0]


def test_an_older_database_is_migrated_when_it_is_opened(old: Path) -> None:
    with closing(OwnedDatabase(old, "shop", "run", migrations=THIRD)) as database:
        # The migration and the change of owner share one commit.
        assert database.sequence == 3
        assert database.epoch == 2
    assert items(old) == [("ink", 700, "A"), ("pen", 300, "A")]
    with closing(OwnedDatabase(old, "shop", "run", migrations=THIRD)):
        pass
    # Opening the database again migrates nothing.
    assert items(old) == [("ink", 700, "A"), ("pen", 300, "A")]
    assert schema_of(old) == schema_after(THIRD) == 3


def test_only_missing_migrations_are_applied(old: Path) -> None:
    OwnedDatabase(old, "shop", "run", migrations=SECOND).close()
    assert items(old)[0] == ("ink", 7, "A")
    OwnedDatabase(old, "shop", "run", migrations=THIRD).close()
    assert items(old)[0] == ("ink", 700, "A")


def test_a_new_database_equals_a_migrated_one(old: Path, tmp_path: Path) -> None:
    OwnedDatabase(old, "shop", "run", migrations=THIRD).close()
    create_database(tmp_path / "new.sqlite", FIRST, "shop", migrations=THIRD)
    with (
        closing(open_reader(old)) as migrated,
        closing(open_reader(tmp_path / "new.sqlite")) as new,
    ):
        assert tables(migrated) == tables(new)
    assert schema_of(tmp_path / "new.sqlite") == 3


def test_a_migrated_database_is_refused_by_the_older_program(old: Path) -> None:
    OwnedDatabase(old, "shop", "run", migrations=THIRD).close()
    with pytest.raises(
        DefiniteError, match=r"E_STORE_REFUSED.*its schema 3 is newer than this program; upgrade"
    ):
        OwnedDatabase(old, "shop", "run", migrations=SECOND)
    with pytest.raises(DefiniteError, match="newer than this program; upgrade"):
        create_database(old, FIRST, "shop", migrations=SECOND)
    # The refusal has changed nothing.
    OwnedDatabase(old, "shop", "run", migrations=THIRD).close()


def test_a_migration_that_fails_changes_nothing(old: Path) -> None:
    with pytest.raises(
        DefiniteError,
        match=r"cannot be migrated to schema 3: ValueError: a price is no number; nothing",
    ):
        OwnedDatabase(old, "shop", "run", migrations=(*SECOND, broken))
    assert schema_of(old) == 1
    with closing(OwnedDatabase(old, "shop", "run")) as database:
        # The epoch shows that the database has had no owner since.
        assert database.epoch == 2
    assert items(old) == [("ink", 7), ("pen", 3)]


def test_a_reader_does_not_migrate_but_suggests_the_command_that_migrates(old: Path) -> None:
    with pytest.raises(
        DefiniteError,
        match=r"its schema 1 is older than this program's 3: the next start brings it",
    ):
        check_readable(old, schema_of(old), THIRD, oldest=3)
    assert schema_of(old) == 1


@pytest.mark.parametrize("value", ["'x'", "NULL", "0"])
def test_a_damaged_schema_number_is_refused(old: Path, value: str) -> None:
    with closing(sqlite3.connect(old)) as connection, connection:
        connection.execute(f"UPDATE meta SET value = {value} WHERE name = 'schema'")
    with pytest.raises(DefiniteError, match="meta value 'schema' is"):
        OwnedDatabase(old, "shop", "run", migrations=THIRD)
    with pytest.raises(DefiniteError, match=r"meta value 'schema' is|older than this program's"):
        check_readable(old, schema_of(old), THIRD, oldest=3)


def test_on_a_full_disk_a_migration_uses_the_reserved_space(old: Path) -> None:
    tried: list[str] = []

    def needs_room(connection: sqlite3.Connection) -> None:
        tried.append("once more")
        connection.execute("DELETE FROM items")
        if len(tried) < 3:
            raise OSError(errno.ENOSPC, "no space left on device")

    # The next open retries the migration.
    with pytest.raises(OSError, match="no space left"):
        OwnedDatabase(old, "shop", "run", migrations=(*SECOND, needs_room))
    assert len(tried) == 2
    assert schema_of(old) == 1
    assert len(items(old)) == 2
    with closing(OwnedDatabase(old, "shop", "run", migrations=(*SECOND, needs_room))):
        pass
    assert schema_of(old) == 3
    assert items(old) == []


def test_a_crash_anywhere_leaves_the_old_or_the_new_schema() -> None:
    path = Path("/data/shop.sqlite")
    found = set()
    deaths = 0
    while True:
        disk = SimulatedDisk(deaths)
        create_database(path, FIRST, "shop", disk.files)
        with closing(OwnedDatabase(path, "shop", "run", files=disk.files)) as database:
            database.begin()
            database.connection.execute("INSERT INTO items VALUES ('pen', 3)")
            database.commit()
        if not dies_while_migrated(disk, path, deaths):
            break
        deaths += 1
        with closing(open_reader(path, disk.files)) as reader:
            (schema,) = reader.execute("SELECT value FROM meta WHERE name = 'schema'").fetchone()
            content = reader.execute("SELECT * FROM items").fetchall()
        assert (schema, content) in [(1, [("pen", 3)]), (3, [("pen", 300, "A")])]
        found.add(schema)
        # The next owner completes the migration.
        OwnedDatabase(path, "shop", "run", files=disk.files, migrations=THIRD).close()
    assert found == {1, 3}
    assert deaths > 5


def dies_while_migrated(disk: SimulatedDisk, path: Path, point: int) -> bool:
    left = point

    def die(_path: str, _operation: str) -> None:
        nonlocal left
        left -= 1
        if left == -1:
            disk.power_loss()

    disk.on_point = die
    try:
        OwnedDatabase(path, "shop", "run", files=disk.files, migrations=THIRD).close()
    except Crashed:
        pass
    finally:
        disk.on_point = None
    return left < 0


def test_the_next_release_opens_a_log_of_this_release(tmp_path: Path) -> None:
    path = tmp_path / "log.sqlite"
    create_log(path)
    log = Log(path)
    log.take()
    identity = log.begin("k")
    log.store.close()
    with closing(OwnedDatabase(path, LOG_KIND, "run", migrations=NEXT_LOG)) as database:
        database.connection.execute("INSERT INTO notes VALUES (?, 'kept')", (identity,))
        (count,) = database.connection.execute("SELECT count(*) FROM transactions").fetchone()
        assert count == 1
    for opened in (
        lambda: LogStore(SqliteLogTables(path, "run"), "run", 1),
        lambda: LogReader(SqliteLogSnapshot(path)),
    ):
        with pytest.raises(DefiniteError, match="newer than this program; upgrade"):
            opened()


def test_a_log_of_the_first_release_is_migrated(tmp_path: Path) -> None:
    path = tmp_path / "log.sqlite"
    create_database(path, LOG_SCHEMA, LOG_KIND)
    assert schema_of(path) == 1
    log = Log(path)
    log.take()
    identity = log.begin("k")
    log.store.close()
    assert schema_of(path) == schema_after(LOG_MIGRATIONS)
    with closing(LogReader(SqliteLogSnapshot(path))) as reader:
        assert [one.transaction for one in reader.find(TransactionQuery())] == [identity]
        assert reader.verify() == []


def test_the_next_release_opens_a_service_database_of_this_release(tmp_path: Path) -> None:
    path = tmp_path / "vault.sqlite"
    create_store(path, "vault")
    with closing(Store(SqliteServiceTables(path, "vault", "run"))) as store:
        put(store, [ended(1)], {"stock": b"\x01"})
    with closing(
        OwnedDatabase(path, service_kind("vault"), "run", migrations=NEXT_STORE)
    ) as database:
        assert database.connection.execute("SELECT note FROM ledger").fetchall() == [("",)]
    for opened in (
        lambda: Store(SqliteServiceTables(path, "vault", "run")),
        lambda: StoreReader(SqliteServiceSnapshot(path)),
    ):
        with pytest.raises(DefiniteError, match="newer than this program; upgrade"):
            opened()


def test_a_service_database_of_the_first_release_is_migrated(tmp_path: Path) -> None:
    path = tmp_path / "vault.sqlite"
    create_database(path, SCHEMA_SQL, service_kind("vault"))
    # The database is also readable before this version has migrated it.
    with closing(StoreReader(SqliteServiceSnapshot(path))) as reader:
        assert list(reader.rows()) == []
    assert schema_of(path) == 1
    with closing(Store(SqliteServiceTables(path, "vault", "run"))) as store:
        put(store, [ended(1)], {"stock": b"\x01"})
    assert schema_of(path) == schema_after(STORE_MIGRATIONS)
    with closing(StoreReader(SqliteServiceSnapshot(path))) as reader:
        assert [row.state for row in reader.rows()] == ["COMMITTED"]


@pytest.mark.parametrize(
    ("sql", "digest"),
    [(LOG_SCHEMA, "a81c06d853a9d62e"), (SCHEMA_SQL, "a6e461694d2d9682")],
    ids=["log", "service"],
)
def test_the_first_schema_never_changes(sql: str, digest: str) -> None:
    """Databases with this schema exist: change the tables by a migration, not here."""
    assert hashlib.sha256(sql.encode()).hexdigest()[:16] == digest
