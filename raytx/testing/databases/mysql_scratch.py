"""A temporary MySQL database with one service's tables, for the contract check.

A qualified name in the schema file or in a handler still reaches the server's other databases.
"""

import os
import re
import secrets
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, cast
from unittest.mock import patch

import pymysql
from pymysql.constants import CLIENT

from raytx.actors.runtime.databases.adapters.pymysql_escapes import watch_pymysql
from raytx.actors.runtime.databases.dialect import MYSQL, name_in_options, name_of
from raytx.actors.runtime.databases.mysql.connection import MysqlConnection
from raytx.actors.runtime.databases.mysql.driver import MysqlDriver
from raytx.actors.runtime.databases.mysql.errors import MysqlError
from raytx.actors.runtime.databases.mysql.link import MysqlLink
from raytx.actors.runtime.databases.mysql.options import OF_SESSION, driver_options, options_of
from raytx.actors.runtime.databases.mysql.statements import NOT_CODE
from raytx.actors.runtime.under_test.blocked_connections import outside_call
from raytx.errors import DefiniteError, config_error
from raytx.lending import patches
from raytx.lending.loan import Loan
from raytx.lending.watched_threads import WATCHED
from raytx.testing.databases.schema_scripts import read_script, schema_error
from raytx.testing.databases.scratch_database import PREFIX
from raytx.testing.databases.table_contents import TableReader

# The owner of a dumped view or routine need not exist on this server.
_DEFINER: Final = re.compile(rf"\bDEFINER ?= ?(?:`[^`]*`@`[^`]*`|'[^']*'@'[^']*')|({NOT_CODE})")
_DELIMITER: Final = re.compile(r"^delimiter[ \t]+(\S+)[ \t\r]*$", re.IGNORECASE | re.MULTILINE)
_NO_DATABASE: Final = re.compile(r"^([^/]*//[^/?]*)/?(?=\?|$)")
# With these statements, a dump would change the server or a real database.
_ELSEWHERE: Final = re.compile(
    r"(?:^|;)(?:\s|/\*!\d*)*(use\b|(?:create|drop)\s+(?:database|schema)|set\s+(?:@@)?global)",
    re.IGNORECASE | re.MULTILINE,
)
# A live run holds a lock with the name of its database, from before CREATE until after DROP.
_ABANDONED: Final = f"""SELECT schema_name FROM information_schema.schemata
WHERE schema_name REGEXP '^{PREFIX}[0-9a-f]{{16}}$' AND IS_FREE_LOCK(schema_name)"""  # noqa: S608 - a constant
_COLUMNS: Final = """
SELECT table_name, concat(table_schema, '.`', replace(table_name, '`', '``'), '`'), column_name,
    concat('`', replace(column_name, '`', '``'), '`'), column_key = 'PRI'
FROM information_schema.columns JOIN information_schema.tables USING (table_schema, table_name)
WHERE table_schema = '{}' AND table_type = 'BASE TABLE' AND table_name NOT REGEXP '^raytx_'
ORDER BY ordinal_position"""
_LOCKED_ROWS: Final = """
SELECT DISTINCT concat(object_name, ' ', lock_data) FROM performance_schema.data_locks
WHERE object_schema = '{}' AND object_name NOT REGEXP '^raytx_'
    AND index_name IN ('PRIMARY', 'GEN_CLUST_INDEX') AND lock_mode IN ('X', 'X,REC_NOT_GAP')
    AND lock_data <> 'supremum pseudo-record' ORDER BY 1"""


class MysqlScratch:
    """See `Scratch`."""

    def __init__(self, service: Any, options: Mapping[str, Any], link: MysqlLink) -> None:
        self.name = options["dbname"]
        self.settings = service.raytx_on_scratch({**options, **_settings_of(service)})
        self._link = link

    def check(self) -> None:
        self.settings.check_database()

    @contextmanager
    def confining(self) -> Iterator[None]:
        """Block the connections that the app has opened before the test, and so to real data."""
        # The end of the block would remove a patch that was installed inside it.
        watch_pymysql()
        own = vars(pymysql.Connection)["_execute_command"]

        def execute(connection: Any, *arguments: Any) -> Any:
            if WATCHED.get() and not isinstance(connection, MysqlDriver):
                raise outside_call(connection.host_info)
            return own(connection, *arguments)

        with patches.installed("pymysql:Connection._execute_command", execute):
            yield

    def digests(self) -> None:
        """No other connection can have committed anything."""

    def reader(self) -> TableReader:
        return TableReader(self._link, _COLUMNS.format(self.name), self._checksums)

    def locked_rows(self) -> list[str]:
        # The note is not worth an error, if the user may not see the locks.
        with suppress(MysqlError):
            return [row for (row,) in self._link.rows(_LOCKED_ROWS.format(self.name))]
        return []

    def remember_roles(self) -> None:
        """A handler cannot create a user, because that would commit its transaction."""

    def notes(self) -> list[str]:
        return []

    def observing(self, loan: Loan, before: Callable[[str], None]) -> AbstractContextManager[Any]:
        driver = cast("MysqlLink", loan.link).real
        own = driver.query

        def query(sql: Any, *values: Any, **options: Any) -> Any:
            before(sql if isinstance(sql, str) else bytes(sql).decode("latin-1"))
            return own(sql, *values, **options)

        return patch.object(driver, "query", query)

    def _checksums(self) -> dict[str, str]:
        tables = {row[0]: row[1] for row in self._link.rows(_COLUMNS.format(self.name))}
        rows = self._link.rows(f"CHECKSUM TABLE {', '.join(tables.values())}") if tables else []
        return {table: checksum for table, (_, checksum) in zip(tables, rows, strict=True)}


