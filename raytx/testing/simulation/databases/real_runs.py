"""Sets up the simulated runs of `raytx test` and `given` in which the app's SQL really runs."""

# ruff: noqa: PLC0415 - psycopg is an extra

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from raytx.application.app import App
from raytx.application.participant import why_not_in_memory
from raytx.definitions.service_kind import ServiceKind
from raytx.extras import from_extra
from raytx.storage.postgres.url import DatabaseUrl
from raytx.testing.fakes import without
from raytx.testing.simulation.stores.storage import empty_journals

if TYPE_CHECKING:
    from raytx.testing.simulation.databases.real_databases import RealDatabases


class Servers(NamedTuple):
    """Where the scratch databases are created, and from what."""

    postgres: DatabaseUrl | None
    mysql: str
    schema: Path
    # Whether the handlers on PostgreSQL get a role of their own.
    ordinary_role: bool = False


@contextmanager
def on_scratch_databases(app: App, servers: Servers) -> Iterator[RealDatabases]:
    """Leave out the app's web services, and give the others their tables."""
    with from_extra("postgres", "a test on real databases"):
        from raytx.testing.contract.databases.database_harness import scratch_for
        from raytx.testing.simulation.databases.real_databases import real_databases
        from raytx.testing.simulation.stores.postgres_storage import scratch_schema

    app = without(app, _reasons(app.web_services))
    with ExitStack() as stack:
        if servers.postgres and (shared := shared_schema(app, servers.schema)):
            empty = stack.enter_context(scratch_schema(app, servers.postgres, shared))
        else:
            sql = {one.name: one for one in app.services if one.raytx_kind is ServiceKind.SQL}
            empty = empty_journals(without(app, _reasons(sql)))
        new = partial(
            scratch_for,
            server=servers.postgres,
            schema=servers.schema,
            mysql=servers.mysql,
            ordinary_role=servers.ordinary_role,
        )
        yield stack.enter_context(real_databases(empty, new))


def shared_schema(app: App, schema: Path | None) -> Path | None:
    """Return the file with the tables of all SqlServices, if the app has any."""
    if schema is None or all(one.raytx_kind is not ServiceKind.SQL for one in app.services):
        return None
    return schema / "raytx.sql" if app.databases and schema.is_dir() else schema


def _reasons(services: Mapping[str, Any]) -> dict[str, str]:
    return {name: why_not_in_memory(service) for name, service in services.items()}
