"""The scratch database of a service on PostgreSQL: its role, and its copies.

Rows can be put back in place. After any other change, such as a new partition or a refreshed
materialized view, the database is replaced with a copy from before that change.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

import psycopg

from raytx.storage.postgres.connection import PostgresConnection, user_error
from raytx.storage.postgres.url import DatabaseUrl
from raytx.testing.databases.schema_scripts import read_script, run_script
from raytx.testing.databases.scratch_database import (
    PREFIX,
    created_database,
    drop_database,
    end_sessions,
)

# The statements that give the role what a dump has left to a superuser, or to another owner. Views
# and functions keep their owners, whose rights they may use on purpose.
_HANDOVER: Final = """
WITH relations AS (
    SELECT c.oid::regclass AS name, relkind, rolname, rolsuper
    FROM pg_class c JOIN pg_roles r ON r.oid = relowner
    WHERE c.oid >= 16384 AND relpersistence <> 't' AND rolname <> '{role}')
SELECT format('GRANT %I TO {role}', rolname) FROM relations
WHERE relkind IN ('r', 'p') AND NOT rolsuper
UNION SELECT format('ALTER TABLE %s OWNER TO {role}', name) FROM relations
WHERE relkind IN ('r', 'p', 'm', 'f') AND rolsuper
UNION SELECT format('GRANT ALL ON %s TO {role}', name) FROM relations
WHERE relkind IN ('v', 'S') AND rolsuper
UNION SELECT format('GRANT ALL ON ROUTINE %s TO {role}', oid::regprocedure) FROM pg_proc
WHERE oid >= 16384 AND NOT has_function_privilege('{role}', oid, 'EXECUTE')
UNION SELECT format('GRANT ALL ON SCHEMA %I TO {role}', nspname) FROM pg_namespace
WHERE nspname !~ '^(pg_|information_schema$)'"""
# The statements that repeat `ALTER DATABASE ... SET`, which a copy lacks.
_SETTINGS: Final = """
SELECT format('SELECT set_config(%1$L, %2$L, true); ALTER DATABASE %3$I SET %1$s FROM CURRENT',
    split_part(setting, '=', 1), substr(setting, strpos(setting, '=') + 1), datname)
FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) setting
WHERE setrole = 0 AND datname = '{name}'"""


@dataclass(frozen=True, eq=False)
class DatabaseCopy:
    """A database on the server, which may be dropped once nothing refers to this object."""

    name: str
    settings: list[str]


@contextmanager
def app_database(
    server: DatabaseUrl, schema: Path, *, ordinary_role: bool
) -> Iterator[AppDatabase]:
    """Create a database from a schema file, and afterwards drop it with its role and copies."""
    script = read_script(schema)
    name = PREFIX + secrets.token_hex(8)
    try:
        with created_database(server, name) as admin:
            database = AppDatabase(server, admin, name, schema, script)
            if ordinary_role:
                database.create_role()
            database.fill()
            yield database
    except psycopg.Error as error:
        raise user_error(server, error) from error


class AppDatabase:
    """`admin` is connected to another database of the server.

    Attributes:
        login: the user and password for the handlers; empty if they use the server's URL.
        generation: how often all sessions have been ended.
    """

    def __init__(
        self, server: DatabaseUrl, admin: PostgresConnection, name: str, schema: Path, script: str
    ) -> None:
        self.name = name
        self.login: dict[str, str] = {}
        self.generation = 0
        self._server = server
        self._admin = admin
        self._schema = schema
        self._script = script
        self._numbers = count(1)
        self._copies: list[str] = []
        self._used_copies = WeakValueDictionary[str, DatabaseCopy]()

    def create_role(self) -> None:
        """Make a role with the database's name, if a superuser's server lets it log in."""
        if self._admin.value("SHOW is_superuser") != "on":
            return
        login = {"user": self.name, "password": secrets.token_hex(16)}
        self._admin.script(f"CREATE ROLE {self.name} LOGIN PASSWORD '{login['password']}'")
        try:
            self._connect(**login).close()
        except psycopg.OperationalError:
            # The report says so if the superuser then bypasses a policy.
            return
        self.login = login

    def fill(self) -> None:
        """The role runs the schema file, so that it owns the tables, but with all rights."""
        with closing(self._connect()) as connection:
            if not self.login:
                run_script(connection, self._script, self._schema)
                return
            self._admin.script(f"ALTER ROLE {self.name} SUPERUSER NOLOGIN")
            connection.script(f"SET SESSION AUTHORIZATION {self.name}")
            run_script(connection, self._script, self._schema, replaces_owners=True)
        self._admin.script(f"ALTER ROLE {self.name} NOSUPERUSER LOGIN")
        with closing(self._connect()) as connection:
            for statement in _statements(connection, _HANDOVER.format(role=self.name)):
                connection.script(statement)
        self._let_role_in()

    def copy(self) -> DatabaseCopy:
        """End all sessions, and copy the database as it is."""
        for unused in [name for name in self._copies if name not in self._used_copies]:
            self._admin.script(f"DROP DATABASE {unused}")
            self._copies.remove(unused)
        name = f"{self.name}_{next(self._numbers)}"
        copy = DatabaseCopy(name, _statements(self._admin, _SETTINGS.format(name=self.name)))
        self.generation += 1
        end_sessions(self._admin, self.name)
        self._admin.script(f"CREATE DATABASE {name} TEMPLATE {self.name}")
        self._copies.append(name)
        self._used_copies[name] = copy
        return copy

    def replace(self, copy: DatabaseCopy | None) -> None:
        """End all sessions, and return to a copy. Without one, run the schema file again."""
        self.generation += 1
        drop_database(self._admin, self.name)
        template = copy.name if copy else "template0"
        self._admin.script(f"CREATE DATABASE {self.name} TEMPLATE {template}")
        if copy is None:
            self.fill()
            return
        for setting in copy.settings:
            self._admin.script(setting)
        self._let_role_in()

    def _let_role_in(self) -> None:
        if self.login:
            self._admin.script(f"GRANT ALL ON DATABASE {self.name} TO {self.name}")

    def _connect(self, **login: str) -> PostgresConnection:
        return PostgresConnection(self._server, "test", dbname=self.name, **login)


def _statements(connection: PostgresConnection, query: str) -> list[str]:
    return [statement for (statement,) in connection.script_rows(query)[0]]
