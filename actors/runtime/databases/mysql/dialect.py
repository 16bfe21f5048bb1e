"""The `Dialect` of MySQL."""

# ruff: noqa: PLC0415 - the ORMs are extras

from collections.abc import Callable, Mapping
from typing import Any

from raytx.actors.runtime.databases.connector import Connector
from raytx.actors.runtime.databases.mysql.connection import MysqlConnection
from raytx.actors.runtime.databases.mysql.django_options import (
    options_of_django as options_of_django,
)
from raytx.actors.runtime.databases.mysql.django_options import with_alias as with_alias
from raytx.actors.runtime.databases.mysql.errors import diagnose as diagnose
from raytx.actors.runtime.databases.mysql.link import MysqlLink
from raytx.actors.runtime.databases.mysql.options import options_of as options_of
from raytx.actors.runtime.databases.mysql.requirements import NO_WEB_SERVICE, with_row_counts
from raytx.actors.runtime.databases.mysql.requirements import check_database as check_database
from raytx.actors.runtime.databases.mysql.requirements import ignored_settings as ignored_settings
from raytx.actors.runtime.databases.mysql.requirements import server_of as server_of
from raytx.actors.runtime.databases.mysql.session import MysqlSession
from raytx.actors.runtime.databases.port import Handler, Warn
from raytx.errors import config_error
from raytx.hazards.rules import HazardRules


def explain_full_server(_options: Mapping[str, Any], _refusal: str) -> str:
    return (
        "no connection is free: raytx's services share them with your other programs, and SHOW "
        "PROCESSLIST says who holds them. Close some of them, or raise the limit"
    )


def opener_for(connector: Connector) -> Callable[[str], MysqlConnection]:
    if connector.service.raytx_prepares_early:
        raise config_error(f"service {connector.service.name!r}: {NO_WEB_SERVICE}")

    def connect(store: str) -> MysqlConnection:
        options = with_row_counts(connector.service, connector.current_options())
        return MysqlConnection(MysqlLink(options, renewed=connector.current_options), store)

    return connect


def session_on(on: MysqlConnection, _service: Any, warn: Warn, rules: HazardRules) -> MysqlSession:
    return MysqlSession(on, warn, rules)


def with_sqlalchemy(kind: type | None, db: Any, handler: Handler) -> Any:
    if kind is None:
        return handler(db)
    from raytx.actors.runtime.databases.mysql.sqlalchemy_connection import lend_to_sqlalchemy

    return lend_to_sqlalchemy(kind, db, handler)


def with_django(service: Any, db: Any, handler: Handler) -> Any:
    from raytx.actors.runtime.databases.mysql.django_connection import lend_to_django

    return lend_to_django(service, db, handler)
