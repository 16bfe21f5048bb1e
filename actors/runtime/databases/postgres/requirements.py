"""Checks at a deploy that a service's own database can take part in transactions."""

from collections.abc import Mapping
from contextlib import closing
from typing import Any

import psycopg
from psycopg import pq
from psycopg.conninfo import make_conninfo

from raytx.actors.runtime.databases.connector import Connector
from raytx.actors.runtime.databases.dialect import name_of
from raytx.actors.runtime.databases.postgres.connection import DatabaseConnection
from raytx.actors.runtime.databases.postgres.engines import link_opener
from raytx.actors.runtime.databases.protocol.jobs import without_votes
from raytx.errors import config_error
from raytx.storage.postgres.connection import describe, may_pass

_MAY_USE_TABLE = """
SELECT coalesce(bool_and(has_table_privilege(to_regclass('raytx_receipts'), one)),
    has_schema_privilege(current_schema(), 'CREATE'))
FROM unnest('{SELECT, INSERT, UPDATE, DELETE}'::text[]) one"""


def check_database(service: Any, *, needs_votes: bool) -> None:
    options = service.connection_options()
    where = f"service {service.name!r} cannot use {name_of(options)}"
    try:
        with closing(DatabaseConnection(link_opener(Connector(service))(), "")) as connection:
            if needs_votes and not connection.votes_max():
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
