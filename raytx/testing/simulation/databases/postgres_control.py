"""The `ScratchControl` for PostgreSQL.

Only a superuser may switch off foreign keys. They are checked at the end of a statement, though, so
one statement empties all tables, and another fills them.
"""

# ruff: noqa: S608 - the server has quoted all names and values

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

import psycopg

from raytx.orchestrator.storage.postgres.connection import with_defaults

_TABLES: Final = """
SELECT c.oid, format('%I.%I', nspname, relname) AS name, relkind, relforcerowsecurity
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE nspname !~ '^(pg_|information_schema$)' AND relkind IN ('r', 'S') AND NOT EXISTS (
    SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
"""
_COLUMNS: Final = f"""
SELECT name, string_agg(quote_ident(attname), ', ' ORDER BY attnum)
FROM ({_TABLES}) t JOIN pg_attribute ON attrelid = t.oid
WHERE relkind = 'r' AND attnum > 0 AND NOT attisdropped AND attgenerated = '' GROUP BY 1 ORDER BY 1
"""
_SEQUENCES: Final = f"SELECT name, quote_literal(name) FROM ({_TABLES}) t WHERE relkind = 'S'"
# Lists all that would change or hide the copied rows, with the clauses to turn it off and on again.
_INTERFERENCES: Final = f"""
WITH t AS ({_TABLES}), hooks (relation, hook, mode) AS (
    SELECT tgrelid, 'TRIGGER ' || quote_ident(tgname), tgenabled FROM pg_trigger
    WHERE NOT tgisinternal
    UNION ALL SELECT ev_class, 'RULE ' || quote_ident(rulename), ev_enabled FROM pg_rewrite)
SELECT name, 'DISABLE ' || hook, CASE mode WHEN 'A' THEN 'ENABLE ALWAYS ' ELSE 'ENABLE ' END || hook
FROM t JOIN hooks ON relation = t.oid WHERE mode IN ('O', 'A')
UNION ALL
SELECT name, 'NO FORCE ROW LEVEL SECURITY', 'FORCE ROW LEVEL SECURITY' FROM t
WHERE relforcerowsecurity"""
_SETTINGS: Final = "SET synchronous_commit = off; SET lock_timeout = '30s'; SET jit = off"


class PostgresControl:
    sqlalchemy_url = "postgresql+psycopg://"

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._options = options
        self._db = self._connect(_SETTINGS)
        self._reader: psycopg.Connection[Any] | None = None

    def blocked(self, sessions: Collection[int]) -> set[int]:
        query = "SELECT pid FROM unnest(%s::int[]) pid WHERE pg_blocking_pids(pid) <> '{}'"
        return {pid for (pid,) in self._db.execute(query, [list(sessions)])}

    def cancel(self, session: int) -> None:
        self._db.execute("SELECT pg_cancel_backend(%s)", [session])

    def run(self, statements: Sequence[str]) -> None:
        for statement in statements:
            self._db.execute(statement.encode(), prepare=False)

    def save(self) -> list[str]:
        interferences = self._rows(_INTERFERENCES)
        off = [f"ALTER TABLE {table} {clause}" for table, clause, _ in interferences]
        on = [f"ALTER TABLE {table} {clause}" for table, _, clause in interferences]
        tables = self._rows(_COLUMNS)
        with self._db.transaction(force_rollback=True):
            self.run(off)
            inserts = [insert for table in tables if (insert := self._insertion(*table))]
        deletes = [f"DELETE FROM ONLY {table}" for table, _ in tables]
        positions = [self._position(*sequence) for sequence in self._rows(_SEQUENCES)]
        # A table with deferred checks cannot be altered.
        copying = [_as_one(deletes), _as_one(inserts), "SET CONSTRAINTS ALL IMMEDIATE"]
        return ["; ".join([*off, *copying, *on, *positions])]

    def skip_numbers(self) -> None:
        self.run([f"SELECT nextval({quoted})" for _, quoted in self._rows(_SEQUENCES)])

    def reader(self) -> psycopg.Connection[Any]:
        if self._reader is None or self._reader.closed:
            self._reader = self._connect("SET default_transaction_read_only = on")
        return self._reader

    def django_address(self) -> dict[str, Any]:
        names = {"NAME": "dbname", "USER": "user", "PASSWORD": "password"}
        names |= {"HOST": "host", "PORT": "port"}
        return {key: self._options.get(name, "") for key, name in names.items()}

    def close(self) -> None:
        self._db.close()
        if self._reader is not None:
            self._reader.close()

    def _connect(self, settings: str) -> psycopg.Connection[Any]:
        db = psycopg.connect(**with_defaults("test", self._options))
        db.autocommit = True
        db.execute(settings.encode())
        return db

    def _rows(self, query: str) -> list[Any]:
        return self._db.execute(query.encode(), prepare=False).fetchall()

    def _insertion(self, table: str, columns: str) -> str:
        query = f"SELECT quote_literal(array_agg((t.*)::{table})::text) FROM ONLY {table} t"
        ((rows,),) = self._rows(query)
        values = f"SELECT {columns} FROM unnest({rows}::{table}[])"
        return f"INSERT INTO {table} ({columns}) OVERRIDING SYSTEM VALUE {values}" if rows else ""

    def _position(self, sequence: str, quoted: str) -> str:
        ((value, is_called),) = self._rows(f"SELECT last_value, is_called FROM {sequence}")
        return f"SELECT setval({quoted}, {value}, {is_called})"


def _as_one(statements: Sequence[str]) -> str:
    parts = ", ".join(f"part_{number} AS ({one})" for number, one in enumerate(statements))
    return f"WITH {parts} SELECT" if statements else "SELECT"
