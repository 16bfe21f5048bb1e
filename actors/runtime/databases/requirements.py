"""Checks at a deploy that a service's own database can take part in transactions."""

from collections.abc import Mapping
from contextlib import closing
from typing import Any, NamedTuple

import psycopg
from psycopg import pq
from psycopg.conninfo import make_conninfo

from raytx.actors.runtime.databases.connection import DatabaseConnection, name_of
from raytx.actors.runtime.databases.connector import Connector
from raytx.orchestrator.errors import config_error
from raytx.orchestrator.storage.postgres.connection import describe, may_pass

_MAY_USE_TABLE = """
SELECT coalesce(bool_and(has_table_privilege(to_regclass('raytx_receipts'), one)),
    has_schema_privilege(current_schema(), 'CREATE'))
FROM unnest('{SELECT, INSERT, UPDATE, DELETE}'::text[]) one"""


class DatabaseServer(NamedTuple):
    # The same for all databases of one server, whichever address leads to it.
    identity: str
    votes_max: int
    database: str


def server_of(service: Any) -> DatabaseServer:
    """Describe the server of a service's database, or raise E_CONFIG. This changes nothing."""
    name = name_of(service.connection_options())
    try:
        with closing(DatabaseConnection(Connector(service).open(), "")) as connection:
            started = connection.rows("SELECT extract(epoch FROM pg_postmaster_start_time())")
            return DatabaseServer(started[0][0], connection.votes_max(), name)
    except psycopg.Error as error:
        problem = f"service {service.name!r} cannot use {name}: {describe(error)}"
        raise config_error(f"{problem}; check its `url`", "url") from None


def check_database(service: Any) -> None:
    """Raise E_CONFIG if the server answers, but cannot be used. This changes nothing.

    A server that is down passes, because the other databases may have votes to finish.
    """
    options = service.connection_options()
    where = f"service {service.name!r} cannot use {name_of(options)}"
    try:
        with closing(DatabaseConnection(Connector(service).open(), "")) as connection:
            if not connection.votes_max():
                raise config_error(without_votes(service.name, service.connections_max))
            if not may_use_receipts(connection):
                raise config_error(
                    f"{where}: its role needs the table raytx_receipts. Grant the role CREATE on "
                    "its schema, or SELECT, INSERT, UPDATE and DELETE on the existing table"
                )
    except psycopg.Error as error:
        if not may_pass(error) or _is_login_refused(error, options):
            raise config_error(f"{where}: {describe(error)}; check its `url`", "url") from None


def may_use_receipts(connection: DatabaseConnection) -> bool:
    """Whether the role may use the table of receipts, or create it if there is none."""
    return connection.rows(_MAY_USE_TABLE) == [["t"]]


def without_votes(service: str, connections_max: int) -> str:
    return (
        f"service {service!r} needs prepared transactions, but its database server has "
        f"max_prepared_transactions = 0: set it to at least {connections_max} on the standbys and "
        "then on the primary, and restart them"
    )


def _is_login_refused(error: psycopg.Error, options: Mapping[str, Any]) -> bool:
    # libpq gives no SQLSTATE for a failed connection, so these passing causes are known by text.
    passing = ("too many", "slots are reserved", "read-only", "system is", "Connection refused")
    if any(text in str(error) for text in passing):
        return False
    if not (options.keys() & {"host", "hostaddr", "dbname", "service"}):
        # An engine's `creator` or `connect_args` has the address, so there is nothing to ping.
        return False
    conninfo = make_conninfo(**{"connect_timeout": 3, **options})
    return pq.PGconn.ping(conninfo.encode()) == pq.Ping.OK
