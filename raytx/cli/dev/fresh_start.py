"""`raytx dev --fresh`: delete a deployment without leaving rows locked in the user's databases."""

from contextlib import ExitStack

from raytx.cli.dev.folder import DevFolder
from raytx.cli.dev.private_server import socket_folder, stop_server
from raytx.cli.dev.terminal import say
from raytx.deploy.own_databases import ServiceDatabases, deployed_databases
from raytx.deploy.settle import databases_without_code, settle
from raytx.orchestrator.application.app import App
from raytx.orchestrator.errors import config_error
from raytx.orchestrator.storage.place import Place


def start_afresh(folder: DevFolder, app: App) -> None:
    place, private = folder.place, socket_folder(folder.path).name
    supplied = [name for name, at in deployed_databases(place).items() if private not in at]
    known = {**databases_without_code(place).databases, **app.databases} if supplied else {}
    if supplied and not place.is_taken():
        # An order that has committed in one database must commit in the others too.
        settle(place, App([known[name] for name in supplied], []), {})
    with ExitStack() as stack:
        stack.callback(place.lock().release)
        if supplied:
            _roll_back_the_rest(place, App([known[name] for name in supplied], []))
        stop_server(folder.path, deletes=True)
        folder.empty()
    say("Starting from nothing. Holds at providers, such as card authorizations, remain.", "yellow")
    if supplied:
        say(f"Your own databases keep their rows: {', '.join(supplied)}.", "yellow")


def _roll_back_the_rest(place: Place, app: App) -> None:
    with ServiceDatabases(place, app) as databases:
        databases.ask(lambda one: [one.finish(vote, commits=False) for vote in one.votes()])
    if problems := [text for name, text in databases.problems.items() if name in app.databases]:
        raise config_error(
            f"--fresh has deleted nothing, because rows could stay locked: {problems[0]}. If that "
            f"database is gone for good, stop this command and delete {place.path}"
        )
