"""Checks that a service, its MySQL server and its database can take part in transactions."""

from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from typing import Any, Final

from pymysql.constants import CLIENT

from raytx.actors.runtime.databases.adapters.sql_methods import is_async
from raytx.actors.runtime.databases.attributes import has_engine, isolation_of
from raytx.actors.runtime.databases.connector import handlers_of
from raytx.actors.runtime.databases.dialect import name_of
from raytx.actors.runtime.databases.mysql.connection import (
    LIST_VOTES,
    RECEIPTS_TABLE,
    VOTES,
    WAITS,
    MysqlConnection,
)
from raytx.actors.runtime.databases.mysql.errors import MysqlError, UnfitServer, UnknownTable
from raytx.actors.runtime.databases.mysql.link import MysqlLink
from raytx.actors.runtime.databases.mysql.options import IGNORED
from raytx.actors.runtime.databases.port import DatabaseServer
from raytx.errors import config_error

NO_WEB_SERVICE: Final = (
    "a WebService needs PostgreSQL, because MySQL cannot lend one transaction to the sessions of a "
    "web app: call the app's code from a DatabaseService or a DjangoService instead"
)
_LEVELS: Final = ("read committed", "serializable")
_CHOOSE_LEVEL: Final = 'set transaction_isolation to "READ COMMITTED" or "SERIALIZABLE"'
_SETTINGS: Final = {"xa_detach_on_prepare": "1", "performance_schema": "1", "binlog_format": "ROW"}
_OTHER_ENGINES: Final = """SELECT table_name FROM information_schema.tables
WHERE table_schema = DATABASE() AND engine <> 'InnoDB' ORDER BY 1"""
_RAISE: Final = "SIGNAL SQLSTATE '45000' SET MYSQL_ERRNO = 4091"
_HAS_COUNTED: Final = """SELECT 1 FROM performance_schema.events_errors_summary_by_thread_by_error
WHERE thread_id = PS_CURRENT_THREAD_ID() AND error_number = 4091 AND sum_error_raised > 0"""
_USES_RECEIPTS: Final = (
    "SELECT 1 FROM raytx_receipts FOR UPDATE",
    "INSERT INTO raytx_receipts VALUES ()",
    "DELETE FROM raytx_receipts",
)


def check_database(service: Any, *, needs_votes: bool) -> None:  # noqa: ARG001 - XA is always on
    options = service.connection_options()
    problems = list(_service_problems(service))
    try:
        with closing(MysqlConnection(MysqlLink(options), "")) as connection:
            problems += [*server_problems(connection)] or _lacks(connection)
            if tables := [name for (name,) in connection.rows(_OTHER_ENGINES)]:
                problems.append(
                    f"no rollback would undo a write to {', '.join(tables)}: run ALTER TABLE ... "
                    "ENGINE = InnoDB"
                )
    except MysqlError as error:
        is_refusal = isinstance(error, UnfitServer)
        if not error.may_pass:
            problems.append(str(error) if is_refusal else f"{error}; check its `url`")
    if problems:
        where = f"service {service.name!r} cannot use {name_of(options)}"
        raise config_error(f"{where}: {'; '.join(dict.fromkeys(problems))}")


def ignored_settings(service: Any, options: Mapping[str, Any]) -> Iterator[str]:
    yield from unset_row_counts(service)
    yield from options.get(IGNORED, ())
    # A server that is down must not delay the deploy a second time.
    impatient = {**options, "connect_timeout": 2}
    with suppress(MysqlError), closing(MysqlLink(impatient, read_s_max=5)) as link:
        yield from link.state.ignored
        with suppress(MysqlError):
            link.rows(_RAISE)
        if not link.rows(_HAS_COUNTED):
            yield (
                "raytx cannot notice a routine whose ROLLBACK has failed: enable the performance "
                "schema's instrument `error` for this user's threads, with the default "
                "performance_schema_error_size"
            )


def server_problems(connection: MysqlConnection) -> Iterator[str]:
    """Describe what keeps new transactions from running."""
    (values,) = connection.rows(f"SELECT {', '.join(f'@@{name}' for name in _SETTINGS)}")
    for (name, needed), value in zip(_SETTINGS.items(), values, strict=True):
        if value != needed:
            yield f"set the server's {name} to {'ON' if needed == '1' else needed}"


