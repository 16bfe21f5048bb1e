"""Decides on which of the servers of `raytx test` a service gets its scratch database."""

import inspect
from contextlib import suppress
from typing import Any

from raytx.actors.runtime.databases.adapters.sql_methods import (
    class_of_connection,
    methods_with_connection,
)
from raytx.actors.runtime.databases.dialect import MYSQL, OF_DRIVER, POSTGRES, name_in_options
from raytx.errors import DefiniteError, config_error


def server_for(service: Any, *, has_postgres: bool, has_mysql: bool) -> str:
    """Return the service's dialect, which is also the name of the option for its server."""
    for _, method in methods_with_connection(service):
        driver = inspect.getmodule(class_of_connection(method))
        if found := OF_DRIVER.get(getattr(driver, "__name__", "").partition(".")[0]):
            return found
    # A function for the URL may fetch a secret, so it is called only if there is a choice.
    if not callable(service.url) or (has_postgres and has_mysql):
        with suppress(DefiniteError):
            return name_in_options(service.connection_options())
    if has_postgres and has_mysql:
        raise config_error(
            f"service {service.name!r} has no URL that chooses between --postgres and --mysql: set "
            "it as in production. The test does not connect to it"
        )
    return MYSQL if has_mysql else POSTGRES
