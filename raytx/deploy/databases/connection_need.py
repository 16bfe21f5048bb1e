"""Adds up the connections that a deployment can need, for each limit that PostgreSQL has."""

# ruff: noqa: PLC0415 - psycopg is an extra

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raytx.actors.runtime.databases.attributes import queries_max_of
from raytx.application.app import App
from raytx.errors import RaytxError
from raytx.extras import from_extra
from raytx.storage.connection_limit import ConnectionLimit
from raytx.storage.place import Place

FEW_CONNECTIONS: Final = "too few connections"
# A service watches its database on one connection, and finishes transactions on another.
_OWN_LANES: Final = 2
# Any process keeps up to this many connections for reading raytx's data.
_READERS: Final = 2
_SETTINGS: Final = {
    "server": "max_connections",
    "database": "ALTER DATABASE {} CONNECTION LIMIT",
    "role": "ALTER ROLE {} CONNECTION LIMIT",
}


class Instances(NamedTuple):
    """How a deployment runs. With standbys, it has been started with `--listen`."""

    standbys: int = 0
    on_ray: bool = False
    shards: int = 1


class ConnectionNeed(NamedTuple):
    """`shares` says how many connections each user of a limit can have."""

    limit: ConnectionLimit
    shares: dict[str, int]

    @property
    def total(self) -> int:
        return sum(self.shares.values())

    @property
    def fits(self) -> bool:
        return self.total <= self.limit.most

    def describe(self) -> str:
        limit = self.limit
        subject = f"{limit.kind} {limit.name!r}" if limit.name else "the server"
        shares = " + ".join(f"{count} for {name}" for name, count in self.shares.items())
        return f"{subject} has a limit of {limit.most}, and raytx can need {self.total}: {shares}"

    def remedy(self) -> str:
        name = self.limit.name
        quoted = name if name.isidentifier() and name.islower() else _quoted(name)
        setting = _SETTINGS[self.limit.kind].format(quoted)
        return (
            "under load, raytx will run fewer flows at once, and leave few connections to other "
            f"programs. Raise the limit with {setting}, or lower the services' connections_max"
        )


def connection_needs(place: Place, app: App, instances: Instances) -> list[ConnectionNeed]:
    """Leave out the servers that do not answer, which other checks report."""
    needs: dict[tuple[str, str, str], ConnectionNeed] = {}
    for limits, shares in _users(place, app, instances):
        for limit in limits:
            key = limit.server, limit.kind, limit.name
            needs.setdefault(key, ConnectionNeed(limit, {})).shares.update(shares)
    return list(needs.values())


def connection_warnings(place: Place, app: App, instances: Instances) -> list[str]:
    short = (need for need in connection_needs(place, app, instances) if not need.fits)
    return [f"{FEW_CONNECTIONS}: {need.describe()}; {need.remedy()}" for need in short]


def _users(
    place: Place, app: App, instances: Instances
) -> Iterator[tuple[Sequence[ConnectionLimit], dict[str, int]]]:
    for name, service in app.databases.items():
        with suppress(RaytxError), from_extra("postgres", f"service {name!r}"):
            from raytx.actors.runtime.databases.connector import server_of

            queries = queries_max_of(service) if service.bound_queries else 0
            count = service.connections_max + queries + _OWN_LANES
            yield server_of(service).limits, {f"service {name}": count}
    with suppress(RaytxError):
        yield place.connection_limits(), _for_data(len(app.by_service), instances)


def _for_data(services: int, instances: Instances) -> dict[str, int]:
    """The log and each service write on a connection of their own."""
    stores = 1 + services
    # On Ray, each actor is a process, and usually keeps one connection for reading.
    actors = stores + instances.shards if instances.on_ray else 0
    # With `--listen`, an instance also shows on one connection that it is alive.
    per_instance = _READERS + actors + (1 if instances.standbys else 0)
    shares = {"its own data": stores + per_instance}
    if instances.standbys:
        name = "a standby" if instances.standbys == 1 else f"{instances.standbys} standbys"
        shares[name] = instances.standbys * per_instance
    return shares | {"a command and a client": 2 * _READERS}


def _quoted(name: str) -> str:
    doubled = name.replace('"', '""')
    return f'"{doubled}"'
