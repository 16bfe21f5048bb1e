"""Refuses a deploy after which nobody would finish the votes in a service's own database.

Only the previous code has that database's URL. Its votes are therefore taken from the running
service, from the note of the last stop, or else estimated from the log.
"""

from collections.abc import Iterator
from contextlib import closing, suppress

from raytx.deploy.check.app_definitions import version_key
from raytx.deploy.check.obstacles import CHUNK_SIZE, Obstacle
from raytx.deploy.databases.open_votes import live_reports, noted_votes, votes_in
from raytx.deploy.databases.own_databases import address_of, open_database
from raytx.orchestrator.application.app import App
from raytx.orchestrator.errors import RaytxError
from raytx.orchestrator.storage.log_rows import load_stored
from raytx.orchestrator.storage.place import Definitions, Place
from raytx.orchestrator.wire.deciders import DECIDERS, deciders_of, decode_deciders


def stranded_votes(place: Place, app: App, before: Definitions) -> Iterator[Obstacle]:
    for name, address in before.databases.items():
        change = _change_of(place, app, name, address)
        if change and (transactions := sorted(set(_dependents(place, before, name)))):
            yield Obstacle(
                f"service {name!r} {change}, but transaction {transactions[0]} may still be "
                f"prepared or unacknowledged in {address or 'its database'}. Run the previous "
                "code with the previous URL until that transaction has ended; `raytx settle` "
                "finishes the prepared transactions that remain",
                transactions,
            )


def _change_of(place: Place, app: App, name: str, address: str) -> str:
    if (service := app.databases.get(name)) is None:
        return "is no longer a DatabaseService" if name in app.by_service else "was removed"
    if not address:
        return ""
    new_address = address_of(service)
    if new_address in ("", address):
        return ""
    # A promoted standby is the same database at another address.
    with suppress(RaytxError), closing(open_database(place, service)) as database:
        if database.is_known():
            return ""
    return f"now uses {new_address}"


def _dependents(place: Place, before: Definitions, name: str) -> Iterator[str]:
    noted = noted_votes(place).get(name)
    yield from noted or ()
    if running := place.running():
        yield from (
            vote.transaction for vote in votes_in(live_reports(running)) if vote.service == name
        )
    users = {
        key
        for key, flow in before.sagas.items()
        if any(operation.rpartition(".")[0] == name for operation in flow.operations)
    }
    with closing(place.read_log_of_any_release()) as log:
        rows = log.rows("SELECT txn, saga, version FROM transactions WHERE ended_sequence = 0")
        ids = [txn for txn, flow, version in rows if version_key(flow, version) in users]
        deciders = decode_deciders(log.meta.get(DECIDERS))
        for start in range(0, len(ids), CHUNK_SIZE):
            for stored in load_stored(log, ids[start : start + CHUNK_SIZE]):
                needed = stored.decided.sealed if stored.decided else deciders_of(stored, deciders)
                if noted is None or name in needed:
                    yield stored.begun.transaction
