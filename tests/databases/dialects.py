"""What the shared tests need to do differently on PostgreSQL and on MySQL."""

from contextlib import closing, contextmanager, suppress
from functools import cache
from uuid import uuid4

import psycopg
import pymysql
from psycopg.conninfo import conninfo_to_dict
from pymysql.constants import CLIENT

from raytx.actors.runtime.databases.mysql.connection import MysqlConnection
from raytx.actors.runtime.databases.mysql.link import MysqlLink
from raytx.actors.runtime.databases.mysql.options import driver_options, options_of
from raytx.lending.watched_threads import watching


class OnPostgres:
    NOWHERE = "postgresql://shop@/shop?host=/nonexistent"
    SCHEMA = """
    CREATE TABLE accounts (id int PRIMARY KEY, balance int NOT NULL);
    INSERT INTO accounts SELECT id, 100 FROM generate_series(0, 9) id;
    CREATE TABLE entries (
        id serial PRIMARY KEY, account int REFERENCES accounts INITIALLY DEFERRED)"""
    ROLLBACK = "ROLLBACK PREPARED"

    def url_of(self, server, name):
        return server.url.replace("/postgres?", f"/{name}?")

    def django_settings(self, url):
        return {"OPTIONS": conninfo_to_dict(url)}

    def sql(self, url, statement):
        with psycopg.connect(url, autocommit=True) as db:
            cursor = db.execute(statement)
            return (cursor.fetchone() or [None])[0] if cursor.description else None

    def transaction(self, url, **more):
        return psycopg.connect(url, **more)

    def prepared(self, url):
        own = "FROM pg_prepared_xacts WHERE database = current_database()"
        return self.sql(url, f"SELECT array_agg(quote_literal(gid)) {own}") or []

    def end_sessions(self, url):
        others = "pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
        self.sql(url, f"SELECT count(pg_terminate_backend(pid, 60000)) FROM {others}")

    def sessions(self, url):
        own = "pg_stat_activity WHERE datname = current_database()"
        return self.sql(url, f"SELECT count(*) FROM {own}")

    def create(self, server, name):
        # Copying the files takes half the time, unless the server has to sync them.
        strategy = " STRATEGY FILE_COPY" if _copies_files_quickly(server) else ""
        server.sql(f"CREATE DATABASE {name}{strategy}")

    def drop(self, server, url):
        # A database stays if its test has left a prepared transaction.
        with suppress(psycopg.Error):
            server.sql(f"DROP DATABASE {conninfo_to_dict(url)['dbname']} (FORCE)")


class OnMysql:
    NOWHERE = "mysql://shop@/shop?unix_socket=/nonexistent"
    SCHEMA = f"""
    CREATE TABLE accounts (id int PRIMARY KEY, balance int NOT NULL);
    INSERT INTO accounts VALUES {", ".join(f"({number}, 100)" for number in range(10))};
    CREATE TABLE entries (
        id serial PRIMARY KEY, account int, FOREIGN KEY (account) REFERENCES accounts (id))"""
    ROLLBACK = "XA ROLLBACK"
    _OTHERS = "FROM performance_schema.processlist WHERE db = DATABASE()"

    def url_of(self, server, name):
        return server.url.replace("/test?", f"/{name}?")

    def django_settings(self, url):
        pymysql.install_as_MySQLdb()
        found = options_of("test", url)
        address = {"NAME": found["dbname"], "HOST": found["host"], "USER": found["user"]}
        return {"ENGINE": "django.db.backends.mysql", "OPTIONS": {}, **address}

    def rows(self, url, statements):
        with self.transaction(url, autocommit=True) as cursor:
            cursor.execute(statements)
            rows = cursor.fetchall()
            while cursor.nextset():
                pass
            return [list(row) for row in rows]

    def sql(self, url, statement):
        value = (self.rows(url, statement) or [[None]])[0][0]
        return value.decode() if isinstance(value, bytes) else value

    @contextmanager
    def transaction(self, url, **more):
        options = driver_options(options_of("test", url)) | {"client_flag": CLIENT.MULTI_STATEMENTS}
        with closing(pymysql.connect(**options, **more)) as db:
            yield db.cursor()
            db.commit()

    def prepared(self, url):
        with closing(MysqlConnection(MysqlLink(options_of("test", url)), "")) as connection:
            scope = connection._scope
        names = [(row[3], row[1]) for row in self.rows(url, "XA RECOVER")]
        return [f"'{name[:at]}', '{name[at:]}'" for name, at in names if name.endswith(scope)]

    def end_sessions(self, url):
        for (pid,) in self.rows(url, f"SELECT id {self._OTHERS} AND id <> CONNECTION_ID()"):
            with suppress(pymysql.OperationalError):
                self.sql(url, f"KILL {pid}")

    def sessions(self, url):
        return self.sql(url, f"SELECT count(*) {self._OTHERS}")

    def create(self, server, name):
        server.sql(f"CREATE DATABASE {name}")

    def drop(self, server, url):
        if not self.prepared(url):
            self.end_sessions(url)
            server.sql(f"DROP DATABASE {options_of('test', url)['dbname']}")


def on(url: str) -> OnPostgres | OnMysql:
    return OnMysql() if url.startswith("mysql") else OnPostgres()


@cache
def _copies_files_quickly(server) -> bool:
    """PostgreSQL 14 always copies the files, and has no option for it."""
    has_option = int(server.sql("SHOW server_version_num")) >= 150_000
    return has_option and server.sql("SHOW fsync") == "off"


def sql(url: str, statement: str):
    """Run a statement, and return its first value. In a handler, it stands for another program."""
    return watching(None, on(url).sql, url, statement)


def new_database(server, schema: str | None = None) -> str:
    name = f"db_{uuid4().hex[:16]}"
    on(server.url).create(server, name)
    url = on(server.url).url_of(server, name)
    sql(url, on(url).SCHEMA if schema is None else schema)
    return url
