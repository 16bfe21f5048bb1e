"""Decides how a service connects: through the app's engine if it names one, or else by its URL."""

# ruff: noqa: PLC0415 - SQLAlchemy is an extra

import sys
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import Any, Final

import psycopg

from raytx.actors.runtime.databases.adapters.handler_loop import handler_loop
from raytx.actors.runtime.databases.adapters.sql_methods import check_sqlalchemy, is_async
from raytx.actors.runtime.databases.attributes import has_engine, value_of
from raytx.actors.runtime.databases.connector import Connector, handlers_of, has_url
from raytx.actors.runtime.databases.dialect import name_of
from raytx.actors.runtime.databases.postgres.connection import link_to, options_of_parts
from raytx.actors.runtime.handlers.binding import definition_error
from raytx.app_code.user_code import describe_failure, location_of
from raytx.errors import config_error
from raytx.lending.drivers.driver_errors import ReadOnlySessionError
from raytx.lending.link import Link
from raytx.storage.postgres.connection import with_defaults
from raytx.telemetry.event_log import silence_reporter

_DRIVERS: Final = ("psycopg", "psycopg2", "asyncpg")
_IDENTITY: Final = (
    "SELECT current_database(), session_user, extract(epoch FROM pg_postmaster_start_time())::text"
)


def link_opener(connector: Connector) -> Callable[[], Link]:
    service = connector.service
    if (engine := _engine(connector)) is not None:
        return _opener(engine, is_named=True)
    if not any(is_async(type(service), name) for name, _ in handlers_of(service)):
        return lambda: link_to(connector.current_options(), connector.current_options)
    from sqlalchemy.ext.asyncio import create_async_engine

    async def connect() -> psycopg.AsyncConnection[Any]:
        return await psycopg.AsyncConnection.connect(
            **with_defaults("service", connector.current_options()), context=adapters
        )

    own = create_async_engine("postgresql+psycopg://", async_creator=connect)
    adapters = own.dialect.create_connect_args(own.url)[1].get("context")
    return _opener(own.sync_engine, is_named=False)


def _engine(connector: Connector) -> Any:
    service = connector.service
    if not has_engine(service):
        return None
    engine = engine_of(service)
    _check_handlers(service, engine)
    _check_driver(service, engine)
    options = options_of_parts(engine.url)
    connector.name = name_of(options)
    if has_url(service) and (problem := _difference_from_url(connector, engine, options)):
        remedy = "give both the same database and role, or remove one of them"
        raise config_error(f"service {service.name!r}: {problem}: {remedy}", "engine")
    for name, _ in handlers_of(service):
        if is_async(type(service), name) and not engine.dialect.is_async:
            problem = "is `async def`, so `engine` must be an AsyncEngine"
            raise definition_error(type(service), name, problem)
    return engine


def _difference_from_url(connector: Connector, engine: Any, options: Mapping[str, Any]) -> str:
    own = connector.current_options()
    elsewhere = f"its `engine` uses {name_of(options)}, but its URL names {connector.name}"
    with closing(link_to(own)) as link:
        ((database, role, server),) = link.rows(_IDENTITY)
        is_read_only = link.rows("SHOW transaction_read_only") == [["on"]]
    try:
        with closing(_opener(engine, is_named=True)()) as link:
            ((its_database, its_role, its_server),) = link.rows(_IDENTITY)
    except psycopg.Error as error:
        if isinstance(error, ReadOnlySessionError) and not is_read_only:
            return "its `engine` is read-only"
        if options.get("dbname") in (None, own.get("dbname"), database):
            raise
        return elsewhere
    # The server may have restarted between the two questions.
    is_same_server = its_server == server or name_of(options) == connector.name
    if its_database != database or not is_same_server:
        return elsewhere
    return "" if its_role == role else f"its `engine` logs in as {its_role}, not as {role}"


def engine_of(service: Any) -> Any:
    """Return the synchronous form of a service's `engine`, or raise E_CONFIG."""
    given = None
    try:
        given = service.engine
        engine = value_of(given)
    except Exception as error:  # noqa: BLE001 - its text may contain the password
        problem = f"function raised {type(error).__name__}{location_of(given)}"
    else:
        engine = getattr(engine, "sync_engine", engine)
        module = sys.modules.get("sqlalchemy")
        if module is None or not isinstance(engine, module.engine.Engine):
            problem = f"must be a SQLAlchemy Engine or AsyncEngine, not a {type(engine).__name__}"
        elif engine.dialect.name != "postgresql":
            problem = (
                f"is for {engine.dialect.name}, but only PostgreSQL can lend a step's transaction "
                "to an engine: for MySQL, give the service a `url` instead, and pass `db` to your "
                "code"
            )
        else:
            return engine
    raise config_error(f"service {service.name!r}: its `engine` {problem}", "engine")


def _check_driver(service: Any, engine: Any) -> None:
    check_sqlalchemy(service, "engine")
    if (driver := engine.dialect.driver) not in _DRIVERS:
        problem = f"uses the driver {driver}: choose one of {', '.join(_DRIVERS)}"
        raise definition_error(type(service), "engine", problem)
    if driver == "asyncpg" and not hasattr(sys.modules[driver].Connection, "query_logger"):
        raise definition_error(type(service), "engine", "needs asyncpg 0.29 or later")


def _check_handlers(service: Any, engine: Any) -> None:
    for name, kind in handlers_of(service):
        if issubclass(kind, psycopg.Connection) and engine.dialect.driver != "psycopg":
            problem = (
                f"takes a psycopg connection, but `engine` uses {engine.dialect.driver}: annotate "
                "`db` as SQLAlchemy's Session or Connection"
            )
            raise definition_error(type(service), name, problem)


def _opener(engine: Any, *, is_named: bool) -> Callable[[], Link]:
    from raytx.actors.runtime.databases.postgres.sqlalchemy_adapter import install_hooks
    from raytx.lending.engine_links import open_engine_link

    install_hooks()
    loop = handler_loop() if engine.dialect.is_async else None
    return lambda: open_engine_link(
        engine, loop, describe_failure, silence_reporter(), is_named=is_named
    )
