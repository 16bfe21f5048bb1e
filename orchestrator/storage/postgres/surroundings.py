"""Tells whether two processes on one machine are sure to reach the same database by one URL."""

import hashlib
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from psycopg.conninfo import conninfo_to_dict

from raytx.orchestrator.storage.place import UrlSurroundings
from raytx.orchestrator.storage.postgres.url import DatabaseUrl

# The variables from which libpq takes the parts of an address that a URL leaves out.
_VARIABLES: Final = {
    "host": "PGHOST",
    "hostaddr": "PGHOSTADDR",
    "port": "PGPORT",
    "dbname": "PGDATABASE",
    "service": "PGSERVICE",
}
_SERVICE_FILES: Final = ("PGSERVICEFILE", "PGSYSCONFDIR")


def surroundings_of(url: DatabaseUrl) -> UrlSurroundings:
    route = repr([*(os.environ.get(name, "") for name in _variables_of(url)), _namespace("net")])
    digest = hashlib.blake2b(route.encode(), digest_size=8).hexdigest()
    return UrlSurroundings(digest, _namespace("mnt"))


def is_self_contained(url: DatabaseUrl) -> bool:
    """Whether a URL names its server and database, and takes nothing from the environment."""
    is_named = conninfo_to_dict(url.conninfo).keys() >= {"host", "dbname"}
    return is_named and not any(map(os.environ.get, _variables_of(url)))


def _variables_of(url: DatabaseUrl) -> list[str]:
    given = conninfo_to_dict(url.conninfo)
    names = [variable for option, variable in _VARIABLES.items() if option not in given]
    # A database is named after its user by default.
    if not given.keys() & {"dbname", "user"}:
        names.append("PGUSER")
    if "service" in given or os.environ.get("PGSERVICE"):
        names += _SERVICE_FILES
    return names


def _namespace(kind: str) -> str:
    with suppress(OSError):
        return str(Path("/proc/self/ns", kind).readlink())
    return ""
