"""The `Dialect` of PostgreSQL."""

# ruff: noqa: PLC0415 - the ORMs are extras

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import psycopg

from raytx.actors.runtime.databases.adapters.lender import lender_of
from raytx.actors.runtime.databases.connector import Connector
from raytx.actors.runtime.databases.port import DatabaseServer, Handler, Warn
from raytx.actors.runtime.databases.postgres.connection import LIBPQ_OPTIONS, DatabaseConnection
from raytx.actors.runtime.databases.postgres.connection import options_of as options_of
from raytx.actors.runtime.databases.postgres.django_options import ignored_options, leave_out_denied
from raytx.actors.runtime.databases.postgres.engines import link_opener
from raytx.actors.runtime.databases.postgres.errors import diagnose as diagnose
from raytx.actors.runtime.databases.postgres.requirements import check_database as check_database
from raytx.actors.runtime.databases.postgres.session import AppSession
from raytx.hazards.rules import HazardRules
from raytx.lending.link import Link
from raytx.storage.postgres import connection as store_connection
from raytx.storage.postgres.reader_pool import session_at


def options_of_django(_service: str, wrapper: Any) -> dict[str, Any]:
    given = wrapper.get_connection_params()
    return {name: value for name, value in given.items() if name in LIBPQ_OPTIONS}


def with_alias(of_url: Mapping[str, Any], _of_alias: Mapping[str, Any]) -> Mapping[str, Any]:
    """Each step gets the alias's settings instead; see `django_options.py`."""
    return of_url


def ignored_settings(service: Any, options: Mapping[str, Any]) -> Iterator[str]:
    if service.uses_django:
        from raytx.actors.runtime.databases.adapters.django_adapter import options_of_alias

        yield from ignored_options(service, options, options_of_alias(service.name, service.alias))


def server_of(connection: DatabaseConnection, database: str) -> DatabaseServer:
    ((started,),) = connection.rows("SELECT extract(epoch FROM pg_postmaster_start_time())")
    return DatabaseServer(started, connection.votes_max(), database, limits=connection.limits())


def explain_full_server(options: Mapping[str, Any], refusal: str) -> str:
    return store_connection.explain_full_server(refusal, session_at(options))


def opener_for(connector: Connector) -> Callable[[str], DatabaseConnection]:
    open_link = link_opener(connector)
    return lambda store: DatabaseConnection(open_link(), store)


def session_on(on: DatabaseConnection, service: Any, warn: Warn, rules: HazardRules) -> AppSession:
    session = AppSession(on, warn, lender_of(service, rules))
    if service.uses_django and on.link.driver:
        from raytx.actors.runtime.databases.adapters.django_adapter import option_of_alias

        of_alias = option_of_alias(service.alias, "options")
        leave_out_denied(of_alias, on.link.driver)
    return session


def with_sqlalchemy(kind: type | None, db: Any, handler: Handler) -> Any:
    """Without a `kind`, the handler gets a session only if there is no psycopg connection."""
    if not isinstance(db, (Link, psycopg.Connection) if kind else Link):
        return handler(db)
    from sqlalchemy.orm import Session

    from raytx.actors.runtime.databases.postgres.sqlalchemy_adapter import call_with

    return call_with(kind or Session, db, handler)


def with_django(service: Any, db: Any, handler: Handler) -> Any:
    from raytx.actors.runtime.databases.postgres.django_connection import lend_to_django

    is_own = isinstance(db, psycopg.Connection)
    return lend_to_django(service, db, handler) if is_own else handler(db)