def server_of(connection: MysqlConnection, database: str) -> DatabaseServer:
    ((identity, has_log, log_sync, redo_sync),) = connection.rows(
        "SELECT @@server_uuid, @@log_bin, @@sync_binlog, @@innodb_flush_log_at_trx_commit"
    )
    syncs = {"innodb_flush_log_at_trx_commit": redo_sync}
    syncs |= {"sync_binlog": log_sync} if has_log == "1" else {}
    risks = tuple(
        (f"has {name} = {value}, so a crash can lose a vote or a commit", f"set {name} to 1")
        for name, value in syncs.items()
        if value != "1"
    )
    return DatabaseServer(identity, votes_max=None, database=database, risks=risks)


def _service_problems(service: Any) -> Iterator[str]:
    if service.raytx_prepares_early:
        raise config_error(f"service {service.name!r}: {NO_WEB_SERVICE}")
    if has_engine(service):
        yield (
            "MySQL cannot lend a step's transaction to the sessions of an `engine`: remove that "
            "attribute, and pass `db` to your code"
        )
    yield from _level_problems(isolation_of(service)) if service.bound else ()
    yield from row_count_problems(service)
    for name, kind in handlers_of(service):
        if is_async(type(service), name):
            yield f"{name} is `async def`, but raytx's driver for MySQL is synchronous: write `def`"
        elif ("psycopg", "Connection") in [(one.__module__, one.__name__) for one in kind.__mro__]:
            yield f"{name} takes a psycopg connection: annotate `db` as pymysql.Connection"


def _level_problems(isolation: str) -> Iterator[str]:
    if not isolation:
        yield f"its code may rely on the locks of the level that it has had so far: {_CHOOSE_LEVEL}"
    elif isolation not in _LEVELS:
        yield f"at MySQL's {isolation.upper()}, a step can lose updates silently: {_CHOOSE_LEVEL}"


def _lacks(connection: MysqlConnection) -> list[str]:
    """Name the missing privileges. Preparing a statement checks them without running it."""
    creation = () if connection.has_table() else (RECEIPTS_TABLE,)
    needs = {
        "XA_RECOVER_ADMIN ON *.*": [LIST_VOTES],
        "SELECT ON performance_schema.*": [WAITS, VOTES, _HAS_COUNTED],
        "CREATE, SELECT, INSERT, DELETE on the table raytx_receipts": [
            f"PREPARE raytx_check FROM '{one}'" for one in (*creation, *_USES_RECEIPTS)
        ],
    }
    lacking = [grant for grant, tried in needs.items() if _is_denied(connection, tried)]
    if lacking:
        return [f"grant its user {' and '.join(lacking)}"]
    connection.announce()
    if connection.link.pid not in connection.watchers(60):
        return ["enable the instrument wait/lock/metadata/sql/mdl of the performance schema"]
    return []


def _is_denied(connection: MysqlConnection, statements: list[str]) -> bool:
    for statement in statements:
        try:
            connection.rows(statement)
        except UnknownTable:
            continue
        except MysqlError:
            # MySQL reports a missing XA_RECOVER_ADMIN as an error of XA.
            if not connection.link.real.open:
                raise
            return True
    return False


def with_row_counts(service: Any, options: Mapping[str, Any]) -> Mapping[str, Any]:
    if (choice := _choice_of(service)) is None:
        return options
    others = options.get("client_flag", 0) & ~CLIENT.FOUND_ROWS
    return {**options, "client_flag": others if choice == "changed" else others | CLIENT.FOUND_ROWS}


def row_count_problems(service: Any) -> Iterator[str]:
    choice = _choice_of(service)
    if choice not in (None, "changed", "found"):
        yield f'mysql_row_counts must be "changed" or "found", not {choice!r}'
    elif choice == "changed" and (names := _handlers(service, with_orm=True)):
        yield (
            f'with mysql_row_counts = "changed", the ORM in {", ".join(names)} would take an '
            'unchanged row for a missing one: choose "found", and give any handlers that need '
            '"changed" a service of their own'
        )


def unset_row_counts(service: Any) -> Iterator[str]:
    if _choice_of(service) is None and (names := _handlers(service, with_orm=False)):
        yield (
            f"in {', '.join(names)}, a write also counts the rows that it leaves unchanged, so "
            "code for plain PyMySQL can take a duplicate for a new row: set mysql_row_counts to "
            '"changed" for the counts of PyMySQL, or to "found" to keep these'
        )


def _choice_of(service: Any) -> object:
    return getattr(service, "mysql_row_counts", None)


def _handlers(service: Any, *, with_orm: bool) -> list[str]:
    def has_orm(kind: type) -> bool:
        is_sqlalchemy = any(base.__module__.startswith("sqlalchemy.") for base in kind.__mro__)
        return is_sqlalchemy or bool(service.uses_django)

    return [
        name
        for name, kind in handlers_of(service)
        if name.startswith("transact_") and has_orm(kind) == with_orm
    ]
