"""Refuses a deploy in which a default would change a database's isolation level or commit protocol.

Code that is right at one level can be wrong at another, and the protocol decides what a failover
and a backup need. So only an attribute that the service sets may change either.
"""

from collections.abc import Iterator

from raytx.actors.runtime.databases.attributes import isolation_of, level_of
from raytx.deploy.check.obstacles import Obstacle
from raytx.orchestrator.application.app import App, needs_votes
from raytx.orchestrator.definitions.flow import has_locking_steps
from raytx.orchestrator.storage.place import DatabaseTerms, Definitions


def terms_of(app: App) -> dict[str, DatabaseTerms]:
    """A web service is left out, because its app chooses the level and it always prepares."""
    found = {}
    for name, service in app.databases.items():
        if service.bound and name not in app.web_services:
            has_protocol = has_locking_steps(service)
            found[name] = DatabaseTerms(
                level=level_of(service),
                names_level=bool(isolation_of(service)),
                commits_last=not needs_votes(app, name) if has_protocol else None,
                names_protocol=isinstance(service.commits_last, bool),
            )
    return found


def changed_defaults(before: Definitions, new: Definitions) -> Iterator[Obstacle]:
    for name, terms in (new.database_terms or {}).items():
        former = name if name in before.databases else _former_name(before, new, name)
        if before.database_terms is None and former:
            yield from _unknown_before(name, terms)
        elif old := (before.database_terms or {}).get(former):
            yield from _changed(name, old, terms)


def _former_name(before: Definitions, new: Definitions, name: str) -> str:
    """A new service counts as renamed if the same deploy removes another one of its database."""
    address = new.databases[name]
    removed = (one for one in before.databases if one not in new.databases)
    return next((one for one in removed if address and before.databases[one] == address), "")


def _unknown_before(name: str, terms: DatabaseTerms) -> Iterator[Obstacle]:
    """Definitions without terms were stored when the defaults were the server's level and votes."""
    if not terms.names_level:
        yield Obstacle(
            f"service {name!r} has so far run at the isolation level of its database, and would "
            'now run at SERIALIZABLE. Set its transaction_isolation to "READ COMMITTED", which is '
            'PostgreSQL\'s usual level, or to "SERIALIZABLE"; see docs/reference/databases.md'
        )
    if terms.commits_last is not None and not terms.names_protocol:
        yield Obstacle(
            f"service {name!r} must say how it commits. Set commits_last = False to keep its "
            "prepared transactions, or commits_last = True for a plain COMMIT"
        )


def _changed(name: str, old: DatabaseTerms, new: DatabaseTerms) -> Iterator[Obstacle]:
    if old.level != new.level and not new.names_level:
        yield Obstacle(
            f"service {name!r} has run at {old.level.upper()}, and would now run at "
            f"{new.level.upper()}: set its transaction_isolation to one of the two"
        )
    has_changed = {old.commits_last, new.commits_last} == {True, False}
    if has_changed and not new.names_protocol:
        change = "begin" if old.commits_last else "cease"
        yield Obstacle(
            f"service {name!r} would {change} to use prepared transactions, because only an app's "
            f"single database commits last by default: set its commits_last = {old.commits_last} "
            f"to leave it as it is, or to {new.commits_last}"
        )
