"""Finds the prepared transactions that a stopped deployment has left in its services' databases."""

from raytx.admin.deployed import deployed_app
from raytx.deploy.databases.open_votes import noted_votes, open_votes
from raytx.deploy.databases.own_databases import ServiceDatabases, deployed_databases
from raytx.storage.place import Place


def locked_rows(place: Place) -> list[str]:
    """Describe each vote, and each database that may have votes but cannot be asked."""
    if not (deployed := deployed_databases(place)):
        return []
    noted = noted_votes(place)
    if not (doubted := [name for name in deployed if noted.get(name) != []]):
        return []
    found = {}
    problems = {}
    if (app := deployed_app(place)) is not None:
        with ServiceDatabases(place, app) as databases:
            found = open_votes(databases)
            problems = databases.problems
    unknown = (
        f"{deployed[name]} may have prepared transactions, but "
        + problems.get(name, "the app cannot be imported here")
        for name in doubted
        if name not in found
    )
    return [*(vote.describe() for votes in found.values() for vote in votes), *unknown]
