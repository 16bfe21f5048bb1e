"""Finds the addresses of a web service on which its class and its variables disagree."""

import os
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from raytx.actors.runtime.databases.dialect import name_of
from raytx.actors.runtime.databases.postgres.connection import options_of
from raytx.actors.runtime.databases.web.definition import base_url_of
from raytx.errors import DefiniteError

_DEFAULT_PORT = 5432


def ignored_variables(service: Any) -> Iterator[str]:
    """Describe each variable that names another server than the one that raytx uses."""
    if not service.raytx_prepares_early:
        return
    for name, compared in (("base_url", _sites), ("url", _databases)):
        # An address that was given to this instance overrides the variable on purpose.
        if name in vars(service):
            continue
        variable = f"RAYTX_{service.name}_{name}".upper()
        # Other checks report an address that is invalid.
        with suppress(DefiniteError):
            given = os.environ.get(variable, "").strip()
            used, wanted = compared(service, given) if given else ("", "")
            if used != wanted:
                yield (
                    f"{variable} is ignored, because the service's `{name}` names another address, "
                    f"{used}: remove `{name}` from the class, or unset the variable"
                )


def _sites(service: Any, given: str) -> tuple[str, str]:
    used = base_url_of(service).rstrip("/")
    wanted = given.rstrip("/")
    # The class may have appended a path to the variable's value.
    return used, used if used.startswith(f"{wanted}/") else wanted


def _databases(service: Any, given: str) -> tuple[str, str]:
    used = service.connection_options()
    wanted = options_of(service.name, given)
    return name_of({"port": _DEFAULT_PORT, **used}), name_of({"port": _DEFAULT_PORT, **wanted})
