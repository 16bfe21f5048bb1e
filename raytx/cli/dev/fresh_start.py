"""`raytx dev --fresh`: delete a deployment without leaving rows locked in the user's databases."""

from contextlib import ExitStack

from raytx.cli.dev.folder import DevFolder
from raytx.cli.dev.private_server import is_private, stop_server
from raytx.cli.dev.terminal import say
from raytx.deploy.databases.own_databases import ServiceDatabases, deployed_databases
from raytx.deploy.databases.settle import databases_without_code, settle
from raytx.orchestrator.application.app import App
from raytx.orchestrator.errors import config_error
from raytx.orchestrator.storage.place import Place


def start_afresh(folder: DevFolder, app: App) -> None:
    _refuse_real_data(folder)
    place = folder.place
    supplied = supplied_databases(folder)
    known = {**databases_without_code(place).databases, **app.databases} if supplied else {}
    if supplied and not place.is_taken():
        # An order that has committed in one database must commit in the others too.
        settle(place, App([known[name] for name in supplied], []), {})
    with ExitStack() as stack:
        stack.callback(place.lock().release)
        if supplied:
            _refuse_open_votes(place, App([known[name] for name in supplied], []))
        stop_server(folder.path, deletes=True)
        folder.empty()
    say("Starting from nothing. Holds at providers, such as card authorizations, remain.", "yellow")
    if supplied:
        say(f"Your own databases keep their rows: {', '.join(supplied)}.", "yellow")


def supplied_databases(folder: DevFolder) -> list[str]:
    """Name the services of the last run that have used a database of the user's."""
    addresses = deployed_databases(folder.place)
    return [name for name, address in addresses.items() if not is_private(address, folder.path)]


def _refuse_real_data(folder: DevFolder) -> None:
    folder.note_other_runs()
    if folder.notes().has_other_runs:
        raise config_error(
            f"--fresh has deleted nothing: `raytx up` or a program has run on {folder.typed}, so "
            "it may have real orders. Stop this command, and name a new folder with --data, or "
            "delete this one yourself"
        )


def _refuse_open_votes(place: Place, app: App) -> None:
    """A vote that `settle` has left may have committed, perhaps in a copy of this data."""
    with ServiceDatabases(place, app) as databases:
        votes = databases.ask(lambda database: database.votes())
    if problems := [text for name, text in databases.problems.items() if name in app.databases]:
        raise config_error(
            f"--fresh has deleted nothing, because rows could stay locked: {problems[0]}. If that "
            f"database is gone for good, stop this command and delete {place.path}"
        )
    if unsettled := [name for name, found in votes.items() if found]:
        raise config_error(
            f"--fresh has deleted nothing, because the database of {unsettled[0]!r} has a prepared "
            "transaction that may have committed: run `raytx settle`, or name a new folder with "
            "--data"
        )
