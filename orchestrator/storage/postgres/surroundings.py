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
    given = conninfo_to_dict(url.conninfo)
    names = [variable for option, variable in _VARIABLES.items() if option not in given]
    # A database is named after its user by default.
    if not given.keys() & {"dbname", "user"}:
        names.append("PGUSER")
    if "service" in given or os.environ.get("PGSERVICE"):
        names += _SERVICE_FILES
    values = repr([os.environ.get(name, "") for name in names])
    return UrlSurroundings(
        hashlib.blake2b(values.encode(), digest_size=8).hexdigest(), _namespaces()
    )


def _namespaces() -> str:
    with suppress(OSError):
        return " ".join(str(Path("/proc/self/ns", kind).readlink()) for kind in ("net", "mnt"))
    return ""
