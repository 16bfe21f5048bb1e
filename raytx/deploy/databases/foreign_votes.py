"""Finds the prepared transactions that other deployments have in this app's databases.

Only the other deployment's log knows whether they have committed, so raytx never ends them.
"""

from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from typing import Final, NamedTuple

from raytx.application.app import App
from raytx.deploy.databases.own_databases import deployed_databases
from raytx.errors import RaytxError
from raytx.extras import from_extra
from raytx.storage.place import Place
from raytx.storage.restores import DEPLOYMENT_ID
from raytx.wire.identities import service_identity

_REMEDY: Final = (
    "if it stays, settle that deployment. Only if its data has been deleted, run this in the "
    "database: {}"
)


class ForeignVote(NamedTuple):
    database: str
    # The statement that would roll it back.
    rollback: str

    @property
    def problem(self) -> str:
        return f"another deployment's prepared transaction locks rows in {self.database}"

    @property
    def remedy(self) -> str:
        return _REMEDY.format(self.rollback)


def foreign_votes(place: Place, app: App, skipped: Collection[str] = ()) -> list[ForeignVote]:
    """Search the databases that answer, except those of the `skipped` services."""
    found: set[ForeignVote] = set()
    for name in app.databases.keys() - set(skipped):
        with suppress(RaytxError):
            found.update(_votes_at(app.databases[name], _own_stores(place, app)))
    return sorted(found)


def _votes_at(service: object, own: Collection[str]) -> Iterator[ForeignVote]:
    with from_extra("postgres", "a DatabaseService"):
        from raytx.actors.runtime.databases.access import DatabaseAccess  # noqa: PLC0415 - psycopg is an extra

    with closing(DatabaseAccess(service, "", 0)) as database:
        for store, rollback in database.votes_of_all():
            if store not in own:
                yield ForeignVote(database.name, rollback)


def _own_stores(place: Place, app: App) -> set[str]:
    if not place.exists():
        return set()
    with closing(place.read_log_of_any_release()) as log:
        deployment = log.meta.get(DEPLOYMENT_ID, log.meta["uuid"])
    names = *app.databases, *deployed_databases(place)
    return {service_identity(deployment, name) for name in names}
