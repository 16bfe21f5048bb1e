"""Opens a service's connections, and reads the attributes that say where they lead."""

import os
import re
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from typing import Any

from raytx.actors.runtime.databases.adapters import sql_methods
from raytx.actors.runtime.databases.adapters.errors import diagnose_or_raise
from raytx.actors.runtime.databases.dialect import (
    OF_DRIVER,
    dialect_of,
    dialect_of_options,
    name_of,
)
from raytx.actors.runtime.databases.port import DatabaseServer, ServerConnection, SpecialCase
from raytx.errors import config_error


class Connector:
    """Opens the connections of one service, from any thread.

    Attributes:
        name: names the database without any secret, once a connection has been attempted.
    """

    def __init__(self, service: Any) -> None:
        self.service = service
        self.name = ""
        self._open: Callable[[str], ServerConnection] | None = None
        self._choosing = threading.Lock()

    def connect(self, store: str = "") -> ServerConnection:
        """Raises the dialect's error, or `DefiniteError` if the service's settings are wrong."""
        with self._choosing:
            self._open = self._open or dialect_of_options(self.current_options()).opener_for(self)
        return self._open(store)

    def current_options(self) -> Mapping[str, Any]:
        options: Mapping[str, Any] = self.service.connection_options()
        self.name = name_of(options)
        return options


def server_of(service: Any) -> DatabaseServer:
    """Describe the server of a service's database, or raise E_CONFIG. This changes nothing."""
    name = name_of(service.connection_options())
    try:
        with closing(Connector(service).connect()) as connection:
            return dialect_of(connection).server_of(connection, name)
    except Exception as error:  # noqa: BLE001 - only a dialect knows its errors
        problem = f"service {service.name!r} cannot use {name}: {diagnose_or_raise(error).summary}"
        advice = advice_if_full(service, error) or "check its `url`"
        raise config_error(f"{problem}; {advice}", "url") from None


def advice_if_full(service: Any, error: Exception) -> str:
    """Explain a login that was refused for lack of connections; return "" for other errors."""
    found = diagnose_or_raise(error)
    if found.case is not SpecialCase.NO_ROOM:
        return ""
    options = service.connection_options()
    return dialect_of_options(options).explain_full_server(options, found.summary)


def url_variable(service: Any) -> str:
    return f"RAYTX_{service.name.upper()}_URL"


def has_url(service: Any) -> bool:
    if service.raytx_is_on_scratch:
        return False
    return service.url is not None or bool(os.environ.get(url_variable(service)))


def handlers_of(service: Any) -> Iterator[tuple[str, type]]:
    """Yield each method with the class of its `db`, but no helper that is named like a query."""
    for name, method in sql_methods.methods_with_connection(service):
        kind = sql_methods.class_of_connection(method)
        modules = " ".join(base.__module__ for base in kind.__mro__)
        if name.startswith("transact_") or re.search("|".join((*OF_DRIVER, "sqlalchemy")), modules):
            yield name, kind
