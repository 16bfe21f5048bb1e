"""Chooses the dialect of a URL, a connection or an error. `port.py` says what a dialect is."""

import re
from collections.abc import Mapping
from functools import cache
from importlib import import_module
from typing import Any, Final, cast

from raytx.actors.runtime.databases.port import Dialect
from raytx.extras import from_extra

# The folders of the dialects, which are also the names of their extras.
POSTGRES = "postgres"
MYSQL = "mysql"
# The key in a service's connection options that names its dialect, unless that is PostgreSQL.
DIALECT: Final = "dialect"
OF_VENDOR: Final = {"postgresql": POSTGRES, "mysql": MYSQL}
OF_DRIVER: Final = {"psycopg": POSTGRES, "pymysql": MYSQL}
_MYSQL_URL: Final = re.compile(r"\s*(mysql2?|mariadb)(\+\w+)?://", re.IGNORECASE)


@cache
def dialect_named(name: str) -> Dialect:
    with from_extra(name, "a service with a database"):
        return cast("Dialect", import_module(f"{__package__}.{name}.dialect"))


def name_in_url(url: str) -> str:
    return MYSQL if _MYSQL_URL.match(url) else POSTGRES


def name_in_options(options: Mapping[str, Any]) -> str:
    return str(options.get(DIALECT, POSTGRES))


def dialect_of_options(options: Mapping[str, Any]) -> Dialect:
    return dialect_named(name_in_options(options))


def dialect_of(value: object) -> Dialect:
    """Return the dialect of a `ServerConnection`, an error, or a handler's `db`."""
    return dialect_named(getattr(type(value), "raytx_dialect", POSTGRES))


def name_of(options: Mapping[str, Any]) -> str:
    """Name a database for operators, without any secret."""
    host = options.get("host") or options.get("hostaddr") or options.get("service") or "localhost"
    port = f":{options['port']}" if options.get("port") else ""
    return f"{options.get('dbname') or 'the default database'} on {host}{port}"
