"""A limit on the connections to a database server."""

from typing import NamedTuple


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
