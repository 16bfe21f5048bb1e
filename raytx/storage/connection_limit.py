"""A limit on the connections to a database server."""

import time
from collections.abc import Callable
from typing import Final, NamedTuple

# A closed session frees its connection only after a moment, and probes hold theirs only briefly.
PAUSES_S: Final = (0.05, 0.15, 0.3, 0.5)


class ConnectionLimit(NamedTuple):
    """One limit, and its present use.

    Attributes:
        server: the same for all databases of one server.
        kind: "server", "database" or "role".
        name: that of the database or role.
        services: how many database services are running under this limit.
    """

    server: str
    kind: str
    name: str
    most: int
    used: int
    services: int

    @property
    def free(self) -> int:
        return self.most - self.used


def with_patience[T](log_in: Callable[[], T], lacks_room: Callable[[Exception], bool]) -> T:
    """Repeat a login for up to a second while the server has no room for it."""
    for pause_s in PAUSES_S:
        try:
            return log_in()
        except Exception as error:
            if not lacks_room(error):
                raise
        time.sleep(pause_s)
    return log_in()
