"""The `ScratchControl` for MySQL, where a trigger can be switched off only by dropping it."""

# ruff: noqa: S608 - all names and values are quoted

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import pymysql
from pymysql.converters import encoders

from raytx.actors.runtime.databases.mysql.options import driver_options

_BLOCKED: Final = """
SELECT processlist_id FROM performance_schema.threads
WHERE thread_id IN (SELECT requesting_thread_id FROM performance_schema.data_lock_waits)
    OR processlist_state = 'User lock' OR processlist_state LIKE 'Waiting for%metadata lock'"""
_TABLES: Final = """SELECT table_name, auto_increment FROM information_schema.tables
WHERE table_schema = DATABASE() AND table_type = 'BASE TABLE'"""
_COLUMNS: Final = """SELECT table_name, column_name, extra FROM information_schema.columns
WHERE table_schema = DATABASE() AND generation_expression = '' ORDER BY ordinal_position"""
_TRIGGERS: Final = """SELECT event_object_table, trigger_name FROM information_schema.triggers
WHERE trigger_schema = DATABASE() ORDER BY action_order"""
_MODE: Final = "SET sql_mode = 'NO_AUTO_VALUE_ON_ZERO'"
_SETTINGS: Final = (
    "SET foreign_key_checks = 0, information_schema_stats_expiry = 0, time_zone = '+00:00', "
    "lock_wait_timeout = 30"
)


class _SavedTable(NamedTuple):
    checksum: str
    statements: list[str]


class _SavedDatabase(NamedTuple):
    tables: dict[str, _SavedTable]
    # The next value of each table's AUTO_INCREMENT column.
    positions: dict[str, int]
    # For each trigger: its table, its quoted name, and the statements that create it.
    triggers: list[tuple[str, str, list[str]]]


class MysqlControl:
    sqlalchemy_url = "mysql+pymysql://"
    # A session lists a metadata lock as awaited until its own thread has woken.
    knows_releases_at_once = False

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._options = options
        self._arguments: dict[str, Any] = driver_options(options) | {"autocommit": True}
        # Without decoders, every value is text or bytes, and so is written back unchanged.
        own = {"conv": encoders, "binary_prefix": True, "charset": "utf8mb4", "collation": None}
        arguments: dict[str, Any] = self._arguments | own
        self._db: Any = pymysql.connect(**arguments)
        self.run([_SETTINGS, _MODE])
        self._reader: Any = None
        self._latest: dict[str, _SavedTable] = {}

    def blocked(self, sessions: Collection[int]) -> set[int]:
        return {int(pid) for (pid,) in self._rows(_BLOCKED)}.intersection(sessions)

    def cancel(self, session: int) -> None:
        # The session may have ended.
        with suppress(pymysql.OperationalError):
            self._rows(f"KILL QUERY {session:d}")

    def run(self, statements: Sequence[str]) -> None:
        for statement in statements:
            self._rows(statement)

    def save(self) -> _SavedDatabase:
        columns = self._rows(_COLUMNS)
        for table, checksum in self._checksums([name for name, _ in self._rows(_TABLES)]).items():
            if table not in self._latest or self._latest[table].checksum != checksum:
                own = [_quoted(column) for its_table, column, _ in columns if its_table == table]
                statements = self._copying(_quoted(table), ", ".join(own))
                self._latest[table] = _SavedTable(checksum, statements)
        triggers = []
        for table, name in self._rows(_TRIGGERS):
            ((_, mode, creation, *_),) = self._rows(f"SHOW CREATE TRIGGER {_quoted(name)}")
            triggers.append((table, _quoted(name), [f"SET sql_mode = '{mode}'", creation, _MODE]))
        return _SavedDatabase(self._latest.copy(), self._positions(), triggers)

    def restore(self, saved: _SavedDatabase) -> None:
        checksums = self._checksums(list(saved.tables))
        changed = [name for name, one in saved.tables.items() if one.checksum != checksums[name]]
        triggers = [
            (name, creation) for table, name, creation in saved.triggers if table in changed
        ]
        self.run([*(f"DROP TRIGGER IF EXISTS {name}" for name, _ in triggers), "BEGIN"])
        for name in changed:
            self.run(saved.tables[name].statements)
        self.run(["COMMIT"])
        self._move(dict(saved.positions.items() - self._positions().items()))
        for _, creation in triggers:
            self.run(creation)

    def skip_numbers(self) -> None:
        self._move({table: position + 1 for table, position in self._positions().items()})

    def reader(self) -> Any:
        if self._reader is None or not self._reader.open:
            self._reader = pymysql.connect(**self._arguments)
            self._reader.query("SET SESSION TRANSACTION READ ONLY")
        return self._reader

    def django_address(self) -> dict[str, Any]:
        names = {"NAME": "dbname", "USER": "user", "PASSWORD": "password", "PORT": "port"}
        names["HOST"] = "unix_socket" if "unix_socket" in self._options else "host"
        return {key: self._options.get(name, "") for key, name in names.items()}

    def close(self) -> None:
        for db in (self._db, self._reader):
            if db is not None and db.open:
                db.close()

    def _rows(self, statement: str) -> list[Any]:
        with self._db.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall())

    def _copying(self, table: str, columns: str) -> list[str]:
        rows = self._rows(f"SELECT {columns} FROM {table}")
        values = ", ".join(f"({', '.join(map(self._db.escape, row))})" for row in rows)
        inserts = [f"INSERT INTO {table} ({columns}) VALUES {values}"] if rows else []
        return [f"DELETE FROM {table}", *inserts]

    def _checksums(self, tables: list[str]) -> dict[str, str]:
        rows = self._rows(f"CHECKSUM TABLE {', '.join(map(_quoted, tables))}") if tables else []
        return {table: checksum for table, (_, checksum) in zip(tables, rows, strict=True)}

    def _positions(self) -> dict[str, int]:
        counting = {table for table, _, extra in self._rows(_COLUMNS) if "auto_increment" in extra}
        tables = self._rows(_TABLES)
        return {table: int(position or 1) for table, position in tables if table in counting}

    def _move(self, positions: Mapping[str, int]) -> None:
        for table, position in positions.items():
            self._rows(f"ALTER TABLE {_quoted(table)} AUTO_INCREMENT = {position}")


def _quoted(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"