@contextmanager
def mysql_scratch(service: Any, url: str, schema: Path) -> Iterator[MysqlScratch]:
    """Create a database on the server of `--mysql`, run the schema file in it, and drop it."""
    # mysqldump writes binary values as they are, including those in raytx's own receipts.
    script = read_script(schema, is_binary=True)
    name = PREFIX + secrets.token_hex(8)
    server = server_at(url)
    if found := _ELSEWHERE.search(re.sub(NOT_CODE, " ", script)):
        problem = f"it has the statement {found[1].upper()}, which would reach beyond the scratch "
        advice = "database: run mysqldump with --set-gtid-purged=OFF, and without --databases"
        raise schema_error(schema, problem + advice)
    try:
        with closing(MysqlLink(server)) as link:
            link.limit_reads(None)
            link.rows(f"DO GET_LOCK('{name}', 0)")
            for (abandoned,) in link.rows(_ABANDONED):
                with suppress(MysqlError):
                    _drop(server, abandoned)
            link.rows(f"CREATE DATABASE {name}")
            try:
                _run_script(server | {"dbname": name}, script, schema)
                yield MysqlScratch(service, server | {"dbname": name}, link)
            finally:
                _drop(server, name)
    except MysqlError as error:
        raise config_error(
            f"--mysql: {name_of(server)}: {error}; the test needs a user with all privileges on "
            f"`{PREFIX}%`.*"
        ) from None


def server_at(url: str) -> dict[str, Any]:
    try:
        # Every user may open this database, and the test needs no other.
        options = options_of("", _NO_DATABASE.sub(r"\1/information_schema", url))
    except DefiniteError as error:
        raise config_error(f"--mysql: {error.message.partition('`url`: ')[2]}") from None
    if "password" in options:
        raise config_error(
            "--mysql: other users can read a password on a command line: use MYSQL_PWD"
        )
    return options | {"password": os.environ.get("MYSQL_PWD", "")}


def _settings_of(service: Any) -> dict[str, Any]:
    # A function for the URL may fetch a secret.
    if not callable(service.url):
        with suppress(DefiniteError):
            own = service.connection_options()
            if name_in_options(own) == MYSQL:
                return {name: own[name] for name in OF_SESSION if name in own}
    return {}


def _run_script(options: Mapping[str, Any], script: str, schema: Path) -> None:
    first, *rest = _DELIMITER.split(_DEFINER.sub(r"\1", script))
    parts = [first]
    for delimiter, text in zip(rest[::2], rest[1::2], strict=True):
        parts += [text] if delimiter == ";" else text.split(delimiter)
    arguments: dict[str, Any] = driver_options(options) | {"client_flag": CLIENT.MULTI_STATEMENTS}
    try:
        with closing(pymysql.connect(**arguments, autocommit=True)) as db, db.cursor() as cursor:
            for part in filter(str.strip, parts):
                cursor.execute(part.encode(errors="surrogateescape"))
                while cursor.nextset():
                    pass
    except pymysql.Error as error:
        raise schema_error(schema, str(error.args[-1])) from None


def _drop(server: Mapping[str, Any], name: str) -> None:
    """Roll back what an interrupted run has prepared first, since it would prevent the DROP."""
    with closing(MysqlConnection(MysqlLink({**server, "dbname": name}), name)) as connection:
        # A user who may not list votes fails the service's check, and so has prepared none.
        with suppress(MysqlError):
            for vote in connection.votes():
                connection.finish(vote, commits=False)
        connection.rows("SET lock_wait_timeout = 10")
        connection.rows(f"DROP DATABASE {name}")
